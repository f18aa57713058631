//! The limit for which a leader refuses writes that add data.

use raftcache_core::types::{Error, Reason, Resource};

use super::ShardGroup;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteLimit {
    Disk(Resource),
    Tier,
    /// The name of a limit that keys have filled, and that the policy does not evict for.
    Cache(&'static str),
}

impl ShardGroup {
    /// `None` if this replica does not lead, or accepts such writes.
    pub fn exhausted_limit(&self) -> Option<WriteLimit> {
        let replica = &self.inner.replica;
        replica.leader_term()?;
        if let Err(Error { reason: Reason::ResourceExhausted { what, .. }, .. }) =
            replica.check_disk_growth()
        {
            return Some(WriteLimit::Disk(what));
        }
        if replica.tier().residency().is_some_and(|residency| residency.is_full()) {
            return Some(WriteLimit::Tier);
        }
        let may_grow = self.inner.quota.may_grow() || self.inner.quota.may_claim();
        let limit = replica.try_with_machine(|machine| machine.exhausted_limit(may_grow))?;
        limit.map(WriteLimit::Cache)
    }
}
