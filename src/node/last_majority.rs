//! A node whose replicas are in memory does not stop while a shard would lose its majority without it. So whoever restarts
//! one node after the other loses nothing, even if he does not wait in between.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_core::cluster::table::{RoutingTable, ShardPlacement};
use raftcache_core::types::ids::names;
use raftcache_core::types::{GroupId, NodeId};
use tokio::time::sleep;

use crate::raft::shard_group::ShardGroup;
use crate::runtime::clock::now;
use crate::service::{Admin, Execute, NodeStatus, Service, Stops};

/// Between two looks at the others.
const LOOK: Duration = Duration::from_millis(500);
/// How long another node may take to answer.
const ANSWER: Duration = Duration::from_secs(2);
/// How often the wait is told.
const TELL_EVERY: Duration = Duration::from_secs(5);

/// Shards that would lose what they hold if `node` stopped now, and would not a little later. `others` are the nodes
/// that answer.
///
/// Where all of them stop as well nothing can be kept. Of two that wait for each other the one with the lower id goes
/// first.
fn waits_for(table: &RoutingTable, node: NodeId, others: &[NodeStatus]) -> BTreeSet<GroupId> {
    if others.iter().all(|other| other.stops != Stops::No) {
        return BTreeSet::new();
    }
    let stays = |other: &&NodeStatus| match other.stops {
        Stops::No => true,
        Stops::Waits => other.node > node,
        Stops::Goes => false,
    };
    let voters = |group: GroupId, placement: &ShardPlacement| {
        let running = others.iter().filter(stays).flat_map(|other| &other.replicas);
        let votes = running.filter(|replica| {
            replica.group == group && ["leader", "follower"].contains(&replica.role.as_str())
        });
        votes.filter(|r| placement.all().any(|placed| placed.replica == r.replica)).count()
    };
    let waits = |group: GroupId, placement: &ShardPlacement| {
        let (all, left) = (placement.replicas.len(), voters(group, placement));
        // One or two replicas have no majority without this one in any case.
        let can_spare = all > 2 && placement.replicas.iter().any(|placed| placed.node == node);
        can_spare && left <= all / 2 && left + 1 > all / 2
    };
    let shards = table.shards.iter().map(|(shard, placed)| (GroupId::of_shard(*shard), placed));
    shards.filter(|(group, placed)| waits(*group, placed)).map(|(group, _)| group).collect()
}

/// How this node tells the others whether it still waits.
pub(super) type Tell<'a> = &'a (dyn Fn(Stops) + Sync);

/// Comes back when no shard would lose its majority by the end of this node, or after `longest`.
pub(super) async fn wait(service: &Service<ShardGroup>, tell: Tell<'_>, longest: Duration) {
    let (began, mut tell_at) = (now(), now() + TELL_EVERY);
    loop {
        let mut waits = look(service).await;
        if waits.is_empty() {
            // Who has begun to stop at the same moment sees it from now on, or is seen by this second look.
            tell(Stops::Goes);
            waits = look(service).await;
            if waits.is_empty() {
                return;
            }
            tell(Stops::Waits);
        }
        let of = names(&waits);
        if began.elapsed() >= longest {
            tracing::warn!(of, "the node stops all the same: what these shards hold may be lost");
            return;
        }
        if now() >= tell_at {
            tracing::warn!(
                of,
                "the node stops when these shards have a majority without it; signal again to force it, and they \
                 lose what they hold"
            );
            tell_at = now() + TELL_EVERY;
        }
        sleep(LOOK).await;
    }
}

/// Asks all other nodes.
async fn look(service: &Service<ShardGroup>) -> BTreeSet<GroupId> {
    let (table, node) = (service.table(), service.status().node);
    let ask = table.nodes.keys().filter(|other| **other != node).map(async |other| {
        // One that is down answers nothing.
        service.peer_status(*other, now() + ANSWER).await.ok()
    });
    let others: Vec<NodeStatus> = join_all(ask).await.into_iter().flatten().collect();
    waits_for(&table, node, &others)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use raftcache_core::cluster::table::ReplicaPlacement;
    use raftcache_core::types::{Generation, ReplicaId, ShardId};

    use super::*;
    use crate::service::ReplicaStatus;

    const SHARD: GroupId = GroupId::of_shard(ShardId(0));

    /// A node that answers, with its replica of the shard in this role.
    fn answers(node: u64, role: &str, stops: Stops) -> NodeStatus {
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
        let here = |node| answers(node, "follower", Stops::No);
        let joins = |node| answers(node, "learner", Stops::No);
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
    fn of_two_that_stop_at_once_one_waits_and_if_all_stop_nobody_does() {
        let (waiting, goes) = (
            |node| answers(node, "follower", Stops::Waits),
            |node| answers(node, "follower", Stops::Goes),
        );
        let stays = answers(3, "follower", Stops::No);
        assert!(!waits(3, 1, &[waiting(2), stays.clone()]));
        assert!(waits(3, 2, &[waiting(1), stays.clone()]));
        assert!(waits(3, 1, &[goes(2), stays]), "it has decided already");
        assert!(!waits(3, 2, &[waiting(1), waiting(3)]) && !waits(3, 2, &[goes(1), waiting(3)]));
    }
}
