//! Performs the replica replacements that the routing table lists, in the groups that this node leads
//! (`raftcache_core::cluster::machine::replacements`).
//!
//! Runs beside the driver, which must keep starting and stopping replicas during a slow membership change.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::cluster::machine::{
    BeginReplacement, ClusterCommand, ClusterReply, EndReplacement, Majority, ReportVoters,
};
use raftcache_core::cluster::membership::{MembershipStep, Replacement};
use raftcache_core::cluster::table::{GroupReplicas, Replacing, RoutingTable};
use raftcache_core::testing::probe::{Probe, reached};
use raftcache_core::types::{GroupId, LogKey, ReplicaId};

use crate::formation::join_state::JoinState;
use crate::handle::Controller;
use crate::host::ReplicaHost;
use crate::timing::{BACKOFF, REPORT_TIMEOUT};

/// Timeout of one membership change. The replacement is then evaluated again.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Replacements {
    controller: Controller,
    host: Arc<dyn ReplicaHost>,
}

impl Replacements {
    pub(crate) fn new(controller: Controller, host: Arc<dyn ReplicaHost>) -> Self {
        Replacements { controller, host }
    }

    /// Advances the replacements until the future is dropped.
    pub(crate) async fn run(self) {
        let mut tables = self.controller.table();
        let mut backoff = BACKOFF;
        loop {
            let table = Arc::clone(&tables.borrow_and_update());
            let join_state = self.controller.join_state().borrow().clone();
            // An older table may name logs that are gone.
            let known =
                matches!(join_state, JoinState::Registered { epoch } if table.epoch >= epoch);
            let in_progress = table.controller_replacing.is_some()
                || table.shards.values().any(|placement| placement.replacing.is_some());
            if !in_progress {
                backoff.reset();
                if tables.changed().await.is_err() {
                    return;
                }
                continue;
            }
            if known {
                self.step(&table).await;
            }
            tokio::select! {
                biased;
                changed = tables.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(backoff.pause()) => {}
            }
        }
    }

    async fn step(&self, table: &RoutingTable) {
        let controller = self.controller.replica().map(|replica| replica.key());
        let running = self.host.running().into_iter().chain(controller);
        let here = running.filter_map(|key| {
            let group = table.group(key.group)?;
            group.find(key.replica)?;
            Some(self.advance(table, key, group, group.replacing?))
        });
        join_all(here).await;
    }

    /// Advances a replacement if this node leads its group. Reports the voters in the local log if the group's majority
    /// is in doubt.
    async fn advance(
        &self,
        table: &RoutingTable,
        key: LogKey,
        group: GroupReplicas<'_>,
        replacing: &Replacing,
    ) {
        let joins = replacing.joins.replica;
        let leaves = group.placed.iter().find(|placed| placed.replica == replacing.leaves);
        let mut replacement = Replacement {
            confirmed: None,
            joins: replacing.joining().to_vec(),
            leaves: replacing.leaving().to_vec(),
            can_wait: replacing.moves
                && leaves.is_none_or(|leaves| !table.silent.contains(&leaves.node)),
            take_back: replacing.take_back || table.lost.contains(&joins),
        };
        let deadline = now() + CHANGE_TIMEOUT;
        let step = loop {
            match self.host.replace(key, replacement.clone(), deadline).await {
                // Continue at once: in joint consensus a group can lose its majority in two ways.
                Ok(MembershipStep::Append(_)) if now() < deadline => {}
                Ok(MembershipStep::Confirm { term })
                    if self.confirm(key.group, joins, deadline).await =>
                {
                    replacement.confirmed = Some(term);
                    reached(Probe::ReplacementConfirmed);
                }
                step => break step,
            }
        };
        match step {
            Ok(MembershipStep::Done { joined }) => {
                let end = EndReplacement { group: key.group, joins, joined };
                self.report(ClusterCommand::EndReplacement(end)).await;
                reached(Probe::ReplacementTold);
            }
            Ok(step) => tracing::debug!(replica = %key, ?step, "replacement goes on"),
            Err(error) => tracing::debug!(replica = %key, %error, "replacement failed; will retry"),
        }
        let Some((shard, placement)) = key.group.shard().zip(table.placement(key.group)) else {
            return;
        };
        if placement.majority(&table.lost) != Majority::Doubtful {
            return;
        }
        let found = self.host.voters_found(key).await;
        if let Some(voters) = found.filter(|found| replacing.found.get(&key.replica) != Some(found))
        {
            let report = ReportVoters { shard, joins, replica: key.replica, voters };
            self.report(ClusterCommand::ReportVoters(report)).await;
        }
    }

    /// Confirms the replacement through the controller's log: the local table may be stale.
    async fn confirm(&self, group: GroupId, joins: ReplicaId, deadline: Instant) -> bool {
        let begin = ClusterCommand::BeginReplacement(BeginReplacement { group, joins });
        match self.controller.propose(&begin, deadline).await {
            Ok(ClusterReply::Done { .. }) => true,
            Ok(reply) => {
                tracing::debug!(?begin, ?reply, "not begun");
                false
            }
            Err(error) => {
                tracing::debug!(?begin, %error, "confirmation failed; will retry");
                false
            }
        }
    }

    /// A failed report is retried in the next step.
    async fn report(&self, command: ClusterCommand) {
        match self.controller.propose(&command, now() + REPORT_TIMEOUT).await {
            Ok(ClusterReply::Done { .. }) => {}
            Ok(reply) => tracing::error!(?command, ?reply, "the cluster refuses a report"),
            Err(error) => tracing::debug!(?command, %error, "report failed; will retry"),
        }
    }
}
