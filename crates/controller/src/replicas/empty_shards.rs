//! Shards that own no slot and have no quorum: their nodes died before the shard got its first slot, or after it gave
//! away its last one.
//!
//! Such a group has no leader that could report silent replicas or end a migration, so the controller's leader does it.
//! No key is at stake: a shard that is to stay starts again on other nodes, and one that is being removed is removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::cluster::machine::{ClusterCommand, EndMigration, ReportLost, ReportSilent};
use raftcache_core::cluster::table::{Phase, ReplicaPlacement, RoutingTable};
use raftcache_core::codec::cluster_record::encode_command;
use raftcache_core::types::{Error, GroupId, NodeId, ShardId};
use raftcache_raft::controller_group::ControllerGroup;
use raftcache_raft::replica::Replica;
use tokio::time::sleep;

use crate::handle::Controller;
use crate::propose::{decode_reply, epoch_of};
use crate::timing::REPORT_TIMEOUT;

/// How often the controller's leader looks for such shards.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Nodes that the controller's leader is not connected to.
#[derive(Debug, Default)]
struct DownNodes {
    since: BTreeMap<NodeId, Instant>,
    /// The nodes that have been down for `cluster.replace_after`, or that the table lists as gone.
    timed_out: BTreeSet<NodeId>,
}

impl Controller {
    /// Runs for ever, and does nothing unless this node leads the controller.
    pub(crate) async fn repair_empty_shards(&self) {
        let mut down = DownNodes::default();
        loop {
            sleep(CHECK_EVERY).await;
            let Some(replica) = self.replica().filter(Replica::is_leader) else {
                down = DownNodes::default();
                continue;
            };
            let table = Arc::clone(&self.inner.table.borrow());
            down = self.down_now(&table, &down);
            if !self.repairs(&table, &down).is_empty()
                && let Err(error) = self.repair(&replica, &down).await
            {
                tracing::debug!(%error, "cannot repair shards without slots; will retry");
            }
        }
    }

    fn down_now(&self, table: &RoutingTable, before: &DownNodes) -> DownNodes {
        let after = self.inner.settings.cluster.replace_after;
        let mut down = DownNodes::default();
        for node in table.nodes.keys().copied().filter(|node| !self.is_connected(*node)) {
            let since = before.since.get(&node).copied().unwrap_or_else(now);
            down.since.insert(node, since);
            let is_due = since.elapsed() >= after || table.gone.contains(&node);
            if is_due && !table.maintenance.contains(&node) {
                down.timed_out.insert(node);
            }
        }
        down
    }

    /// Decides again on the locked table: a shard must not get slots between the check and the proposals.
    async fn repair(&self, replica: &ControllerGroup, down: &DownNodes) -> Result<(), Error> {
        let until = now() + REPORT_TIMEOUT;
        let (_locked, table) = self.lock_shards(replica, until).await?;
        for command in self.repairs(&table, down) {
            let reply = self.propose_here(replica, encode_command(&command), until).await?;
            epoch_of(decode_reply(reply)?)?;
            tracing::info!(?command, "a shard without slots has no quorum: it is given up");
        }
        Ok(())
    }

    /// The commands to propose, in order.
    fn repairs(&self, table: &RoutingTable, down: &DownNodes) -> Vec<ClusterCommand> {
        let stranded = stranded(table, down);
        let ends = ends_of_migrations(table, &stranded);
        if !ends.is_empty() {
            return ends.into_iter().map(ClusterCommand::EndMigration).collect();
        }
        for shard in stranded {
            // With `on_majority_loss = "wait"`: there is no data for an operator to decide about.
            if table.shards[&shard].waits {
                return vec![ClusterCommand::RestartShard(shard)];
            }
            let dead = replaceable(table, shard, down);
            if dead.is_empty() {
                continue;
            }
            // Report the silence first, so that the next generation is placed on other nodes.
            let group = GroupId::of_shard(shard);
            let silent = dead.iter().map(|dead| ReportSilent { group, replica: dead.replica });
            let lost = ClusterCommand::ReportLost(ReportLost {
                node: self.node(),
                incarnation: self.inner.settings.incarnation,
                replicas: dead.iter().map(|dead| dead.replica).collect(),
            });
            return silent.map(ClusterCommand::ReportSilent).chain([lost]).collect();
        }
        Vec::new()
    }
}

/// Shards that have no quorum, own no slot, and can get none by a migration that has begun.
fn stranded(table: &RoutingTable, down: &DownNodes) -> BTreeSet<ShardId> {
    let is_up = |placed: &&ReplicaPlacement| {
        !down.since.contains_key(&placed.node) && !table.lost.contains(&placed.replica)
    };
    let may_get_slots = |shard: ShardId| {
        table.migrations.values().any(|entry| entry.to == shard && entry.phase == Phase::Running)
    };
    let shards = table.shards.iter().filter(|(shard, placement)| {
        placement.replicas.iter().filter(is_up).count() <= placement.replicas.len() / 2
            && !table.slots.contains(shard)
            && !may_get_slots(**shard)
    });
    shards.map(|(shard, _)| *shard).collect()
}

/// Ends all migrations, if they wait for nothing but stranded shards that are being removed. The last of these records
/// removes the shards, so what they have not cleaned up is never seen.
fn ends_of_migrations(table: &RoutingTable, stranded: &BTreeSet<ShardId>) -> Vec<EndMigration> {
    let mut ends = Vec::new();
    for (migration, entry) in &table.migrations {
        for (shard, ended) in [(entry.from, entry.source_ended), (entry.to, entry.target_ended)] {
            if ended {
                continue;
            }
            if !stranded.contains(&shard) || !table.shards[&shard].leaves {
                return Vec::new();
            }
            ends.push(EndMigration { migration: *migration, shard });
        }
    }
    ends
}

/// Replicas of a stranded shard to report as lost. Empty unless that ends its generation and the next one has a quorum.
fn replaceable(table: &RoutingTable, shard: ShardId, down: &DownNodes) -> Vec<ReplicaPlacement> {
    let placed = &table.shards[&shard].replicas;
    let running = placed.iter().filter(|placed| !table.lost.contains(&placed.replica));
    let (dead, left): (Vec<ReplicaPlacement>, Vec<ReplicaPlacement>) =
        running.partition(|placed| down.timed_out.contains(&placed.node));
    let can_hold = |node: &&NodeId| {
        let holds = placed.iter().any(|placed| placed.node == **node);
        !down.since.contains_key(*node) && (holds || table.takes_replicas(**node))
    };
    let half = placed.len() / 2;
    let has_nodes = table.nodes.keys().filter(can_hold).count() > half;
    if left.len() <= half && has_nodes { dead } else { Vec::new() }
}
