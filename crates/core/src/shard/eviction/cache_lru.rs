//! The victims of `volatile-cache-lru` (docs/adr/0007-eviction-and-expiry.md).
//!
//! Cache entries are in queue 0, and kept keys in a queue of their own. An integer that reaches the cold end waits in a
//! third queue until later integers push it out: it is often a counter that a plain `SET` has begun, and it takes little room.
//!
//! Celery stores the size of a chord as such an integer, and never runs its callback without it. Keeping all integers
//! would make a cache of them refuse writes. No fallback takes a kept key: while evictions find no victim, the shard
//! exceeds its limit.

use super::EvictionStep::{self, Evict, Requeue};
use super::queues::{
    Grade, KEPT_QUEUE, Links as _, NUMBER_GRADE, NUMBER_QUEUE, RankedQueues, queues_in, tick_of,
};
use crate::shard::keyspace::{EntryId, Keyspace, Shape};
use crate::testing::mutant::{Safeguard, is_disabled};

/// Most entries that one eviction passes over. It then finds no victim, and later evictions go on from there.
pub const KEPT_REQUEUES_MAX: usize = if cfg!(test) { 64 } else { 4096 };
/// One integer may wait for each so many logical bytes of the shard. With short keys, they take 1/16 of it at most.
const BYTES_PER_NUMBER: u64 = 2048;
/// And one for each so many entries of a limit in entries.
const ENTRIES_PER_NUMBER: u64 = 16;
/// The digits of an unsigned integer of 64 bits.
const DIGITS_MAX: usize = 20;
const SET_APART: u64 = 1 << KEPT_QUEUE | 1 << NUMBER_QUEUE;

#[inline]
pub(super) fn unkept_keys(queues: &RankedQueues, keyspace: &Keyspace) -> u64 {
    queues.len - keyspace.kept().keys
}

/// For an entry that is not kept. It reads no disk: a value this short is never in the tier.
#[inline]
fn is_number(keyspace: &Keyspace, id: EntryId) -> bool {
    let entry = keyspace.get(id);
    let digits = entry.inline_value();
    (1..=DIGITS_MAX).contains(&digits.len())
        && digits.iter().all(u8::is_ascii_digit)
        && entry.shape() == Shape::Plain
}

/// See `VictimOrder::step`.
#[inline]
pub(super) fn step(
    queues: &RankedQueues,
    keyspace: &Keyspace,
    entries_max: u64,
    spared: Option<EntryId>,
    requeues: usize,
) -> Option<EvictionStep> {
    match queues.oldest(keyspace, 0, spared) {
        Some(id)
            if queues.occupied & !SET_APART == 1
                && !keyspace.is_kept(id)
                && !is_number(keyspace, id) =>
        {
            Some(Evict(id))
        }
        _ => search(queues, keyspace, entries_max, spared, requeues < KEPT_REQUEUES_MAX),
    }
}

/// An earlier policy may have left any entry in any queue. Kept keys move to their own as the search meets them.
#[inline(never)]
fn search(
    queues: &RankedQueues,
    keyspace: &Keyspace,
    entries_max: u64,
    spared: Option<EntryId>,
    may_requeue: bool,
) -> Option<EvictionStep> {
    if unkept_keys(queues, keyspace) <= u64::from(spared.is_some_and(|id| !keyspace.is_kept(id))) {
        return None;
    }
    let oldest = |queue| queues.oldest(keyspace, queue, spared);
    let coldest = queues_in(queues.occupied & !SET_APART)
        .filter_map(oldest)
        .min_by_key(|id| tick_of(keyspace.link(*id).mark));
    let may_wait = |id| {
        !keyspace.is_kept(id) && is_number(keyspace, id) && !is_disabled(Safeguard::NumbersWait)
    };
    let id = match coldest {
        Some(id) if may_wait(id) => {
            let of_entries =
                if entries_max == 0 { u64::MAX } else { entries_max / ENTRIES_PER_NUMBER };
            let numbers_max = of_entries.min(keyspace.bytes() / BYTES_PER_NUMBER);
            if may_requeue && queues.len_of(NUMBER_QUEUE) < numbers_max {
                return Some(Requeue(id, NUMBER_GRADE));
            }
            oldest(NUMBER_QUEUE).unwrap_or(id)
        }
        _ => coldest.or_else(|| oldest(NUMBER_QUEUE)).or_else(|| oldest(KEPT_QUEUE))?,
    };
    match keyspace.is_kept(id) && !is_disabled(Safeguard::KeptKeysStay) {
        true => may_requeue.then_some(Requeue(id, Grade::default())),
        false => Some(Evict(id)),
    }
}
