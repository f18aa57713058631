//! Decides from which replica a closed shard is recovered, and when all its keys are back. A recovery takes several requests.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use raftcache_admin_model::ShardRecovery;
use raftcache_core::cluster::machine::ClosedShard;
use raftcache_core::cluster::table::ShardPlacement;
use raftcache_core::types::{Error, Generation, NodeId, Reason, ReplicaId, ShardId};

/// The recoveries of closed shards that have begun on this node.
#[derive(Debug, Default)]
pub(crate) struct RecoveryProgress(Mutex<BTreeMap<ShardId, Written>>);

#[derive(Debug)]
struct Written {
    generation: Generation,
    has_refused_keys: bool,
}

impl RecoveryProgress {
    /// Refuses a cursor if the keys before it may not be in the shard.
    pub(crate) fn check_continues(
        &self,
        shard: ShardId,
        placement: &ShardPlacement,
    ) -> Result<(), Error> {
        let generation = self.0.lock().get(&shard).map(|written| written.generation);
        let continues = generation == Some(placement.generation) && !placement.waits;
        if continues { Ok(()) } else { Err(interrupted(shard)) }
    }

    /// Records the portion that began at `cursor`. Returns whether the shard now has all its keys.
    pub(crate) fn add(&self, cursor: u32, generation: Generation, portion: &ShardRecovery) -> bool {
        let mut all = self.0.lock();
        if cursor == 0 {
            all.insert(portion.shard, Written { generation, has_refused_keys: false });
        }
        let Some(written) = all.get_mut(&portion.shard) else { return false };
        written.has_refused_keys |= portion.refused > 0;
        portion.next.is_none() && !written.has_refused_keys
    }
}

/// The error of a recovery whose earlier keys may not be in the shard.
pub(crate) fn interrupted(shard: ShardId) -> Error {
    let problem = format!(
        "{} or this node has restarted during the recovery: repeat it from the beginning",
        shard.0
    );
    Reason::InvalidArgument { field: "shard", problem }.into()
}

/// The replica that `node` had when the shard last served clients.
pub(crate) fn own_replica(
    closed: &ClosedShard,
    shard: ShardId,
    node: NodeId,
) -> Result<ReplicaId, Error> {
    let own = closed.replicas.iter().find(|placed| placed.node == node);
    own.map(|placed| placed.replica).ok_or_else(|| {
        let nodes = BTreeSet::from_iter(closed.replicas.iter().map(|placed| placed.node));
        let nodes = Vec::from_iter(nodes.iter().map(|node| node.0.to_string()));
        let problem = format!(
            "node {} had no full replica of shard {} at the loss; try one of nodes {}",
            node.0,
            shard.0,
            nodes.join(", ")
        );
        Reason::InvalidArgument { field: "shard", problem }.into()
    })
}

#[cfg(test)]
mod tests {
    use raftcache_core::cluster::table::ReplicaPlacement;
    use raftcache_core::types::RoutingEpoch;

    use super::*;

    fn portion(refused: u64, next: Option<u32>) -> ShardRecovery {
        ShardRecovery {
            shard: ShardId(0),
            replica: ReplicaId(1),
            set_aside_unix_ms: 0,
            written: 1,
            present: 0,
            refused,
            evicted: 0,
            undecided: 0,
            skipped_entries: Vec::new(),
            next,
        }
    }

    #[test]
    fn a_key_that_any_portion_could_not_write_keeps_the_shard_closed() {
        let progress = RecoveryProgress::default();
        for refused in [1, 0] {
            assert!(!progress.add(0, Generation(2), &portion(refused, Some(5))));
            assert_eq!(progress.add(5, Generation(2), &portion(0, None)), refused == 0);
        }
    }

    #[test]
    fn a_cursor_holds_only_for_the_generation_that_got_the_earlier_keys() {
        let progress = RecoveryProgress::default();
        let continues = |generation, waits| {
            let placement = ShardPlacement::new(Generation(generation), 0, 0, Vec::new());
            progress.check_continues(ShardId(0), &ShardPlacement { waits, ..placement }).is_ok()
        };
        assert!(!continues(2, false));
        progress.add(0, Generation(2), &portion(0, Some(5)));
        assert!(continues(2, false) && !continues(2, true) && !continues(3, false));
    }

    #[test]
    fn a_node_that_had_no_replica_at_the_loss_names_those_that_had() {
        let placed = |node| ReplicaPlacement { replica: ReplicaId(10 + node), node: NodeId(node) };
        let closed = ClosedShard { since: RoutingEpoch(1), replicas: [2, 3].map(placed).into() };
        assert_eq!(own_replica(&closed, ShardId(0), NodeId(3)), Ok(ReplicaId(13)));
        let refusal = own_replica(&closed, ShardId(0), NodeId(1)).unwrap_err();
        assert!(refusal.to_string().contains("one of nodes 2, 3"), "{refusal}");
    }
}
