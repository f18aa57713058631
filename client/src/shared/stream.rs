//! A connection to a node, with or without TLS.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tower::{BoxError, ServiceExt as _};

use crate::Security;

/// A certificate is refused, or only one side uses TLS. A retry at the same node does not help.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct TlsFailure(pub(crate) String);

impl TlsFailure {
    /// The failure behind a call's status. A node's TLS port answers plaintext with a status of its own.
    pub fn of_status(status: &tonic::Status) -> Option<TlsFailure> {
        if status.details().is_empty() && status.message().starts_with("this port requires TLS") {
            return Some(TlsFailure(status.message().to_owned()));
        }
        TlsFailure::find(status).cloned()
    }

    /// Looks among an error and its causes.
    pub fn find<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a TlsFailure> {
        std::iter::successors(Some(error), |error| error.source()).find_map(|error| {
            let inner = || error.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref();
            error.downcast_ref().or_else(inner)
        })
    }
}

impl From<TlsFailure> for io::Error {
    fn from(failure: TlsFailure) -> Self {
        io::Error::new(io::ErrorKind::InvalidData, failure)
    }
}

/// Why a channel's latest connection failed. HTTP/2 does not always pass a socket's error on to the calls.
/// Not async: held for a clone.
pub(super) type LastFailure = Arc<Mutex<Option<TlsFailure>>>;

trait Socket: AsyncRead + AsyncWrite + std::fmt::Debug + Send + Sync + Unpin {}

impl<S: AsyncRead + AsyncWrite + std::fmt::Debug + Send + Sync + Unpin> Socket for S {}

/// A socket without Nagle's delay. Writes must be flushed.
#[derive(Debug)]
pub struct Stream {
    socket: Box<dyn Socket>,
    /// In TLS 1.3 a node refuses the client's certificate after the handshake, so the first read reports it.
    has_read: bool,
    /// Set if the stream carries gRPC.
    of_channel: Option<LastFailure>,
}

impl Stream {
    /// Connects to `host:port`, for the Redis protocol or HTTP/1.1. The caller sends the credentials.
    pub async fn connect(
        address: &str,
        security: &Security,
        timeout: Duration,
    ) -> io::Result<Stream> {
        let uri = format!("http://{address}").parse().map_err(io::Error::other)?;
        Stream::open(uri, security, timeout, None).await.map_err(|error| {
            // The connector wraps the error of the operating system.
            let cause = error.source().unwrap_or(&*error);
            let kind = cause.downcast_ref().map_or(io::ErrorKind::Other, io::Error::kind);
            let plain = || io::Error::new(kind, cause.to_string());
            TlsFailure::find(cause).cloned().map_or_else(plain, io::Error::from)
        })
    }

    /// `timeout` holds for TCP, and again for the handshake.
    #[cfg_attr(
        not(feature = "tls"),
        expect(unused_variables, reason = "only TLS needs `security`")
    )]
    pub(super) async fn open(
        uri: http::Uri,
        security: &Security,
        timeout: Duration,
        of_channel: Option<LastFailure>,
    ) -> Result<Stream, BoxError> {
        let mut connector = HttpConnector::new();
        connector.enforce_http(false);
        connector.set_nodelay(true);
        connector.set_connect_timeout(Some(timeout));
        let socket = connector.oneshot(uri.clone()).await?.into_inner();
        #[cfg(feature = "tls")]
        if let Some(tls) = &security.tls {
            let handshake =
                tls.handshake(uri.host().unwrap_or_default(), socket, of_channel.is_some());
            let late = |_| io::Error::new(io::ErrorKind::TimedOut, "no TLS handshake in time");
            let socket =
                tokio::time::timeout(timeout, Box::pin(handshake)).await.map_err(late)??;
            return Ok(Stream { socket: Box::new(socket), has_read: false, of_channel });
        }
        Ok(Stream { socket: Box::new(socket), has_read: false, of_channel })
    }

    fn failure_of_first_read(read: Result<&[u8], &io::Error>) -> Option<TlsFailure> {
        match read {
            Ok(bytes) if is_tls_alert(bytes) => {
                Some(TlsFailure("the port requires TLS, but the client uses plaintext".to_owned()))
            }
            #[cfg(feature = "tls")]
            Err(error) => crate::tls::failure_of(error),
            _ => None,
        }
    }

    /// A node that refuses a connection closes it. Its reason may be unread when a write fails.
    fn explain(&mut self, error: io::Error, cx: &mut Context<'_>) -> io::Error {
        if !self.has_read
            && let Poll::Ready(Err(reason)) =
                Pin::new(self).poll_read(cx, &mut ReadBuf::new(&mut [0; 512]))
            && TlsFailure::find(&reason).is_some()
        {
            return reason;
        }
        error
    }
}

/// RFC 8446, section 5.1.
fn is_tls_alert(bytes: &[u8]) -> bool {
    bytes.starts_with(&[21, 3])
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = ready!(Pin::new(&mut self.socket).poll_read(cx, buf));
        if !std::mem::replace(&mut self.has_read, true) {
            let failure =
                Self::failure_of_first_read(read.as_ref().map(|()| &buf.filled()[before..]));
            if let Some(last) = &self.of_channel {
                last.lock().clone_from(&failure);
            }
            if let Some(failure) = failure {
                buf.set_filled(before);
                return Poll::Ready(Err(failure.into()));
            }
        }
        Poll::Ready(read)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, data).map_err(|error| self.explain(error, cx))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket)
            .poll_write_vectored(cx, parts)
            .map_err(|error| self.explain(error, cx))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx).map_err(|error| self.explain(error, cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
