//! Sends clients of plain HTTP, such as curl or a browser, from the gRPC port to the HTTP port.

use std::future::{Ready, ready};
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::Either;
use http::header::{CONNECTION, CONTENT_TYPE};
use http::{HeaderValue, Request, Response, StatusCode, Version};
use tonic::body::Body;
use tower_service::Service;

/// Passes only gRPC calls on to `inner`.
#[derive(Clone, Debug)]
pub(super) struct OnlyGrpc<S> {
    /// Where this node serves HTTP.
    pub(super) http_url: Arc<str>,
    pub(super) inner: S,
}

impl<S: Service<Request<Body>, Response = Response<Body>>> Service<Request<Body>> for OnlyGrpc<S> {
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, Ready<Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let is_http2 = request.version() == Version::HTTP_2;
        let content_type = request.headers().get(CONTENT_TYPE);
        if is_http2 && content_type.is_some_and(|it| it.as_bytes().starts_with(b"application/grpc"))
        {
            return Either::Left(self.inner.call(request));
        }
        let text = format!("this port serves gRPC; the HTTP API is at {}\n", self.http_url);
        let mut response = Response::new(Body::new(text));
        // Any other status would make the command line of 0.1.5 take this port for the HTTP port.
        *response.status_mut() = StatusCode::BAD_REQUEST;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
        if !is_http2 {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        Either::Right(ready(Ok(response)))
    }
}
