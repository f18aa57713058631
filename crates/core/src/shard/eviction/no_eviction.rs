//! `noeviction` protects every key. Writes keep the order, for a later policy.

use super::policy::{Eviction, Resident};
use super::queues::RankedQueues;

pub(super) struct NoEviction;

impl Eviction for NoEviction {
    fn wants_touch(&self, _: &RankedQueues, _: &Resident<'_>) -> bool {
        false
    }
}
