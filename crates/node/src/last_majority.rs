//! Delays the shutdown of an in-memory node while a shard would lose its majority without it. A rolling restart then
//! loses no data, even if the operator does not wait between nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::table::{ReplicaPlacement, RoutingTable};
use raftcache_core::types::ids::names;
use raftcache_core::types::{GroupId, NodeId};
use raftcache_service::{NodeStatus, SharedService, ShutdownPhase};
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time-out for a peer's status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the wait is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Shards that would lose their data if `node` stopped now, but not a little later. `others` are the nodes that
/// replied. The controller counts too: the node may return with an empty directory, as a pod without a volume does.
///
/// If all of them are stopping too, nothing can be saved. Of two nodes that wait for each other, the lower id goes
/// first.
fn waits_for(table: &RoutingTable, node: NodeId, others: &[NodeStatus]) -> BTreeSet<GroupId> {
    if others.iter().all(|other| other.stops != ShutdownPhase::No) {
        return BTreeSet::new();
    }
    let stays = |other: &&NodeStatus| match other.stops {
        ShutdownPhase::No => true,
        ShutdownPhase::Waits => other.node > node,
        ShutdownPhase::Goes => false,
    };
    let voters = |group: GroupId, placed: &[ReplicaPlacement]| {
        let running = others.iter().filter(stays).flat_map(|other| &other.replicas);
        let votes = running.filter(|replica| {
            replica.group == group && ["leader", "follower"].contains(&replica.role.as_str())
        });
        // A joining replica does not count: a joint configuration also needs a majority of the old voters.
        votes.filter(|r| placed.iter().any(|placed| placed.replica == r.replica)).count()
    };
    let waits = |group: GroupId, placed: &[ReplicaPlacement]| {
        let (all, left) = (placed.len(), voters(group, placed));
        // One or two replicas have no majority without this one in any case.
        let can_spare = all > 2 && placed.iter().any(|placed| placed.node == node);
        can_spare && left <= all / 2 && left + 1 > all / 2
    };
    let needing =
        table.groups().filter(|(id, group)| group.voter_sets().any(|set| waits(*id, &set)));
    needing.map(|(id, _)| id).collect()
}

/// Publishes this node's shutdown phase to its peers.
pub(crate) type SetPhase<'a> = &'a (dyn Fn(ShutdownPhase) + Sync);

/// Returns when no shard would lose its majority without this node, or after `longest`.
pub(crate) async fn wait(service: &SharedService, set_phase: SetPhase<'_>, longest: Duration) {
    let (began, mut log_at) = (now(), now() + LOG_INTERVAL);
    loop {
        let mut waits = poll_peers(service).await;
        if waits.is_empty() {
            // A node that starts to stop at the same moment either sees this phase, or is seen by the second poll.
            set_phase(ShutdownPhase::Goes);
            waits = poll_peers(service).await;
            if waits.is_empty() {
                return;
            }
            set_phase(ShutdownPhase::Waits);
        }
        let of = names(&waits);
        if began.elapsed() >= longest {
            tracing::warn!(of, "the node stops anyway: these shards may lose their data");
            return;
        }
        if now() >= log_at {
            tracing::warn!(
                of,
                "the node stops when these shards have a majority without it; signal again to force it, and they \
                 lose what they hold"
            );
            log_at = now() + LOG_INTERVAL;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Polls all peers; returns the shards that need this node.
async fn poll_peers(service: &SharedService) -> BTreeSet<GroupId> {
    let (table, node) = (service.table(), service.status().node);
    let ask = table.nodes.keys().filter(|other| **other != node).map(async |other| {
        // A node that is down does not reply.
        service.peer_status(*other, now() + STATUS_TIMEOUT).await.ok()
    });
    let others: Vec<NodeStatus> = join_all(ask).await.into_iter().flatten().collect();
    waits_for(&table, node, &others)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use raftcache_core::cluster::table::{Replacing, ShardPlacement};
    use raftcache_core::types::{Generation, ReplicaId, ShardId};
    use raftcache_service::ReplicaStatus;

    use super::*;

    const SHARD: GroupId = GroupId::of_shard(ShardId(0));

    /// A node that answers, with its replica of the shard in this role.
    fn answers(node: u64, role: &str, stops: ShutdownPhase) -> NodeStatus {
        let replica = ReplicaStatus {
            group: SHARD,
            replica: ReplicaId(10 + node),
            role: role.to_owned(),
            ..ReplicaStatus::default()
        };
        NodeStatus { node: NodeId(node), stops, replicas: vec![replica], ..NodeStatus::default() }
    }

    /// Whether node `stops` of those on which the shard has replicas waits.
    fn waits(placed: u64, stops: u64, others: &[NodeStatus]) -> bool {
        let placed = (1..=placed)
            .map(|node| ReplicaPlacement { replica: ReplicaId(10 + node), node: NodeId(node) });
        let placement = ShardPlacement::new(Generation(1), 0, 0, placed.collect());
        let shards = BTreeMap::from([(ShardId(0), placement)]);
        let table = RoutingTable { shards, ..RoutingTable::default() };
        !waits_for(&table, NodeId(stops), others).is_empty()
    }

    #[test]
    fn a_node_waits_for_one_that_restarted_but_not_for_what_cannot_be() {
        let here = |node| answers(node, "follower", ShutdownPhase::No);
        let joins = |node| answers(node, "learner", ShutdownPhase::No);
        assert!(!waits(3, 1, &[here(2), here(3)]), "the others are a majority");
        assert!(waits(3, 1, &[here(2), joins(3)]), "one has next to nothing yet");
        assert!(waits(3, 1, &[here(2)]), "one is down");
        assert!(!waits(3, 1, &[joins(2), joins(3)]), "there is no majority any more");
        assert!(!waits(3, 1, &[]), "nobody is left to wait for");
        assert!(!waits(2, 1, &[here(2)]) && !waits(1, 1, &[here(2)]));
        assert!(!waits(5, 1, &[here(2), here(3), here(4)]));
        assert!(waits(5, 1, &[here(2), here(3), joins(4)]));
    }

    #[test]
    fn a_node_waits_for_the_controller_and_for_the_end_of_a_replacement() {
        let at = |id, node| ReplicaPlacement { replica: ReplicaId(id), node: NodeId(node) };
        let placed = vec![at(11, 1), at(12, 2), at(3, 3)];
        let mut shard = ShardPlacement::new(Generation(1), 0, 0, placed.clone());
        shard.replacing = Some(Replacing::new(at(13, 3), ReplicaId(3)));
        let shards = BTreeMap::from([(ShardId(0), shard)]);
        let table = RoutingTable { shards, controller: placed, ..RoutingTable::default() };
        let mut others = [2, 3].map(|node| answers(node, "follower", ShutdownPhase::No));
        let voter = ReplicaStatus { group: GroupId::CONTROLLER, ..others[0].replicas[0].clone() };
        others[0].replicas.push(voter);
        assert_eq!(waits_for(&table, NodeId(1), &others), [GroupId::CONTROLLER, SHARD].into());
    }

    #[test]
    fn of_two_that_stop_at_once_one_waits_and_if_all_stop_nobody_does() {
        let (waiting, goes) = (
            |node| answers(node, "follower", ShutdownPhase::Waits),
            |node| answers(node, "follower", ShutdownPhase::Goes),
        );
        let stays = answers(3, "follower", ShutdownPhase::No);
        assert!(!waits(3, 1, &[waiting(2), stays.clone()]));
        assert!(waits(3, 2, &[waiting(1), stays.clone()]));
        assert!(waits(3, 1, &[goes(2), stays]), "it has decided already");
        assert!(!waits(3, 2, &[waiting(1), waiting(3)]) && !waits(3, 2, &[goes(1), waiting(3)]));
    }
}
