//! Reports requests and replies to their connection's `Activity`: a tower layer for gRPC, and a middleware for
//! HTTP.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};

use axum::extract::connect_info::ConnectInfo;
use axum::middleware::Next;
use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt};
use http_body::{Body, Frame, SizeHint};
use raftcache_base::caller::delivery::Delivery;
use raftcache_base::reply_budget::{HeldReplyBytes, ReplyBudget};
use tower_layer::Layer;
use tower_service::Service;

use super::activity::Activity;
use crate::heavy_polls;

/// The connection that a request came on; an extension of each request.
#[derive(Clone, Debug)]
pub struct ConnectionHandle(pub Arc<Activity>);

/// One request, until its answer was handed over.
#[derive(Debug)]
struct RequestGuard(Arc<Activity>);

impl RequestGuard {
    fn begin(activity: Arc<Activity>) -> Self {
        activity.request_began();
        RequestGuard(activity)
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.0.request_ended();
    }
}

/// The pops in a response, as its extension. They are confirmed once the socket has taken it.
#[derive(Clone, Debug)]
pub(crate) struct ResponsePops(Arc<Delivery>);

impl ResponsePops {
    pub(crate) fn attach(delivery: Option<Delivery>, extensions: &mut http::Extensions) {
        if let Some(delivery) = delivery {
            extensions.insert(ResponsePops(Arc::new(delivery)));
        }
    }

    /// Moves the pops of a response to its connection.
    fn take(
        extensions: &mut http::Extensions,
        to: Option<&RequestGuard>,
    ) -> Option<Arc<PopsGuard>> {
        let delivery = Arc::into_inner(extensions.remove::<ResponsePops>()?.0)?;
        let Some(RequestGuard(activity)) = to else {
            delivery.confirm();
            return None;
        };
        let (number, activity) = (activity.unsent_pops.add(delivery), Arc::clone(activity));
        Some(Arc::new(PopsGuard { activity, number, bytes: 0.into(), is_whole: false.into() }))
    }
}

/// Shared by a body with pops and its pieces.
#[derive(Debug)]
struct PopsGuard {
    activity: Arc<Activity>,
    number: u64,
    /// Of the pieces so far.
    bytes: AtomicUsize,
    /// The body was read to its end.
    is_whole: AtomicBool,
}

impl Drop for PopsGuard {
    fn drop(&mut self) {
        let whole_bytes = self.is_whole.get_mut().then_some(*self.bytes.get_mut());
        self.activity.unsent_pops.on_body_dropped(self.number, whole_bytes);
    }
}

/// A response body that reports whether its client reads it. A server polls for the next frame only when the client
/// can take one, so the time between two polls is spent waiting for the client. Each frame is charged to the
/// connection's reply budget until its last byte is written.
#[derive(Debug)]
pub struct TrackedBody<B> {
    body: B,
    /// A piece, or at first the head, waits to be taken.
    offered: bool,
    /// `None`: nobody knows on which connection it travels.
    request_guard: Option<RequestGuard>,
    /// The reservation for the values in the next frame, if there is one.
    budget: Option<ReplyBudget>,
    pops: Option<Arc<PopsGuard>>,
}

/// Unsent bytes with their charge to the reply budget.
struct CountedBytes {
    bytes: Bytes,
    _held: HeldReplyBytes,
    _pops: Option<Arc<PopsGuard>>,
}

impl AsRef<[u8]> for CountedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Wraps `bytes` so that `held` and `pops` are released when the last of them is written or dropped.
fn counted(bytes: Bytes, held: HeldReplyBytes, pops: Option<Arc<PopsGuard>>) -> Bytes {
    Bytes::from_owner(CountedBytes { bytes, _held: held, _pops: pops })
}

impl<B> TrackedBody<B> {
    fn wrap(
        mut response: http::Response<B>,
        request_guard: Option<RequestGuard>,
        budget: Option<ReplyBudget>,
    ) -> http::Response<Self> {
        let pops = ResponsePops::take(response.extensions_mut(), request_guard.as_ref());
        let mut response =
            response.map(|body| TrackedBody { body, offered: false, request_guard, budget, pops });
        response.body_mut().offer();
        response
    }

    fn offer(&mut self) {
        if let Some(request_guard) = &self.request_guard {
            request_guard.0.offered();
            self.offered = true;
        }
    }

    fn take(&mut self) {
        if let Some(request_guard) = &self.request_guard
            && std::mem::take(&mut self.offered)
        {
            request_guard.0.taken();
        }
    }

    /// Counts a piece until it is gone.
    fn count(&mut self, chunk: Bytes) -> Bytes {
        let Some(request_guard) = &self.request_guard else { return chunk };
        let replies = request_guard.0.replies();
        let (chunk, held) = match replies.share_buffer(chunk) {
            Ok(shared) => (shared, replies.hold(0)),
            Err(own) => {
                let held = replies.hold(own.len());
                (own, held)
            }
        };
        // The frame has replaced the values that it encodes.
        drop(self.budget.take());
        if let Some(pops) = &self.pops {
            pops.bytes.fetch_add(chunk.len(), Ordering::Relaxed);
        }
        counted(chunk, held, self.pops.clone())
    }
}

impl<B> Drop for TrackedBody<B> {
    fn drop(&mut self) {
        self.take();
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for TrackedBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        self.take();
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        if let Some(pops) = &self.pops {
            let has_ended = match &polled {
                Poll::Ready(Some(Ok(frame))) => frame.is_trailers() || self.body.is_end_stream(),
                Poll::Ready(None) => true,
                Poll::Ready(Some(Err(_))) | Poll::Pending => false,
            };
            pops.is_whole.fetch_or(has_ended, Ordering::Relaxed);
        }
        let Poll::Ready(Some(Ok(frame))) = polled else { return polled };
        self.offer();
        Poll::Ready(Some(Ok(frame.map_data(|chunk| self.count(chunk)))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Puts [`Tracked`] around a service.
#[derive(Clone, Copy, Debug)]
pub struct TrackingLayer;

impl<S> Layer<S> for TrackingLayer {
    type Service = Tracked<S>;

    fn layer(&self, inner: S) -> Tracked<S> {
        Tracked { inner }
    }
}

/// Tells the connection of each request when it begins and ends.
#[derive(Clone, Debug)]
pub struct Tracked<S> {
    inner: S,
}

impl<S, Q, A> Service<http::Request<Q>> for Tracked<S>
where
    S: Service<http::Request<Q>, Response = http::Response<A>>,
    S::Future: Send + 'static,
    S::Error: 'static,
{
    type Response = http::Response<TrackedBody<A>>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Self::Response, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Q>) -> Self::Future {
        let handle = request.extensions().get::<ConnectionHandle>().cloned();
        let request_guard = handle.map(|handle| RequestGuard::begin(handle.0));
        let answer = self.inner.call(request);
        async move {
            let mut answer = answer.await?;
            let budget = answer.extensions_mut().remove::<ReplyBudget>();
            Ok(TrackedBody::wrap(answer, request_guard, budget))
        }
        .boxed()
    }
}

/// The axum counterpart of [`Tracked`]. The request carries its reply budget as an extension.
pub async fn track_request(
    ConnectInfo(handle): ConnectInfo<ConnectionHandle>,
    mut request: axum::extract::Request,
    next: Next,
) -> axum::response::Response {
    let budget = handle.0.replies().budget(usize::MAX);
    request.extensions_mut().insert(budget.clone());
    let request_guard = RequestGuard::begin(handle.0);
    let answer = heavy_polls::movable(Box::pin(next.run(request))).await;
    TrackedBody::wrap(answer, Some(request_guard), Some(budget)).map(axum::body::Body::new)
}

#[cfg(test)]
mod tests {
    use raftcache_base::metrics::Metrics;
    use raftcache_base::reply_budget::NodeReplyBudget;

    use super::*;

    #[test]
    fn what_is_on_the_way_is_counted_until_its_last_byte_is_gone() {
        let share = NodeReplyBudget::new(1 << 20, 1 << 20, &Metrics::new()).share();
        let whole = || share.budget(1 << 20).reserve((1 << 20) - 1_024);
        let mut bytes = counted(Bytes::from_static(b"answer"), share.hold(2_048), None);
        let first = bytes.split_to(3);
        drop(bytes);
        assert_eq!(&first[..], b"ans");
        whole().unwrap_err();
        drop(first);
        whole().unwrap();
    }
}
