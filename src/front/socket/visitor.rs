//! Reports requests and replies to their connection's `Activity`: a tower layer for gRPC, and a middleware for
//! HTTP.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::extract::connect_info::ConnectInfo;
use axum::middleware::Next;
use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt};
use http_body::{Body, Frame, SizeHint};
use tower_layer::Layer;
use tower_service::Service;

use super::activity::Activity;
use crate::reply_budget::{Held, ReplyBudget};

/// The connection that a request came on; an extension of each request.
#[derive(Clone, Debug)]
pub struct Visitor(pub Arc<Activity>);

/// One request, until its answer was handed over.
#[derive(Debug)]
struct Visit(Arc<Activity>);

impl Visit {
    fn begin(activity: Arc<Activity>) -> Self {
        activity.request_began();
        Visit(activity)
    }
}

impl Drop for Visit {
    fn drop(&mut self) {
        self.0.request_ended();
    }
}

/// A response body that reports whether its client reads it. A server polls for the next frame only when the client
/// can take one, so the time between two polls is spent waiting for the client. Each frame is charged to the
/// connection's reply budget until its last byte is written.
#[derive(Debug)]
pub struct Answer<B> {
    body: B,
    /// A piece, or at first the head, waits to be taken.
    offered: bool,
    /// `None`: nobody knows on which connection it travels.
    visit: Option<Visit>,
    /// The reservation for the values in the next frame, if there is one.
    room: Option<ReplyBudget>,
}

/// Unsent bytes with their charge to the reply budget.
struct OnTheWay {
    bytes: Bytes,
    _held: Held,
}

impl AsRef<[u8]> for OnTheWay {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Wraps `bytes` so that `held` is released when the last of them is written or dropped.
fn on_the_way(bytes: Bytes, held: Held) -> Bytes {
    Bytes::from_owner(OnTheWay { bytes, _held: held })
}

impl<B> Answer<B> {
    fn new(body: B, visit: Option<Visit>, room: Option<ReplyBudget>) -> Self {
        let mut answer = Answer { body, offered: false, visit, room };
        answer.offer();
        answer
    }

    fn offer(&mut self) {
        if let Some(visit) = &self.visit {
            visit.0.offered();
            self.offered = true;
        }
    }

    fn take(&mut self) {
        if let Some(visit) = &self.visit
            && std::mem::take(&mut self.offered)
        {
            visit.0.taken();
        }
    }

    /// Counts a piece until it is gone.
    fn count(&mut self, piece: Bytes) -> Bytes {
        let Some(visit) = &self.visit else { return piece };
        let held = visit.0.replies().hold(piece.len());
        // The frame has replaced the values that it encodes.
        drop(self.room.take());
        on_the_way(piece, held)
    }
}

impl<B> Drop for Answer<B> {
    fn drop(&mut self) {
        self.take();
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for Answer<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        self.take();
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        let Poll::Ready(Some(Ok(frame))) = polled else { return polled };
        self.offer();
        Poll::Ready(Some(Ok(frame.map_data(|piece| self.count(piece)))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Puts [`Visited`] around a service.
#[derive(Clone, Copy, Debug)]
pub struct VisitedLayer;

impl<S> Layer<S> for VisitedLayer {
    type Service = Visited<S>;

    fn layer(&self, inner: S) -> Visited<S> {
        Visited { inner }
    }
}

/// Tells the connection of each request when it begins and ends.
#[derive(Clone, Debug)]
pub struct Visited<S> {
    inner: S,
}

impl<S, Q, A> Service<http::Request<Q>> for Visited<S>
where
    S: Service<http::Request<Q>, Response = http::Response<A>>,
    S::Future: Send + 'static,
    S::Error: 'static,
{
    type Response = http::Response<Answer<A>>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Self::Response, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Q>) -> Self::Future {
        let visitor = request.extensions().get::<Visitor>().cloned();
        let visit = visitor.map(|visitor| Visit::begin(visitor.0));
        let answer = self.inner.call(request);
        async move {
            let mut answer = answer.await?;
            let room = answer.extensions_mut().remove::<ReplyBudget>();
            Ok(answer.map(|body| Answer::new(body, visit, room)))
        }
        .boxed()
    }
}

/// The axum counterpart of [`Visited`]. The request carries its reply budget as an extension.
pub async fn visited(
    ConnectInfo(visitor): ConnectInfo<Visitor>,
    mut request: axum::extract::Request,
    next: Next,
) -> axum::response::Response {
    let room = visitor.0.replies().room(usize::MAX);
    request.extensions_mut().insert(room.clone());
    let visit = Visit::begin(visitor.0);
    let answer = next.run(request).await;
    answer.map(|body| axum::body::Body::new(Answer::new(body, Some(visit), Some(room))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::Metrics;
    use crate::reply_budget::Replies;

    #[test]
    fn what_is_on_the_way_is_counted_until_its_last_byte_is_gone() {
        let share = Replies::new(1 << 20, 1 << 20, &Metrics::new()).share();
        let whole = || share.room(1 << 20).take((1 << 20) - 1_024);
        let mut bytes = on_the_way(Bytes::from_static(b"answer"), share.hold(2_048));
        let first = bytes.split_to(3);
        drop(bytes);
        assert_eq!(&first[..], b"ans");
        whole().unwrap_err();
        drop(first);
        whole().unwrap();
    }
}
