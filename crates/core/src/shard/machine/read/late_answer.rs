//! Answers whose values are loaded or decompressed outside the machine's lock.
//!
//! The read takes effect under the lock, where it takes handles on immutable values. Later writes cannot change its
//! answer, so it is linearizable without a retry.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use crate::shard::keyspace::EntryRef;
use crate::shard::machine::Machine;
use crate::shard::machine::overlay::Overlay;
use crate::shard::machine::value_pins::ValuePins;
use crate::shard::tiered::{PinnedValue, StoredValue, TieredValue};
use crate::types::limits::BATCH_WORK_BYTES_MAX;
use crate::types::{Answer, Call, PackedResp, RespValue};

/// The missing part of one answer of `Machine::read_all_lazily`.
#[derive(Debug)]
pub struct LateAnswer {
    index: usize,
    pins: Vec<PinnedValue>,
    read: LateRead,
    is_long: bool,
}

#[derive(Debug)]
enum LateRead {
    /// A range of the plain bytes.
    Value(StoredValue, Range<usize>),
    /// A call, with a machine that holds only its keys.
    Call { call: Arc<Call>, keys: Box<Machine>, seed: u64 },
}

impl LateAnswer {
    /// The place of its query.
    pub fn index(&self) -> usize {
        self.index
    }

    /// Whether `finish` exceeds the budget of an ordinary read, and belongs outside the runtime.
    pub fn is_long(&self) -> bool {
        self.is_long
    }

    /// Bytes of the value that `finish` adds to the answer; for a call on collections, their sizes. A call on strings
    /// returns only numbers.
    pub fn reply_bytes(&self) -> usize {
        match &self.read {
            LateRead::Value(_, range) => range.len(),
            LateRead::Call { call, keys, .. } if call.effect.returns_data() => {
                keys.held_bytes(call)
            }
            LateRead::Call { .. } => 0,
        }
    }

    /// Plain bytes of all values that `finish` reads.
    pub fn work_bytes(&self) -> usize {
        match &self.read {
            LateRead::Value(value, range) => value.work_bytes(range),
            LateRead::Call { keys, .. } => {
                keys.entries().map(|entry| entry.value_len().max(entry.tree_bytes())).sum()
            }
        }
    }

    /// Fill those that are not loaded before `finish`.
    pub fn pins(&self) -> &[PinnedValue] {
        &self.pins
    }

    /// Completes its answer.
    ///
    /// # Panics
    /// If `answers` are not those of its read.
    pub fn finish(self, answers: &mut [Answer]) {
        self.finish_within(answers, usize::MAX);
    }

    /// Completes the answer (see `finish`), on a node that has memory for a call's reply of `reply_bytes_max` (INV-8).
    pub fn finish_within(self, answers: &mut [Answer], reply_bytes_max: usize) {
        match (self.read, &mut answers[self.index]) {
            (LateRead::Value(value, range), Answer::Value(Some(found))) => {
                found.value.data = value.into_range(range);
            }
            (LateRead::Call { call, keys, seed }, Answer::Resp(reply, _)) => {
                *reply = keys.read_reply_up_to(&call, seed, reply_bytes_max);
            }
            _ => unreachable!("a late answer has a placeholder of its kind"),
        }
    }
}

/// Where the query at `index` leaves its late answer.
pub(in crate::shard::machine) struct LateSink<'a> {
    pub(in crate::shard::machine) index: usize,
    pub(in crate::shard::machine) late: &'a mut Vec<LateAnswer>,
}

impl LateSink<'_> {
    /// The plain value or a range of it; empty if it comes late.
    #[inline(never)]
    pub(in crate::shard::machine) fn value_of(
        self,
        entry: &EntryRef<'_>,
        range: Option<Range<usize>>,
    ) -> Bytes {
        let value = entry.read_value();
        if value.is_ready() {
            return part_of(value.into_stored(), range);
        }
        let range = range.unwrap_or(0..value.plain_len());
        if range.is_empty() {
            return Bytes::new();
        }
        let pins = Vec::from_iter(value.cold().map(TieredValue::pin));
        self.late.push(LateAnswer {
            index: self.index,
            pins,
            read: LateRead::Value(value, range),
            is_long: false,
        });
        Bytes::new()
    }
}

/// Without a range, the whole value.
#[inline]
pub(super) fn part_of(value: Bytes, range: Option<Range<usize>>) -> Bytes {
    match range {
        Some(range) => value.slice(range),
        None => value,
    }
}

impl Machine {
    /// Runs a call none of whose keys is due (see `read_reply`). If a value is cold, the reply is a placeholder.
    pub(in crate::shard::machine) fn read_reply_lazily(
        &self,
        call: &Arc<Call>,
        seed: u64,
        work: &mut usize,
        sink: LateSink<'_>,
    ) -> PackedResp {
        let mut needed = ValuePins::new(self);
        needed.add_call(call);
        needed.note_reads();
        if needed.are_loaded() {
            return self.read_briefly(call, seed, work, sink);
        }
        *work += needed.bytes;
        let is_long = self.may_go_long() && self.held_bytes(call) > BATCH_WORK_BYTES_MAX;
        self.read_later(call, seed, needed.pins, is_long, sink)
    }

    /// Leaves a call that has exceeded the budget of an ordinary read to a late answer. Returns its placeholder.
    #[cold]
    pub(in crate::shard::machine) fn read_long(
        &self,
        call: &Arc<Call>,
        seed: u64,
        sink: LateSink<'_>,
    ) -> PackedResp {
        let mut needed = ValuePins::new(self);
        needed.add_call(call);
        self.read_later(call, seed, needed.pins, true, sink)
    }

    fn read_later(
        &self,
        call: &Arc<Call>,
        seed: u64,
        pins: Vec<PinnedValue>,
        is_long: bool,
        sink: LateSink<'_>,
    ) -> PackedResp {
        let mut keys = Box::new(Overlay::for_trial(self, call.keys.iter()).machine);
        keys.budget.leader_now_ms = self.budget.leader_now_ms.load(Ordering::Relaxed).into();
        let read = LateRead::Call { call: Arc::clone(call), keys, seed };
        sink.late.push(LateAnswer { index: sink.index, pins, read, is_long });
        PackedResp::new(&RespValue::Null)
    }
}
