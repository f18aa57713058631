//! Least frequently used. The rank is a logarithmic counter, as in Redis. It falls while the key is idle, by ticks and
//! not by time: a shard without traffic forgets nothing.

use super::policy::{Eviction, EvictionHistory, Resident, Reuse};
use super::queues::{Grade, RANKS, RankedQueues};
use crate::shard::digest::mix;

/// Up to this count every read is worth a touch. Hotter keys leave the touches to the others.
const COUNT_EAGER_MAX: u8 = 4;

pub(super) struct Lfu;

/// The idle ticks that cost one count.
fn period(queues: &RankedQueues) -> u64 {
    2 * queues.len
}

pub(super) fn frequency(queues: &RankedQueues, resident: &Resident<'_>) -> u8 {
    u64::from(resident.grade.rank).saturating_sub(resident.age / period(queues)) as u8
}

impl Eviction for Lfu {
    /// The chance of an increment halves with every second count.
    fn reuse(&self, queues: &RankedQueues, resident: &Resident<'_>) -> Reuse {
        let count = frequency(queues, resident);
        let rises = count + 1 < RANKS && mix(queues.tick).is_multiple_of(1 << (count / 2));
        Reuse::Requeue(Grade::ranked(count + u8::from(rises)))
    }

    fn wants_touch(&self, queues: &RankedQueues, resident: &Resident<'_>) -> bool {
        let above = resident.grade.rank.saturating_sub(COUNT_EAGER_MAX);
        resident.age >= queues.len * u64::from(above) / u64::from(RANKS)
    }

    fn score(&self, queues: &RankedQueues, _: &EvictionHistory, oldest: &Resident<'_>) -> i128 {
        i128::from(oldest.age) - i128::from(u64::from(oldest.grade.rank) * period(queues))
    }
}
