//! `ttl`: the nearest deadline first. Keys without one follow in LRU order.

use super::policy::{Eviction, Resident, has_aged};
use super::queues::RankedQueues;
use crate::shard::keyspace::NEVER;

pub(super) struct NearestDeadline;

impl Eviction for NearestDeadline {
    fn wants_touch(&self, queues: &RankedQueues, resident: &Resident<'_>) -> bool {
        resident.entry.deadline_ms == NEVER && has_aged(queues, resident.age)
    }

    fn follows_deadlines(&self) -> bool {
        true
    }
}
