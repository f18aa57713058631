//! Frees the buffers of `Pipeline` and `Watch` streams between messages (INV-8).
//!
//! tonic keeps one buffer for each direction of a call, at the size of its largest message, and these calls last for days.
//! So [`LongStreams`] hands their HTTP bodies past the generated code to their handlers.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{BufMut as _, Bytes};
use futures_util::future::{BoxFuture, Either, FutureExt as _, TryFutureExt as _};
use futures_util::stream::{self, BoxStream, StreamExt as _};
use http::{Extensions, HeaderMap, Request, Response};
use http_body::{Body as _, Frame};
use http_body_util::StreamBody;
use parking_lot::Mutex;
use prost::Message;
use raftcache_client::shared::codec::ExactCodec;
use tonic::body::Body;
use tonic::codec::{Codec as _, CompressionEncoding};
use tonic::server::NamedService;
use tonic::{Status, Streaming};
use tower_service::Service;

/// The flag for compression and the length, before each message.
const PREFIX_BYTES: usize = 5;
/// The first size of tonic's buffer. Less input cannot grow it.
const DECODER_BYTES: usize = 8 * 1024;
/// Replies that are ready together are sent once they have this size.
const FRAME_BYTES: usize = 32 * 1024;

type MessageStream<T> = BoxStream<'static, Result<T, Status>>;

/// Stands before `cache.CacheService`.
#[derive(Clone, Debug)]
pub(super) struct LongStreams<S>(pub S);

/// The bodies of one call; an extension of its request. parking_lot: only the call's task locks them.
#[derive(Clone)]
struct CallBodies {
    request: Option<Arc<Mutex<RequestFrames>>>,
    encoding: Option<CompressionEncoding>,
    response: Arc<Mutex<Option<Body>>>,
}

impl<S: NamedService> NamedService for LongStreams<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for LongStreams<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Future: Send + 'static, Error: 'static>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let frames = match request.uri().path() {
            "/cache.CacheService/Pipeline" => {
                let body = std::mem::take(request.body_mut());
                Some(Arc::new(Mutex::new(RequestFrames { body, ..RequestFrames::default() })))
            }
            "/cache.CacheService/Watch" => None,
            _ => return Either::Left(self.0.call(request)),
        };
        // The generated code refuses other encodings.
        let is_gzip = request.headers().get("grpc-encoding").is_some_and(|name| name == "gzip");
        let encoding = is_gzip.then_some(CompressionEncoding::Gzip);
        let bodies = CallBodies { request: frames, encoding, response: Arc::default() };
        let own = Arc::clone(&bodies.response);
        request.extensions_mut().insert(bodies);
        let replace =
            move |response: Response<Body>| response.map(|body| own.lock().take().unwrap_or(body));
        Either::Right(self.0.call(request).map_ok(replace).boxed())
    }
}

/// A request's body. It pretends to end where the client pauses between messages, if the decoder's buffer may have grown.
#[derive(Default)]
struct RequestFrames {
    body: Body,
    /// What has arrived of the next message's prefix.
    prefix: Vec<u8>,
    /// Bytes that the current message lacks.
    missing: usize,
    /// Since the last pause between messages.
    burst_bytes: usize,
    /// The last end was pretended.
    continues: bool,
}

impl RequestFrames {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        match &polled {
            Poll::Ready(Some(Ok(frame))) => {
                self.follow(frame.data_ref().map_or(&[][..], |data| data))
            }
            Poll::Pending if self.missing == 0 && self.prefix.is_empty() => {
                self.continues = std::mem::take(&mut self.burst_bytes) > DECODER_BYTES;
            }
            _ => {}
        }
        if self.continues { Poll::Ready(None) } else { polled }
    }

    fn follow(&mut self, mut data: &[u8]) {
        self.burst_bytes += data.len();
        while data.len() > self.missing {
            data = &data[std::mem::take(&mut self.missing)..];
            let (prefix, rest) = data.split_at(data.len().min(PREFIX_BYTES - self.prefix.len()));
            self.prefix.extend_from_slice(prefix);
            data = rest;
            if let [is_compressed, a, b, c, d] = self.prefix[..] {
                self.missing = u32::from_be_bytes([a, b, c, d]) as usize;
                // A compressed message may have any size.
                self.burst_bytes += usize::from(is_compressed) * DECODER_BYTES;
                self.prefix.clear();
            }
        }
        self.missing -= data.len();
    }
}

/// The messages of a call, each of at most `bytes_max`. Without [`LongStreams`], they are those of `generated`.
pub(super) fn requests<T: Message + Default + 'static>(
    extensions: &Extensions,
    generated: Streaming<T>,
    bytes_max: usize,
) -> MessageStream<T> {
    let Some(CallBodies { request: Some(frames), encoding, .. }) =
        extensions.get::<CallBodies>().cloned()
    else {
        return generated.boxed();
    };
    let decode = move |frames: Arc<Mutex<RequestFrames>>| {
        let body = StreamBody::new(stream::poll_fn(move |cx| frames.lock().poll_next(cx)));
        Streaming::new_request(
            ExactCodec::<T, T>::default().decoder(),
            body,
            encoding,
            Some(bytes_max),
        )
    };
    let mut messages = decode(Arc::clone(&frames));
    Box::pin(stream::poll_fn(move |cx| {
        loop {
            let next = ready!(messages.poll_next_unpin(cx));
            if next.is_some() || !std::mem::take(&mut frames.lock().continues) {
                return Poll::Ready(next);
            }
            messages = decode(Arc::clone(&frames));
        }
    }))
}

/// Makes `messages` the response of a call. Returns the stream for the generated code.
pub(super) fn respond<T: Message + 'static>(
    extensions: &Extensions,
    messages: MessageStream<T>,
) -> MessageStream<T> {
    let Some(bodies) = extensions.get::<CallBodies>() else { return messages };
    let mut frames = ResponseFrames { messages: Some(messages), status: None };
    let body = StreamBody::new(stream::poll_fn(move |cx| frames.poll_next(cx)));
    *bodies.response.lock() = Some(Body::new(body));
    stream::empty().boxed()
}

/// A response's body. Each frame has a buffer of its own.
struct ResponseFrames<T> {
    /// `None` after their end.
    messages: Option<MessageStream<T>>,
    /// How they ended, until the trailers are sent.
    status: Option<Status>,
}

impl<T: Message> ResponseFrames<T> {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut data = Vec::new();
        while data.len() < FRAME_BYTES
            && let Some(messages) = &mut self.messages
        {
            match messages.poll_next_unpin(cx) {
                Poll::Ready(Some(Ok(message))) => {
                    let length = message.encoded_len();
                    data.reserve(PREFIX_BYTES + length);
                    data.put_u8(0);
                    data.put_u32(u32::try_from(length).expect("replies are bounded"));
                    message.encode_raw(&mut data);
                }
                Poll::Ready(end) => {
                    self.status = Some(end.and_then(Result::err).unwrap_or_else(|| Status::ok("")));
                    self.messages = None;
                }
                Poll::Pending if data.is_empty() => return Poll::Pending,
                Poll::Pending => break,
            }
        }
        if !data.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(data.into()))));
        }
        Poll::Ready(self.status.take().map(|status| {
            let mut trailers = HeaderMap::new();
            status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_boundaries_are_found_in_frames_of_any_size() {
        let bytes = [&[0, 0, 0, 1, 2][..], &[7; 258], &[0; 5], &[1, 0, 0, 0, 1, 9]].concat();
        for size in 1..=bytes.len() {
            let (mut frames, mut at) = (RequestFrames::default(), 0);
            for frame in bytes.chunks(size) {
                frames.follow(frame);
                at += frame.len();
                assert_eq!(
                    frames.missing == 0 && frames.prefix.is_empty(),
                    [263, 268, 274].contains(&at)
                );
            }
            assert!(frames.burst_bytes > DECODER_BYTES, "the last message is compressed");
        }
    }
}
