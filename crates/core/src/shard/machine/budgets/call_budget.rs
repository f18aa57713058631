//! The limits on the work, the memory and the reply of calls (INV-8).
//!
//! A call counts them as it runs, and is refused before it writes. The counts follow from the log alone, so every replica
//! refuses the same calls.
//!
//! Work is counted in bytes:
//!
//! - An element counts its length, plus 16 if it is read in order, or 128 if it is looked up, inserted or removed.
//! - A string counts the bytes that are written, added or scanned. The first edit of up to 1 MiB also copies the value.
//! - A trim counts at most a quarter of the limit. In a script, only the writes count.
//! - `DEL`, expiry and eviction count nothing, because another thread frees a large collection.
//!
//! Once commands that arrived together have done 16 MiB of work, the rest on collections are postponed. They
//! get `TRYAGAIN` if their deadline passes first.

use std::cell::Cell;
use std::sync::atomic::AtomicU64;

use super::request_memory::check_memory;
use crate::collection::CollectionRef;
use crate::redis::error_reply::error_reply;
use crate::shard::machine::read::decompressed::DecompressedString;
use crate::types::database::client_key;
use crate::types::limits::{
    BATCH_MEMORY_BYTES_MAX, BATCH_WORK_BYTES_MAX, REPLY_ELEMENT_BYTES, WORK_SCAN_BYTES,
    logical_bytes,
};
use crate::types::{CollectionType, Level, Refusal, RequestLimits, RespValue};

/// A long request may have this many trims of any size. They are not free: a copy of a collection costs little, so a
/// request could trim one again and again.
const LARGE_TRIMS_MAX: usize = 4;
/// Work on a JSON document takes about this many times as long as other work. A rule of level 4.
const JSON_WORK_WEIGHT: usize = 8;

/// The counts that outlast one call. None of them passes from one log entry to the next.
#[derive(Debug, Default)]
pub(in crate::shard::machine) struct CallBudget {
    /// Work of the calls of the current log entry, bytes.
    pub(in crate::shard::machine) entry_work: usize,
    /// Work of the calls of the current command, transaction or script.
    pub(in crate::shard::machine) request_work: usize,
    /// Bytes that the requests of the current log entry have allocated; 0 below level 4.
    pub(in crate::shard::machine) entry_memory: usize,
    /// Bytes that the current request has allocated: see `request_memory`.
    pub(in crate::shard::machine) request_memory: usize,
    /// The versions of the paged strings that calls of the current request have stored whole. Replacing one frees it.
    pub(in crate::shard::machine) stored_strings: Vec<u64>,
    /// Work depends on it, so only apply and overlays set it (INV-3).
    pub(in crate::shard::machine) decompressed: Option<DecompressedString>,
    /// Set in a trial: the count that its transaction begins with.
    pub(in crate::shard::machine) trial_memory: usize,
    /// Set in a long entry, and in the overlay of scripts from level 3 on.
    pub(in crate::shard::machine) long_limits: Option<RequestLimits>,
    /// Set in the overlay of scripts, which has other limits than its shard.
    pub(in crate::shard::machine) shard_collection_bytes_max: Option<u64>,
    /// Set during `Machine::atomic_step`.
    pub(in crate::shard::machine) refuses_long_strings: bool,
    /// Counts the calls that were read outside the log, so that `SRANDMEMBER` varies in an idle shard. Apply never reads it.
    pub(in crate::shard::machine) reads: AtomicU64,
    /// The latest leader's time of such a read, for `View::now_ms`. Apply never reads it.
    pub(in crate::shard::machine) leader_now_ms: AtomicU64,
}

impl CallBudget {
    /// Whether further requests with calls must wait for another log entry.
    pub(in crate::shard::machine) fn is_entry_full(&self) -> bool {
        self.entry_work > self.long_limits.map_or(BATCH_WORK_BYTES_MAX, |limits| limits.work_bytes)
            || self.is_memory_full()
    }

    /// Whether further requests that allocate must wait for another log entry.
    pub(in crate::shard::machine) fn is_memory_full(&self) -> bool {
        self.entry_memory > BATCH_MEMORY_BYTES_MAX
    }
}

/// The counts of one running call. They begin at those of the earlier steps of its request.
pub(in crate::shard::machine) struct CallMeter {
    work: Cell<usize>,
    reply_bytes: Cell<usize>,
    trim_work: Cell<usize>,
    /// Allocated bytes that outlast the call.
    memory: Cell<usize>,
    /// Allocated bytes that the call frees when it ends.
    scratch: Cell<usize>,
    memory_max: usize,
    pub(in crate::shard::machine) work_max: usize,
    reply_bytes_max: usize,
    refusal: Cell<Option<Refusal>>,
    /// Invariant: 0 in a logged call.
    pub(in crate::shard::machine) leader_now_ms: u64,
}

fn add(count: &Cell<usize>, elements: usize, bytes_each: usize, bytes: usize) -> usize {
    count
        .set(count.get().saturating_add(elements.saturating_mul(bytes_each)).saturating_add(bytes));
    count.get()
}

impl CallMeter {
    pub(in crate::shard::machine) fn new(
        limits: RequestLimits,
        work: usize,
        reply_bytes: usize,
    ) -> Self {
        let (work, reply_bytes) = (work.into(), reply_bytes.into());
        CallMeter {
            work,
            reply_bytes,
            trim_work: Cell::new(0),
            memory: Cell::new(0),
            scratch: Cell::new(0),
            memory_max: limits.memory_bytes,
            work_max: limits.work_bytes,
            reply_bytes_max: limits.reply_bytes,
            refusal: Cell::new(None),
            leader_now_ms: 0,
        }
    }

    /// The work so far. A charge beyond the limit was not carried out.
    pub(in crate::shard::machine) fn work(&self) -> usize {
        self.work.get().min(self.work_max)
    }

    /// The meter of a call whose request has allocated `bytes` in earlier steps.
    pub(in crate::shard::machine) fn after_memory(self, bytes: usize) -> Self {
        CallMeter { memory: bytes.into(), ..self }
    }

    /// The bytes that the request has allocated so far, without scratch memory.
    pub(in crate::shard::machine) fn memory(&self) -> usize {
        self.memory.get()
    }

    #[inline]
    pub(in crate::shard::machine) fn charge_memory(&self, bytes: usize) -> Result<(), RespValue> {
        self.check_more_memory(bytes)?;
        self.memory.set(self.memory.get() + bytes);
        Ok(())
    }

    #[inline]
    pub(in crate::shard::machine) fn charge_scratch(&self, bytes: usize) -> Result<(), RespValue> {
        self.check_more_memory(bytes)?;
        self.scratch.set(self.scratch.get() + bytes);
        Ok(())
    }

    #[inline]
    fn check_more_memory(&self, bytes: usize) -> Result<(), RespValue> {
        let total = (self.memory.get() + self.scratch.get()).saturating_add(bytes);
        check_memory(total, self.memory_max).map_err(|refusal| self.refuse(refusal))
    }

    /// Notes why the call cannot go on, and returns the error that ends its function.
    #[cold]
    pub(in crate::shard::machine) fn refuse(&self, refusal: Refusal) -> RespValue {
        self.refusal.set(Some(refusal.clone()));
        // The runner replaces this error by the refusal.
        limit_error(refusal, Level::TWO)
    }

    pub(in crate::shard::machine) fn take_refusal(&self) -> Option<Refusal> {
        self.refusal.take()
    }

    #[inline]
    pub(in crate::shard::machine) fn charge_work(
        &self,
        elements: usize,
        bytes_each: usize,
        bytes: usize,
    ) -> Result<(), RespValue> {
        let bytes = add(&self.work, elements, bytes_each, bytes) as u64;
        let bytes_max = self.work_max as u64;
        if bytes > bytes_max {
            return Err(self.refuse(Refusal::TooMuchWork { bytes, bytes_max }));
        }
        Ok(())
    }

    /// The weight of work on a JSON document. It is lower where that work would not get the lowest limit.
    #[inline]
    pub(in crate::shard::machine) fn json_weight(&self) -> usize {
        (self.work_max / RequestLimits::SMALL.work_bytes).clamp(1, JSON_WORK_WEIGHT)
    }

    pub(in crate::shard::machine) fn charge_trim(
        &self,
        bytes: usize,
        is_long: bool,
    ) -> Result<(), RespValue> {
        let share = if is_long { self.work_max / LARGE_TRIMS_MAX } else { usize::MAX };
        let bytes = bytes.min(share - self.trim_work.get());
        self.trim_work.set(self.trim_work.get() + bytes);
        self.charge_work(0, 0, bytes)
    }

    #[inline]
    pub(in crate::shard::machine) fn charge_reply(
        &self,
        elements: usize,
        bytes: usize,
    ) -> Result<(), RespValue> {
        let total = add(&self.reply_bytes, elements, REPLY_ELEMENT_BYTES, bytes);
        self.check_reply(total).map_err(|refusal| self.refuse(refusal))?;
        self.charge_work(elements, WORK_SCAN_BYTES, bytes)
    }

    /// Checks the bytes of all replies of a request.
    #[inline]
    pub(in crate::shard::machine) fn check_reply(&self, total: usize) -> Result<(), Refusal> {
        let (bytes, bytes_max) = (total as u64, self.reply_bytes_max as u64);
        if bytes > bytes_max { Err(Refusal::ReplyTooLarge { bytes, bytes_max }) } else { Ok(()) }
    }
}

/// The error of a read whose reply is within the limits, but above the `reply_bytes` that the node can hold.
pub(in crate::shard::machine) fn node_memory_error(reply_bytes: usize) -> RespValue {
    RespValue::error(format!(
        "ERR reply: the node has memory for {reply_bytes} bytes (memory.process_max); ask for fewer elements"
    ))
}

/// The error of a call that exceeds a limit by itself. Replies are replicated, so levels 1 and 2 keep their texts.
pub(in crate::shard::machine) fn limit_error(refusal: Refusal, level: Level) -> RespValue {
    let setting = if level.has_settings_in_errors() { " (limits.request_max)" } else { "" };
    match refusal {
        Refusal::ReplyTooLarge { bytes_max, .. } => RespValue::error(format!(
            "ERR reply: takes more than {bytes_max} bytes{setting}; ask for fewer elements, by a range, a count or a scan"
        )),
        Refusal::TooMuchWork { bytes_max, .. } => RespValue::error(format!(
            "ERR work: the command touches more than {bytes_max} bytes{setting}; use smaller ranges or keys"
        )),
        Refusal::TooLarge { bytes, bytes_max } if !level.has_settings_in_errors() => {
            RespValue::error(format!(
                "ERR value: the cache entry takes {bytes} bytes, more than the {bytes_max} the shard can hold"
            ))
        }
        other => error_reply(&other.into()),
    }
}

/// The refusal for a collection of `value_bytes` logical bytes whose entry would exceed `bytes_max`.
pub(in crate::shard::machine) fn collection_too_large(
    key: &[u8],
    value_bytes: u64,
    bytes_max: u64,
) -> Option<Refusal> {
    // A call may ask for any size.
    let value_bytes = usize::try_from(value_bytes).unwrap_or(usize::MAX).min(usize::MAX / 2);
    let bytes = logical_bytes(client_key(key).len() + value_bytes);
    (bytes > bytes_max).then_some(Refusal::TooLarge { bytes, bytes_max })
}

/// Upper bound of the logical bytes of a new collection of any type.
pub(in crate::shard::machine) fn new_collection_bytes_max(elements: usize, bytes: usize) -> u64 {
    let of_type = |of| CollectionRef::empty(of).bytes_after_max(elements, bytes);
    CollectionType::BASIC.into_iter().map(of_type).fold(0, u64::max)
}
