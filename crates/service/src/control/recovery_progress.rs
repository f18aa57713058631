//! Decides from which replica a closed shard is recovered, and when all its keys are back. A recovery takes several requests.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use raftcache_admin_model::ShardRecovery;
use raftcache_core::cluster::quota_policy::CacheLimit;
use raftcache_core::cluster::table::{RoutingTable, ShardPlacement};
use raftcache_core::types::{Error, Generation, NodeId, Reason, ReplicaId, ShardId};

/// The recoveries of closed shards that have begun on this node.
#[derive(Debug, Default)]
pub(crate) struct RecoveryProgress(Mutex<BTreeMap<ShardId, Written>>);

#[derive(Debug)]
struct Written {
    generation: Generation,
    replica: ReplicaId,
    /// The cursor of the last answer.
    next: Option<u32>,
    lacks_keys: bool,
}

impl RecoveryProgress {
    /// Refuses a cursor if the keys before it may not be in the shard.
    pub(crate) fn check_continues(
        &self,
        shard: ShardId,
        placement: &ShardPlacement,
        replica: Option<ReplicaId>,
        cursor: u32,
    ) -> Result<(), Error> {
        let continues = self.0.lock().get(&shard).is_some_and(|written| {
            (written.generation, Some(written.replica)) == (placement.generation, replica)
                && written.next.is_some_and(|next| cursor <= next)
        });
        if continues && !placement.waits { Ok(()) } else { Err(interrupted(shard)) }
    }

    /// Whether the shard has nothing that would take the place of a survivor's key. `held` is its usage, if it reports one.
    pub(crate) fn can_begin(
        &self,
        shard: ShardId,
        generation: Generation,
        held: impl FnOnce(CacheLimit) -> Option<u64>,
    ) -> bool {
        // A large first key takes several requests. Its pieces count as no key.
        let is_at_first_key = self
            .0
            .lock()
            .get(&shard)
            .is_some_and(|it| (it.generation, it.next) == (generation, Some(0)));
        held(if is_at_first_key { CacheLimit::Entries } else { CacheLimit::Size }) == Some(0)
    }

    /// Records the portion that began at `cursor`. Returns whether the shard now has all its keys.
    pub(crate) fn add(&self, cursor: u32, generation: Generation, portion: &ShardRecovery) -> bool {
        let mut all = self.0.lock();
        if cursor == 0 {
            all.insert(
                portion.shard,
                Written { generation, replica: portion.replica, next: None, lacks_keys: false },
            );
        }
        let Some(written) = all.get_mut(&portion.shard) else { return false };
        written.lacks_keys |= portion.refused > 0 || portion.missing_slots > 0;
        written.next = portion.next;
        portion.next.is_none() && !written.lacks_keys
    }
}

/// The error of a recovery whose earlier keys may not be in the shard.
pub(crate) fn interrupted(shard: ShardId) -> Error {
    let problem = format!(
        "{} or this node has restarted during the recovery, or `next` skips keys: repeat it from the beginning",
        shard.0
    );
    Reason::InvalidArgument { field: "shard", problem }.into()
}

/// The `wanted` replica, or the one that `node` had when the shard last served clients. `None` stands for the one that was set
/// aside last, if the table names none.
pub(crate) fn source_replica(
    table: &RoutingTable,
    shard: ShardId,
    node: NodeId,
    wanted: Option<ReplicaId>,
) -> Result<Option<ReplicaId>, Error> {
    let Some(sources) = table.recovery_sources(shard) else { return Ok(wanted) };
    let mut own = sources.iter().filter(|placed| placed.node == node).map(|it| it.replica);
    if let Some(replica) = own.find(|replica| wanted.is_none_or(|wanted| wanted == *replica)) {
        return Ok(Some(replica));
    }
    let nodes = BTreeSet::from_iter(sources.iter().map(|placed| placed.node));
    let nodes = Vec::from_iter(nodes.iter().map(|node| node.0.to_string())).join(", ");
    let problem = match wanted {
        _ if sources.is_empty() => format!("{} has its keys back already", shard.0),
        Some(wanted) => format!("{node} had no {wanted} of {shard} at the loss"),
        None => {
            format!("{node} had no full replica of {shard} at the loss; try one of nodes {nodes}")
        }
    };
    Err(Reason::InvalidArgument { field: "shard", problem }.into())
}

#[cfg(test)]
mod tests {
    use raftcache_core::cluster::table::ReplicaPlacement;

    use super::*;

    fn portion(refused: u64, next: Option<u32>) -> ShardRecovery {
        ShardRecovery {
            shard: ShardId(0),
            replica: ReplicaId(1),
            set_aside_unix_ms: 0,
            written: 1,
            present: 0,
            present_keys: Vec::new(),
            refused,
            evicted: 0,
            undecided: 0,
            missing_slots: 0,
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
    fn a_cursor_holds_only_where_the_earlier_keys_have_arrived() {
        let progress = RecoveryProgress::default();
        let continues = |generation, waits, replica, cursor| {
            let placement = ShardPlacement::new(Generation(generation), 0, 0, Vec::new());
            let (placement, replica) = (ShardPlacement { waits, ..placement }, ReplicaId(replica));
            progress.check_continues(ShardId(0), &placement, Some(replica), cursor).is_ok()
        };
        assert!(!continues(2, false, 1, 5));
        progress.add(0, Generation(2), &portion(0, Some(5)));
        assert!(continues(2, false, 1, 5) && continues(2, false, 1, 4));
        assert!(!continues(2, true, 1, 5) && !continues(3, false, 1, 5));
        assert!(!continues(2, false, 2, 5) && !continues(2, false, 1, 6));
    }

    #[test]
    fn a_recovery_within_its_first_key_keeps_its_pieces_but_no_key_of_a_restore() {
        let progress = RecoveryProgress::default();
        let is_fresh = |generation, keys: u64| {
            let held =
                |limit: CacheLimit| Some(if limit == CacheLimit::Entries { keys } else { 1_000 });
            progress.can_begin(ShardId(0), Generation(generation), held)
        };
        assert!(!is_fresh(2, 0));
        progress.add(0, Generation(2), &portion(0, Some(0)));
        assert!(is_fresh(2, 0) && !is_fresh(2, 1) && !is_fresh(3, 0));
        assert!(!progress.can_begin(ShardId(0), Generation(2), |_| None));
    }

    #[test]
    fn only_a_replica_of_the_lost_generation_is_a_source() {
        let placed = |node| ReplicaPlacement { replica: ReplicaId(10 + node), node: NodeId(node) };
        let mut table = RoutingTable::default();
        table.lost_generations.insert(ShardId(0), [2, 3].map(placed).into());
        let source = |node, wanted| source_replica(&table, ShardId(0), NodeId(node), wanted);
        assert_eq!(source(3, None), Ok(Some(ReplicaId(13))));
        assert_eq!(source(3, Some(ReplicaId(13))), Ok(Some(ReplicaId(13))));
        assert!(source(3, Some(ReplicaId(3))).is_err());
        let refusal = source(1, None).unwrap_err();
        assert!(refusal.to_string().contains("one of nodes 2, 3"), "{refusal}");
    }
}
