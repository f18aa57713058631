//! Gives up the replicas of a shard that cannot apply a log entry, so that `shard_recovery` can restore the shard
//! without that entry.
//!
//! No replica skips an entry by itself, because the others may have applied it (INV-3). The replicas are reported as
//! lost instead, so the shard gets a new generation and an alarm (INV-7).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_admin_model::NodeStatus;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::cluster::machine::Majority;
use raftcache_core::cluster::table::{RoutingTable, ShardPlacement};
use raftcache_core::types::{Error, NodeId, Reason, ReplicaId, ShardId};

use crate::execute::Inner;
use crate::routing::local_group::LocalGroup;
use crate::routing::status;

/// A node that takes longer to send its status counts as down.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

impl<G: LocalGroup> Inner<G> {
    /// Reports the shard's replicas that have stopped at a fatal entry as lost, if there are any. Returns the table
    /// after that.
    ///
    /// # Errors
    /// `InvalidArgument` if the shard can do without them, or if another node may have more of its data.
    pub(crate) async fn give_up_stopped(
        &self,
        shard: ShardId,
        deadline: Instant,
    ) -> Result<Arc<RoutingTable>, Error> {
        let (table, own) = (self.dispatcher.router.table(), self.dispatcher.node);
        let Some(placement) = table.shards.get(&shard).filter(|placement| !placement.waits) else {
            return Ok(table);
        };
        let until = deadline.min(now() + STATUS_TIMEOUT);
        let peers = placement.all().map(|placed| placed.node).filter(|node| *node != own);
        let asks =
            Vec::from_iter(peers.map(|node| self.dispatcher.router.peer_status(node, until)));
        let mut statuses = Vec::from_iter(join_all(asks).await.into_iter().flatten());
        statuses.push(status::assemble(own, Vec::new(), self.dispatcher.status.as_ref()));
        let refused = |problem| Error::from(Reason::InvalidArgument { field: "shard", problem });
        let stopped = replicas_to_give_up(placement, &table.lost, &statuses, own);
        let stopped = stopped.map_err(|problem| refused(format!("{} {problem}", shard.0)))?;
        if stopped.is_empty() {
            return Ok(table);
        }
        let after = self.control.report_lost(stopped, deadline).await?;
        let has_ended =
            |next: &ShardPlacement| next.waits || next.generation > placement.generation;
        if !after.shards.get(&shard).is_some_and(has_ended) {
            return Err(refused(format!("{} is changing its replicas: try again", shard.0)));
        }
        Ok(after)
    }
}

/// The replicas of `placement` that have stopped at a fatal entry.
///
/// # Errors
/// Why a recovery from the node `from` would lose more than necessary. The text follows the shard's number.
fn replicas_to_give_up(
    placement: &ShardPlacement,
    lost: &BTreeSet<ReplicaId>,
    statuses: &[NodeStatus],
    from: NodeId,
) -> Result<Vec<ReplicaId>, String> {
    let is_placed = |replica: ReplicaId| placement.all().any(|placed| placed.replica == replica);
    let stopped = statuses.iter().flat_map(|status| {
        let own = status.fatal_entries.iter().filter(|entry| is_placed(entry.replica));
        own.map(|entry| (status.node, entry))
    });
    let stopped = Vec::from_iter(stopped);
    let Some(index) = stopped.iter().map(|(_, entry)| entry.index).max() else {
        return Ok(Vec::new());
    };
    let replicas = BTreeSet::from_iter(stopped.iter().map(|(_, entry)| entry.replica));
    if placement.majority(&(lost | &replicas)) == Majority::Held {
        return Err(format!(
            "has a majority that has not stopped at log entry {index}. If those nodes still restart, wait for them. \
             Otherwise give the stopped node as much memory as the others, and restart it"
        ));
    }
    // A node that is down, or still replays its log, may have applied and acknowledged the entry (INV-2).
    let running = statuses.iter().flat_map(|status| &status.replicas).map(|it| it.replica);
    let known = BTreeSet::from_iter(running.chain(lost | &replicas));
    if let Some(unknown) = placement.replicas.iter().find(|it| !known.contains(&it.replica)) {
        return Err(format!(
            "may have more of its data on node {}, which is down or still starts: wait for that node, or replace it",
            unknown.node.0
        ));
    }
    // How far each node gets without skipping an entry, and how far its log reaches.
    let passed = statuses.iter().flat_map(|status| {
        let own = status.replicas.iter().filter(|it| is_placed(it.replica));
        let own = own.filter(|it| it.applied_index >= index);
        own.map(|it| ((it.applied_index + 1, it.last_index), status.node))
    });
    let reaches = stopped.iter().map(|(node, entry)| ((entry.index, entry.last_index), *node));
    match reaches.chain(passed).max_by_key(|(reach, node)| (*reach, *node == from)) {
        Some((_, best)) if best != from => {
            Err(format!("has more of its data on node {0}: recover it with --from {0}", best.0))
        }
        _ => Ok(Vec::from_iter(replicas)),
    }
}

#[cfg(test)]
mod tests {
    use raftcache_admin_model::{FatalEntry, ReplicaStatus};
    use raftcache_core::cluster::table::ReplicaPlacement;
    use raftcache_core::types::Generation;

    use super::*;

    fn stopped(node: u64, replica: u64, last_index: u64) -> NodeStatus {
        let entry =
            FatalEntry { shard: ShardId(0), replica: ReplicaId(replica), index: 50, last_index };
        NodeStatus { node: NodeId(node), fatal_entries: vec![entry], ..NodeStatus::default() }
    }

    fn running(node: u64, applied_index: u64) -> NodeStatus {
        let replica = ReplicaId(10 + node);
        let replica =
            ReplicaStatus { replica, applied_index, last_index: 60, ..Default::default() };
        NodeStatus { node: NodeId(node), replicas: vec![replica], ..NodeStatus::default() }
    }

    /// The node `n` has the replica `10 + n`.
    fn decide(statuses: &[NodeStatus], lost: &[u64], from: u64) -> Result<Vec<u64>, String> {
        let placed = |n: u64| ReplicaPlacement { replica: ReplicaId(10 + n), node: NodeId(n) };
        let placement = ShardPlacement::new(Generation(1), 1, 2, (1..=3).map(placed).collect());
        let lost = lost.iter().copied().map(ReplicaId).collect();
        let replicas = replicas_to_give_up(&placement, &lost, statuses, NodeId(from))?;
        Ok(replicas.into_iter().map(|replica| replica.0).collect())
    }

    /// INV-2.
    #[test]
    fn a_shard_with_a_majority_is_never_given_up() {
        let of_last_generation = [stopped(1, 1, 50), stopped(2, 2, 50), running(3, 9)];
        assert_eq!(decide(&of_last_generation, &[], 1), Ok(vec![]));
        let others_are_down = [stopped(1, 11, 50)];
        assert!(decide(&others_are_down, &[], 1).unwrap_err().contains("has a majority"));
        assert_eq!(decide(&others_are_down, &[12, 13], 1), Ok(vec![11]));
    }

    /// INV-2: a leader that has applied the entry has acknowledged it, and later ones.
    #[test]
    fn the_recovery_must_read_the_replica_with_most_data() {
        let with_third = |third| [stopped(1, 11, 50), stopped(2, 12, 52), third];
        for (third, best) in [(running(3, 50), 3), (running(3, 49), 2), (stopped(3, 13, 51), 2)] {
            let statuses = with_third(third);
            assert!(decide(&statuses, &[], 1).unwrap_err().ends_with(&format!("--from {best}")));
            assert!(decide(&statuses, &[], best).unwrap().starts_with(&[11, 12]));
        }
        let starting = NodeStatus { node: NodeId(3), ..NodeStatus::default() };
        let statuses = with_third(starting);
        for answered in [&statuses[..], &statuses[..2]] {
            assert!(decide(answered, &[], 2).unwrap_err().contains("node 3, which is down"));
            assert_eq!(decide(answered, &[13], 2), Ok(vec![11, 12]));
        }
        for from in [2, 3] {
            assert_eq!(decide(&with_third(stopped(3, 13, 52)), &[], from), Ok(vec![11, 12, 13]));
        }
    }
}
