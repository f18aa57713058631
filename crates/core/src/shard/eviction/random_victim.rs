//! `random`: the oldest entry is evicted by chance, or else queued again. So lifetimes are geometric, as with a
//! uniform draw. That draw would need an index by number that all replicas share.

use super::policy::{Eviction, Resident, Reuse};
use super::queues::{Grade, RankedQueues};
use crate::shard::digest::fold;

/// One candidate of this many is evicted.
const ODDS: u64 = 4;

pub(super) struct RandomVictim;

impl Eviction for RandomVictim {
    fn reuse(&self, _: &RankedQueues, _: &Resident<'_>) -> Reuse {
        Reuse::Count
    }

    fn wants_touch(&self, _: &RankedQueues, _: &Resident<'_>) -> bool {
        false
    }

    fn second_chance(&self, queues: &RankedQueues, victim: &Resident<'_>) -> Option<Grade> {
        (!fold(&[queues.tick, victim.age]).is_multiple_of(ODDS)).then(Grade::default)
    }
}
