//! A gRPC channel with the TLS and the credentials of a [`Security`].

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::{HeaderValue, Request, Response, Uri};
use hyper_util::rt::TokioIo;
use tonic::body::Body;
use tonic::transport::channel::ResponseFuture;
use tonic::transport::{self, Endpoint};
use tower::{BoxError, Service};

use super::stream::{LastFailure, Stream, TlsFailure};
use crate::Security;

/// Stands in for tonic's channel. Its endpoint has the scheme `http` with TLS too, and no `connect_timeout`: tonic would
/// not report that time-out as a failure to connect.
#[derive(Clone, Debug)]
pub struct Channel {
    inner: transport::Channel,
    authorization: Option<HeaderValue>,
    traceparent: Option<Arc<HeaderValue>>,
    reply_max: Option<usize>,
    last_failure: LastFailure,
}

impl Channel {
    fn new(inner: transport::Channel, security: &Security, last_failure: LastFailure) -> Channel {
        let authorization = security.authorization();
        Channel { inner, authorization, traceparent: None, reply_max: None, last_failure }
    }

    /// Connects when it is first used, and again after each failure.
    pub fn lazy(endpoint: &Endpoint, security: &Security, connect_timeout: Duration) -> Channel {
        let (dial, last_failure) = dialer(security, connect_timeout, std::convert::identity);
        let inner = endpoint.connect_with_connector_lazy(tower::service_fn(dial));
        Channel::new(inner, security, last_failure)
    }

    /// Connects now, over a socket that gathers small writes.
    #[cfg(feature = "cork")]
    pub async fn connect(
        endpoint: &Endpoint,
        security: &Security,
        connect_timeout: Duration,
    ) -> Result<Channel, transport::Error> {
        let (dial, last_failure) = dialer(security, connect_timeout, super::cork::Corked::new);
        let inner = endpoint.connect_with_connector(tower::service_fn(dial)).await?;
        Ok(Channel::new(inner, security, last_failure))
    }

    /// A channel without credentials, which connects at its first call. TLS trusts the system's root certificates.
    #[cfg(feature = "server")]
    pub fn anonymous(
        endpoint: &Endpoint,
        has_tls: bool,
        connect_timeout: Duration,
    ) -> Result<Channel, crate::Error> {
        let security =
            if has_tls { Security::builder().tls().build()? } else { Security::default() };
        Ok(Channel::lazy(endpoint, &security, connect_timeout))
    }

    /// A channel that shares this connection, and sends the `traceparent` header with each call.
    pub(crate) fn with_traceparent(&self, traceparent: Arc<HeaderValue>) -> Channel {
        Channel { traceparent: Some(traceparent), ..self.clone() }
    }

    /// Keeps the connection, and makes each call tell the node that it accepts a reply of `reply_max` bytes.
    pub(crate) fn with_reply_max(self, reply_max: Option<usize>) -> Channel {
        Channel { reply_max, ..self }
    }

    pub(crate) fn last_failure(&self) -> Option<TlsFailure> {
        self.last_failure.lock().clone()
    }
}

type Dialing<S> = BoxFuture<'static, Result<TokioIo<S>, BoxError>>;

fn dialer<S: 'static>(
    security: &Security,
    timeout: Duration,
    wrap: fn(Stream) -> S,
) -> (impl Fn(Uri) -> Dialing<S> + use<S>, LastFailure) {
    let last_failure = LastFailure::default();
    let shared = (security.clone(), last_failure.clone());
    let dial = move |uri| -> Dialing<S> {
        let (security, last_failure) = shared.clone();
        Box::pin(async move {
            let stream = Stream::open(uri, &security, timeout, Some(last_failure.clone())).await;
            if let Err(error) = &stream {
                *last_failure.lock() = TlsFailure::find(&**error).cloned();
            }
            Ok(TokioIo::new(wrap(stream?)))
        })
    };
    (dial, last_failure)
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = ChannelCall;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.inner.poll_ready(cx).map_err(BoxError::from)
    }

    fn call(&mut self, mut request: Request<Body>) -> ChannelCall {
        if let Some(header) = &self.authorization {
            request.headers_mut().insert(http::header::AUTHORIZATION, header.clone());
        }
        if let Some(header) = &self.traceparent {
            request.headers_mut().insert("traceparent", HeaderValue::clone(header));
        }
        if let Some(bytes) = self.reply_max {
            request.headers_mut().insert("raftcache-reply-max", bytes.into());
        }
        ChannelCall { response: self.inner.call(request), last_failure: self.last_failure.clone() }
    }
}

#[derive(Debug)]
pub struct ChannelCall {
    response: ResponseFuture,
    last_failure: LastFailure,
}

impl Future for ChannelCall {
    type Output = Result<Response<Body>, BoxError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.response).poll(cx).map_err(|error| match &*self.last_failure.lock() {
            // The call may have been sent on an earlier connection, so this is no failure to connect (INV-5).
            Some(failure) if TlsFailure::find(&error).is_none() => failure.clone().into(),
            _ => error.into(),
        })
    }
}
