//! Starts and stops following, and promotes a follower cluster (docs/adr/0025-change-feed.md).

use serde::{Deserialize, Serialize};

use super::{ClusterMachine, ClusterReply};
use crate::cluster::follow_config::{
    AppliedRole, FollowConfig, FollowOrder, FollowPhase, FollowSecret, StartFollow, is_source_addr,
};
use crate::cluster::table::RoutingTable;
use crate::types::limits::{SOURCE_NAME_BYTES_MAX, VERSION_EPOCH_MAX};
use crate::types::{FollowedSource, Generation, Level, RoutingEpoch, ShardId, ShardRole};

/// Version epochs that the source may have begun since the follower last heard of it. Kept small: only the first eight
/// epochs are exact in JSON, and a failover with its failback takes two promotions.
const EPOCHS_UNSEEN_MAX: u32 = 1;

/// Encoded by postcard: append only.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FollowCommand {
    /// Applies only while the role has the epoch `after`, so a late repeat undoes no later order.
    Order {
        order: FollowOrder,
        after: RoutingEpoch,
    },
    Report(RoleReport),
    /// A shard has keys, and has declined the role of this epoch. That cancels the start.
    Declined(RoutingEpoch),
}

/// The applied state of a shard's group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RoleReport {
    pub shard: ShardId,
    pub generation: Generation,
    pub role: ShardRole,
    /// The epoch of the group's highest version, which is at least that of the source.
    pub version_epoch: u32,
    pub halted_slots: u16,
}

impl ClusterMachine {
    /// Empty if the link needs none, and after a forced controller.
    pub fn follow_secret(&self) -> &FollowSecret {
        &self.credentials
    }

    pub(super) fn follow(&mut self, command: FollowCommand) -> Option<ClusterReply> {
        let needed = match command {
            FollowCommand::Order { order: FollowOrder::StartWithRedis(..), .. } => {
                Level::SOURCE_REDIS_ADDRESS
            }
            _ => Level::FOLLOWER_CLUSTERS,
        };
        if let Some(refusal) = self.refuse_unless_formed_at(needed) {
            return Some(refusal);
        }
        let table = &mut self.state.table;
        let changed = match command {
            FollowCommand::Order { after, .. } if after != table.follow.role.epoch => {
                return Some(ClusterReply::AlreadyDecided { epoch: table.epoch });
            }
            FollowCommand::Order { order: FollowOrder::Start(start), .. } => {
                table.start_following(&start, "").map(|()| self.credentials = start.secret)
            }
            FollowCommand::Order { order: FollowOrder::StartWithRedis(start, addr), .. } => {
                table.start_following(&start, &addr).map(|()| self.credentials = start.secret)
            }
            FollowCommand::Order { order: FollowOrder::Stop, .. } => table.stop_following(),
            FollowCommand::Order { order: FollowOrder::Promote, .. } => table.begin_promotion(),
            FollowCommand::Report(report) => table.record_role(report, self.state.unix_ms),
            FollowCommand::Declined(epoch) => {
                if table.follow.role.if_empty && table.follow.role.epoch == epoch {
                    let own = table.shards.values().map(|of| of.version_epoch).min().unwrap_or(0);
                    table.take_writes(own.min(table.follow.role.version_epoch));
                }
                Ok(())
            }
        };
        changed.err().map(|problem| ClusterReply::Invalid { problem })
    }

    /// Takes the next step of a start or a promotion once all shards have applied the previous one.
    pub(super) fn advance_role(&mut self) {
        let table = &mut self.state.table;
        if !table.follow.has_credentials {
            self.credentials = FollowSecret::default();
        }
        let has_next_step = table.follow.role.if_empty || table.follow.phase.is_promoting();
        if !has_next_step || table.shards_before_role().next().is_some() {
            return;
        }
        if table.follow.role.if_empty {
            table.follow.role.if_empty = false;
            table.enter(table.follow.phase);
            return;
        }
        if table.follow.phase == FollowPhase::Promoting {
            table.follow.phase = FollowPhase::None;
            return;
        }
        let seen = table.shards.values().map(|of| of.version_epoch).max().unwrap_or(0);
        let version_epoch = seen.saturating_add(EPOCHS_UNSEEN_MAX + 1).min(VERSION_EPOCH_MAX - 1);
        table.take_writes(version_epoch);
    }
}

impl RoutingTable {
    /// Shards whose groups are not known to have logged the current role.
    pub fn shards_before_role(&self) -> impl Iterator<Item = ShardId> + '_ {
        let behind = self.shards.iter().filter(|(_, of)| of.role.epoch < self.follow.role.epoch);
        behind.map(|(shard, _)| *shard)
    }

    /// Whether the controller would learn something from the report.
    pub fn needs_report(&self, report: &RoleReport) -> bool {
        let applied = AppliedRole { epoch: report.role.epoch, halted_slots: report.halted_slots };
        report.role.is_newer_than(&self.follow.role)
            || report.role.epoch > RoutingEpoch(0)
                && (self.shards.get(&report.shard))
                    .is_some_and(|of| of.role != applied || of.version_epoch < report.version_epoch)
    }

    /// The epoch that `apply` gives to the changed table.
    fn next_epoch(&self) -> RoutingEpoch {
        RoutingEpoch(self.epoch.0 + 1)
    }

    fn enter(&mut self, phase: FollowPhase) {
        self.follow.phase = phase;
        self.follow.role.epoch = self.next_epoch();
        self.follow.role.is_fed = phase == FollowPhase::Following && !self.follow.role.if_empty;
        if self.follow.role.if_empty {
            return;
        }
        for of in self.shards.values_mut() {
            of.version_epoch = of.version_epoch.max(self.follow.role.version_epoch);
        }
    }

    fn take_writes(&mut self, version_epoch: u32) {
        let role = ShardRole { since: self.next_epoch(), version_epoch, ..ShardRole::default() };
        self.follow = FollowConfig { role, ..FollowConfig::default() };
        self.enter(FollowPhase::Promoting);
    }

    fn start_following(&mut self, start: &StartFollow, redis_addr: &str) -> Result<(), String> {
        start.check()?;
        let (old, cluster_id) = (&self.follow.role, start.cluster_id);
        let resumes = old.source.as_ref().is_some_and(|source| source.cluster_id == cluster_id);
        if cluster_id == self.cluster_id {
            return Err("from: is this cluster, which cannot follow itself".to_owned());
        }
        if self.follow.phase.is_promoting() {
            return Err(PROMOTING.to_owned());
        }
        if !resumes && !start.may_replace && !start.was_empty {
            return Err(
                "from: following this source deletes all keys of this cluster; pass --replace-keys"
                    .to_owned(),
            );
        }
        if !resumes && !start.may_replace && self.libraries.library_count() > 0 {
            return Err(
                "from: following this source replaces the libraries of functions of this cluster; pass --replace-keys"
                    .to_owned(),
            );
        }
        // Slots between two shards would miss the change.
        if (!resumes || start.accept_data_loss) && !self.migrations.is_empty() {
            return Err(
                "cluster: slots are moving; try again when raftcache migrations shows none"
                    .to_owned(),
            );
        }
        // The source's keys take the place of those that were set aside.
        self.closed.clear();
        let mut name = start.addrs.join(",");
        if is_source_addr(redis_addr) && name.len() + redis_addr.len() < SOURCE_NAME_BYTES_MAX {
            name = format!("{name} {redis_addr}");
        }
        let role = ShardRole {
            since: if resumes { old.since } else { self.next_epoch() },
            source: Some(FollowedSource { cluster_id, name }),
            // Needed for as long as any shard may take the writes of clients.
            if_empty: !start.may_replace && (old.source.is_none() || old.if_empty),
            accepted: if start.accept_data_loss { self.next_epoch() } else { old.accepted },
            version_epoch: old.version_epoch.max(start.version_epoch),
            ..ShardRole::default()
        };
        let (addrs, rate, has_credentials) =
            (start.addrs.clone(), start.rate, !start.secret.0.is_empty());
        self.follow =
            FollowConfig { addrs, rate, has_credentials, role, ..FollowConfig::default() };
        self.enter(FollowPhase::Following);
        Ok(())
    }

    fn stop_following(&mut self) -> Result<(), String> {
        match self.follow.phase {
            FollowPhase::None => return Err(NO_FOLLOWER.to_owned()),
            FollowPhase::Fencing | FollowPhase::Promoting => return Err(PROMOTING.to_owned()),
            FollowPhase::Following => self.enter(FollowPhase::Stopped),
            FollowPhase::Stopped => {}
        }
        Ok(())
    }

    fn begin_promotion(&mut self) -> Result<(), String> {
        match self.follow.phase {
            FollowPhase::None if self.follow.role.epoch == RoutingEpoch(0) => {
                return Err(NO_FOLLOWER.to_owned());
            }
            FollowPhase::Following | FollowPhase::Stopped => self.enter(FollowPhase::Fencing),
            FollowPhase::None | FollowPhase::Fencing | FollowPhase::Promoting => {}
        }
        Ok(())
    }

    fn record_role(&mut self, report: RoleReport, unix_ms: u64) -> Result<(), String> {
        let RoleReport { shard, generation, role, version_epoch, halted_slots } = report;
        if !role.is_valid()
            || role.epoch.max(role.since) > self.epoch
            || version_epoch > VERSION_EPOCH_MAX
        {
            return Err("role: no controller of this cluster has assigned it".to_owned());
        }
        let Some(of) = self.shards.get_mut(&shard).filter(|of| of.generation == generation) else {
            return Ok(());
        };
        of.version_epoch = of.version_epoch.max(version_epoch);
        if role.is_newer_than(&self.follow.role) {
            self.restore_role(role);
        } else if role == self.follow.role && role.epoch > RoutingEpoch(0) {
            if halted_slots > of.role.halted_slots {
                self.alarms.source_lost(shard, generation, unix_ms);
            }
            of.role = AppliedRole { epoch: role.epoch, halted_slots };
        }
        Ok(())
    }

    /// A shard remembers an order that a forced controller has forgotten. A promotion is finished; a follower waits for
    /// an operator.
    fn restore_role(&mut self, role: ShardRole) {
        let phase =
            if role.source.is_some() { FollowPhase::Stopped } else { FollowPhase::Promoting };
        let addrs =
            role.source.iter().flat_map(|source| source.grpc_addrs().split(',')).map(str::to_owned);
        self.follow = FollowConfig { addrs: addrs.collect(), role, ..FollowConfig::default() };
        self.enter(phase);
    }
}

const NO_FOLLOWER: &str = "cluster: it follows no other cluster";
const PROMOTING: &str = "cluster: it is being promoted; see raftcache follow status";

#[cfg(test)]
mod tests;
