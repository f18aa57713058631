//! Checks the size of a unary call's message, and reserves memory for a large one before tonic buffers it (INV-8).

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _};
use http::{Request, Response};
use http_body::Frame;
use raftcache_base::byte_budget::BudgetClass;
use raftcache_base::spare_memory::LargeRequestReservation;
use raftcache_core::types::NamedLimit;
use raftcache_core::types::limits::{FLAT_VALUE_BYTES_MAX, MESSAGE_BYTES_MAX};
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tower_service::Service;

use super::error_status;
use crate::front_end::FrontEnd;
use crate::heavy_polls;

/// The flag for compression and the length.
const PREFIX_BYTES: usize = 5;
/// The memory of a decoded operation, which may take two bytes on the wire.
const FIELD_BYTES: usize = 256;

/// Stands before `cache.CacheService`.
#[derive(Clone, Debug)]
pub(super) struct LargeMessages<S> {
    pub(super) front: Arc<FrontEnd>,
    /// Serves streams, and compressed messages, whose size is unknown.
    pub(super) small: S,
    /// Has no limit of its own.
    pub(super) large: S,
}

impl<S: NamedService> NamedService for LargeMessages<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for LargeMessages<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Unpin + Send + 'static,
    S::Error: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        ready!(self.small.poll_ready(cx))?;
        self.large.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let is_compressed =
            request.headers().get("grpc-encoding").is_some_and(|name| name != "identity");
        let call = if is_compressed || request.uri().path().ends_with("/Pipeline") {
            self.small.call(request)
        } else {
            let (front, prefix) = (Arc::clone(&self.front), [0; PREFIX_BYTES]);
            let check = |body| CheckedBody { body, front, prefix, received: 0, large: None };
            self.large.call(request.map(check).map(Body::new))
        };
        heavy_polls::movable(call).boxed()
    }
}

struct CheckedBody {
    body: Body,
    front: Arc<FrontEnd>,
    prefix: [u8; PREFIX_BYTES],
    /// Bytes so far, with the prefix.
    received: usize,
    large: Option<(LargeRequestReservation, FieldCounter)>,
}

impl CheckedBody {
    fn on_data(&mut self, data: &[u8]) -> Result<(), Status> {
        let filled = self.received.min(PREFIX_BYTES);
        let (head, rest) = data.split_at(data.len().min(PREFIX_BYTES - filled));
        self.prefix[filled..filled + head.len()].copy_from_slice(head);
        self.received += data.len();
        let [_, length @ ..] = self.prefix;
        let length = u32::from_be_bytes(length) as usize;
        if self.received > PREFIX_BYTES + length {
            return Err(Status::invalid_argument("a unary call has one message"));
        }
        let small_max = self.front.limits.clients.small_message_max().min(FLAT_VALUE_BYTES_MAX);
        if self.received < PREFIX_BYTES || length <= small_max {
            Ok(())
        } else {
            self.on_large_data(length, rest)
        }
    }

    #[cold]
    fn on_large_data(&mut self, length: usize, data: &[u8]) -> Result<(), Status> {
        let front = &*self.front;
        let (clients, limits) = (&front.limits.clients, front.limits_in_force());
        // The code and the first words are tonic's.
        let refuse = |problem: String, limit: NamedLimit| {
            front.oversized.count("grpc", limit.setting);
            Err(Status::out_of_range(format!(
                "decoded message length too large: {problem} ({limit})"
            )))
        };
        let bytes_max = clients.message_max_under(&limits);
        if length > bytes_max {
            let setting = clients.message_setting(&limits);
            return refuse(format!("{length} bytes, at most {bytes_max} bytes"), setting);
        }
        heavy_polls::enter_at_next_poll();
        if length <= MESSAGE_BYTES_MAX {
            return Ok(());
        }
        let (reserved, fields) = self.large.get_or_insert_with(|| {
            (front.spare.reservation(BudgetClass::of_size(length)), FieldCounter::default())
        });
        fields.scan(data);
        if fields.count > limits.arguments_max() {
            let (count_max, setting) = (limits.arguments_max(), limits.request_setting());
            return refuse(format!("more than {count_max} fields"), setting);
        }
        // A stream that waited would use up its connection's window, and stop the stream that it waits for.
        let more = length + fields.count * FIELD_BYTES - reserved.bytes();
        reserved.try_grow(more).map_err(|error| error_status::status(&error, &front.table()))
    }
}

impl http_body::Body for CheckedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let polled = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &polled
            && let Some(data) = frame.data_ref()
        {
            self.on_data(data)?;
        }
        Poll::Ready(polled)
    }
}

/// Counts the top-level fields of a protobuf message as it arrives (<https://protobuf.dev/programming-guides/encoding/>).
#[derive(Default)]
struct FieldCounter {
    count: usize,
    /// Bytes that the current field lacks.
    missing: usize,
    /// The wire type of the field whose value or length comes next. `None` before a tag.
    wire_type: Option<usize>,
    varint: usize,
    varint_bits: u32,
}

impl FieldCounter {
    fn scan(&mut self, mut data: &[u8]) {
        while let Some(&byte) = data.get(self.missing) {
            data = &data[std::mem::take(&mut self.missing) + 1..];
            self.varint |= usize::from(byte & 0x7f).checked_shl(self.varint_bits).unwrap_or(0);
            self.varint_bits = self.varint_bits.saturating_add(7);
            if byte >= 0x80 {
                continue;
            }
            let varint = std::mem::take(&mut self.varint);
            self.varint_bits = 0;
            self.count += usize::from(self.wire_type.is_none());
            match (self.wire_type.take(), varint & 7) {
                (Some(2), _) => self.missing = varint,
                (None, wire_type @ (0 | 2)) => self.wire_type = Some(wire_type),
                (None, 1) => self.missing = 8,
                (None, 5) => self.missing = 4,
                _ => {}
            }
        }
        self.missing -= data.len();
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use raftcache_client::pb;

    use super::*;

    #[test]
    fn fields_are_counted_in_frames_of_any_size() {
        let args = vec![String::new(), "x".repeat(300), "y".to_owned()];
        let bytes = pb::CallRequest { args, consistency: 1, ..Default::default() }.encode_to_vec();
        for size in 1..=bytes.len() {
            let mut fields = FieldCounter::default();
            bytes.chunks(size).for_each(|frame| fields.scan(frame));
            assert_eq!((fields.count, fields.missing), (4, 0));
        }
    }
}
