//! The optional ends of forwarded frames: a request names its sampled spans, and the response says
//! where the time went (docs/adr/0030-operations.md).

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::types::commands::fields::get_count;
use crate::types::limits::BATCH_WRITES_MAX;
use crate::types::wire::{self, Error};

/// The tag of both ends.
pub(super) const TIMING: u8 = 2;
/// The tag of `RunTimes`.
const RUN_TIMES: u8 = 5;

/// Identifies a span.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SpanContext {
    pub trace_id: u128,
    pub span_id: u64,
}

impl SpanContext {
    pub(super) fn encode(&self, out: &mut BytesMut) {
        out.put_u128_le(self.trace_id);
        out.put_u64_le(self.span_id);
    }

    pub(super) fn decode(input: &mut Bytes) -> Result<Self, Error> {
        let what = "forward.spans";
        let trace_id = wire::get_u128(input, what)?;
        Ok(SpanContext { trace_id, span_id: wire::get_u64(input, what)? })
    }
}

/// Microseconds that a frame spent in each stage at the node that served it: batch wait, script, flush, replicate,
/// apply, read barrier, fill wait, execute.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ServedTimes(pub [u32; 8]);

impl ServedTimes {
    /// With the tag.
    pub(super) const BYTES: usize = 1 + size_of::<Self>();

    pub(super) fn encode(&self, out: &mut BytesMut) {
        let mut bytes = [TIMING; Self::BYTES];
        bytes[1..].copy_from_slice(self.0.map(u32::to_le_bytes).as_flattened());
        out.extend_from_slice(&bytes);
    }

    /// `None` if the input does not start with times.
    pub(super) fn decode(input: &mut Bytes) -> Option<Self> {
        let [TIMING, bytes @ ..] = input.first_chunk::<{ Self::BYTES }>()? else { return None };
        let times = std::array::from_fn(|at| u32::from_le_bytes(bytes.as_chunks().0[at]));
        input.advance(Self::BYTES);
        Some(ServedTimes(times))
    }
}

/// How long the operations of a batch ran, without their waits. Nanoseconds.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RunTimes {
    /// The time that all operations share equally.
    pub shared_ns: u64,
    /// The further time of costly operations, by position.
    pub own_ns: BTreeMap<usize, u64>,
}

impl RunTimes {
    pub(super) fn encode(&self, out: &mut BytesMut) {
        out.put_u8(RUN_TIMES);
        wire::put_varint(out, self.shared_ns);
        wire::put_varint(out, self.own_ns.len().min(BATCH_WRITES_MAX) as u64);
        for (at, ns) in self.own_ns.iter().take(BATCH_WRITES_MAX) {
            wire::put_varint(out, *at as u64);
            wire::put_varint(out, *ns);
        }
    }

    /// `None` if the input does not start with run times.
    pub(super) fn decode(input: &mut Bytes) -> Result<Option<Self>, Error> {
        if input.first() != Some(&RUN_TIMES) {
            return Ok(None);
        }
        input.advance(1);
        let what = "forward.run_times";
        let mut times =
            RunTimes { shared_ns: wire::get_varint(input, what)?, own_ns: BTreeMap::new() };
        for _ in 0..get_count(input, what, BATCH_WRITES_MAX)? {
            let at = wire::get_narrow(input, what)?;
            times.own_ns.insert(at, wire::get_varint(input, what)?);
        }
        Ok(Some(times))
    }
}
