//! `size`: evicts the highest product of age and size. Each of the first three uses halves the size.
//!
//! The rank is the logarithm of that size. So the oldest entries of the queues include one within a factor of two of
//! the highest product (pyramidal selection: Aggarwal, Wolf and Yu 1999).

use super::policy::{Eviction, EvictionHistory, Resident, Reuse, has_aged};
use super::queues::{Grade, RankedQueues, USES_MAX};
use crate::shard::keyspace::EntryRef;

pub(super) struct SizeAware;

fn grade(entry: &EntryRef<'_>, uses: u8) -> Grade {
    Grade { rank: (entry.bytes() >> uses).ilog2() as u8, uses }
}

impl Eviction for SizeAware {
    fn admit(&self, _: &RankedQueues, _: &mut EvictionHistory, entry: &EntryRef<'_>) -> Grade {
        grade(entry, 0)
    }

    fn reuse(&self, _: &RankedQueues, resident: &Resident<'_>) -> Reuse {
        Reuse::Requeue(grade(&resident.entry, USES_MAX.min(resident.grade.uses + 1)))
    }

    /// A large entry reaches its eviction sooner, so each KiB adds its age once more.
    fn wants_touch(&self, queues: &RankedQueues, resident: &Resident<'_>) -> bool {
        let age = resident.age.saturating_mul(1 + resident.entry.bytes() / 1024);
        resident.grade.uses < USES_MAX || has_aged(queues, age)
    }

    fn score(&self, _: &RankedQueues, _: &EvictionHistory, oldest: &Resident<'_>) -> i128 {
        i128::from(oldest.age) * i128::from(oldest.entry.bytes() >> oldest.grade.uses)
    }
}
