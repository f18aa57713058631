//! The driver of a node: runs what the routing table places here, and nothing else.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raftcache_core::cluster::machine::{ClusterCommand, ClusterReply, ReportLost};
use raftcache_core::cluster::reconcile::{Action, abandoned, diff, wanted};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::testing::probe::{Probe, reached};
use raftcache_core::types::ids::names;
use raftcache_core::types::limits::LOST_REPORTED_MAX;
use raftcache_core::types::{Generation, GroupId, LogKey, NodeId, ReplicaId, RoutingEpoch};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::balance::Balancer;
use super::handle::Controller;
use super::host::{HostError, ReplicaHost};
use super::replacements::Replacements;
use super::silence::Silence;
use super::standing::Standing;
use super::timing::{BACKOFF, REPORT};
use crate::runtime::clock::{Instant, now};

/// How often leaderships are looked at.
const BALANCE_EVERY: Duration = Duration::from_secs(1);
/// Longest one hand-over may take.
const HAND_OVER: Duration = Duration::from_secs(2);

/// Runs what the routing table places on this node.
pub struct Driver {
    controller: Controller,
    host: Arc<dyn ReplicaHost>,
    node: NodeId,
    store_id: u128,
    /// Replicas whose log is lost, or cannot be read: said once, never started again in this life.
    lost: BTreeSet<LogKey>,
    /// Those of them that the cluster is not told of yet.
    unreported: BTreeSet<ReplicaId>,
    /// Groups initialized from here.
    initialized: BTreeSet<LogKey>,
    /// Since when groups that begin anew could be initialized from here.
    due: BTreeMap<LogKey, Instant>,
    /// Epoch of the table by which the disk was tidied.
    tidied: RoutingEpoch,
    balancer: Balancer,
    silence: Silence,
}

impl Driver {
    /// A driver for the node of `controller`.
    pub fn new(controller: Controller, host: Arc<dyn ReplicaHost>) -> Self {
        let settings = &controller.inner.settings;
        Driver {
            node: settings.node,
            store_id: settings.info.store_id,
            host,
            lost: BTreeSet::new(),
            unreported: BTreeSet::new(),
            initialized: BTreeSet::new(),
            due: BTreeMap::new(),
            tidied: RoutingEpoch(0),
            balancer: Balancer::default(),
            silence: Silence::default(),
            controller,
        }
    }

    /// Drives until cancelled. What runs goes on running: the node stops it in its own order.
    pub async fn run(self, cancel: CancellationToken) {
        let replacements = Replacements::new(self.controller.clone(), Arc::clone(&self.host));
        tokio::join!(self.run_placed(&cancel), cancel.run_until_cancelled(replacements.run()));
    }

    async fn run_placed(mut self, cancel: &CancellationToken) {
        let mut tables = self.controller.table();
        let mut standings = self.controller.standing();
        let mut backoff = BACKOFF;
        loop {
            let table = Arc::clone(&tables.borrow_and_update());
            let standing = standings.borrow_and_update().clone();
            // Never dropped in the middle: a replica that has just started must not be forgotten.
            let settled = self.step(&table, &standing, cancel).await;
            let pause = if settled {
                backoff.reset();
                BALANCE_EVERY
            } else {
                backoff.pause()
            };
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                changed = tables.changed() => if changed.is_err() { return },
                changed = standings.changed() => if changed.is_err() { return },
                () = sleep(pause) => {}
            }
        }
    }

    /// One pass. True if nothing is left to be tried again.
    async fn step(
        &mut self,
        table: &RoutingTable,
        standing: &Standing,
        cancel: &CancellationToken,
    ) -> bool {
        match standing {
            Standing::Forming { .. } | Standing::Joining { .. } => true,
            // A table older than the registration may name replicas of an earlier life, whose
            // logs are gone.
            Standing::Registered { epoch } if table.epoch < *epoch => true,
            Standing::Registered { .. } => {
                // Also where another store took the place of this one: then it hears that it can never come back.
                let known = table.nodes.get(&self.node).map(|info| info.store_id);
                let is_other = known.is_some_and(|store_id| store_id != self.store_id);
                if is_other || (table.silent.contains(&self.node) && self.host.may_start()) {
                    self.controller.inner.register_again.notify_one();
                }
                let reconciled = self.reconcile(table, cancel).await;
                // These change nothing that must be brought to an end.
                let rest = async {
                    let reported = self.report_lost(table).await;
                    let initialized = self.initialize(table).await;
                    self.report_silent(table).await;
                    self.balance(table).await;
                    reported && initialized
                };
                let initialized = cancel.run_until_cancelled(rest).await.unwrap_or(true);
                let tidy = !reconciled || cancel.is_cancelled() || self.tidy(table).await;
                reconciled && initialized && tidy
            }
            Standing::StoreLost { .. } | Standing::Failed { .. } | Standing::Refused { .. } => {
                self.stop_all().await
            }
        }
    }

    /// Stops what runs and keeps its logs: an operator may put right what is wrong.
    async fn stop_all(&mut self) -> bool {
        let mut settled = true;
        for key in self.host.running() {
            if let Err(error) = self.host.stop_replica(key).await {
                tracing::warn!(replica = %key, %error, "stop: tried again");
                settled = false;
            }
        }
        settled
    }

    async fn reconcile(&mut self, table: &RoutingTable, cancel: &CancellationToken) -> bool {
        if !self.host.may_start() {
            // Looked at again every `BALANCE_EVERY`; what runs is stopped elsewhere.
            return true;
        }
        let actions = diff(table, self.node, self.store_id, &self.host.running());
        self.announce(&actions);
        let mut settled = true;
        for action in actions {
            if cancel.is_cancelled() {
                return true;
            }
            let result = match action {
                Action::Start(start) if self.lost.contains(&start.key) => continue,
                Action::Start(start) => self.host.start_replica(start).await,
                // One that is placed here and lost keeps its log where it is.
                Action::Stop(key) if self.is_placed(table, key) => {
                    tracing::warn!(replica = %key, "stop: the cluster counts it as lost");
                    self.host.stop_replica(key).await
                }
                Action::Stop(key) => {
                    tracing::info!(replica = %key, "stop: it is placed here no more");
                    self.leave(table, key).await
                }
            };
            match result {
                Ok(()) => {}
                Err(HostError::LogLost(key)) => {
                    tracing::error!(replica = %key, "log lost: the replica needs a fresh id");
                    self.lost.insert(key);
                    self.unreported.insert(key.replica);
                }
                Err(HostError::Unreadable(key)) => {
                    tracing::error!(replica = %key, "log or snapshot not readable: it does not run");
                    self.lost.insert(key);
                }
                Err(HostError::Failed(error)) => {
                    tracing::warn!(%error, "replica not started or stopped: tried again");
                    settled = false;
                }
            }
        }
        settled
    }

    /// Ends a replica that is placed here no more. What it left is deleted only if its group is known to do without.
    async fn leave(&self, table: &RoutingTable, key: LogKey) -> Result<(), HostError> {
        if !table.moved.contains(&key.replica) {
            return self.host.set_aside(key).await;
        }
        self.host.delete(key).await?;
        reached(Probe::MovedDeleted);
        Ok(())
    }

    /// One line for all that start: a node has many.
    fn announce(&self, actions: &[Action]) {
        let starts = actions.iter().filter_map(|action| match action {
            Action::Start(start) if !self.lost.contains(&start.key) => Some(start.key.group),
            Action::Start(_) | Action::Stop(_) => None,
        });
        let starts: BTreeSet<GroupId> = starts.collect();
        if !starts.is_empty() {
            tracing::info!(of = names(&starts), "replicas start");
        }
    }

    fn is_placed(&self, table: &RoutingTable, key: LogKey) -> bool {
        abandoned(table, self.node, self.store_id, &BTreeSet::from([key])).is_empty()
    }

    /// Tells the cluster which replicas were found lost after the node had registered.
    async fn report_lost(&mut self, table: &RoutingTable) -> bool {
        for key in self.host.found_lost() {
            if table.group(key.group).and_then(|group| group.find(key.replica)).is_none() {
                // Another took its place.
                self.host.forget_lost(key);
            } else if self.lost.insert(key) {
                self.unreported.insert(key.replica);
            }
        }
        if self.unreported.is_empty() {
            return true;
        }
        let report = ClusterCommand::ReportLost(ReportLost {
            node: self.node,
            incarnation: self.controller.inner.settings.incarnation,
            replicas: self.unreported.iter().copied().take(LOST_REPORTED_MAX).collect(),
        });
        match self.controller.propose(&report, now() + REPORT).await {
            Ok(ClusterReply::Done { .. }) => {
                self.unreported.clear();
                true
            }
            Ok(reply) => {
                tracing::error!(?reply, "the cluster takes no note of lost replicas");
                self.unreported.clear();
                true
            }
            Err(error) => {
                tracing::warn!(%error, "lost replicas: told again");
                false
            }
        }
    }

    /// Makes the members known to their groups, when it is the turn of a replica that runs here. Those whose
    /// turn comes later mostly find it done.
    async fn initialize(&mut self, table: &RoutingTable) -> bool {
        let running = self.host.running();
        self.initialized.retain(|key| running.contains(key));
        self.due.retain(|key, _| running.contains(key));
        let mut settled = true;
        for start in wanted(table, self.node, self.store_id) {
            let Some(turn) = start.turn.filter(|_| running.contains(&start.key)) else { continue };
            if self.initialized.contains(&start.key) {
                continue;
            }
            // The leader of the generation before may not have heard that it lost its majority.
            let turn = turn + u32::from(start.generation > Generation(1));
            let since = *self.due.entry(start.key).or_insert_with(now);
            if now() - since < self.host.leads_on() * turn {
                // Looked at again every `BALANCE_EVERY`.
                continue;
            }
            let members = start.members.iter().map(|m| (m.replica, m.node)).collect();
            match self.host.initialize(start.key, members).await {
                Ok(()) => {
                    self.initialized.insert(start.key);
                }
                Err(error) => {
                    tracing::warn!(replica = %start.key, %error, "initialize: tried again");
                    settled = false;
                }
            }
        }
        settled
    }

    /// Sets aside what replicas left that the table no longer places here, once for each table: those
    /// that were moved away, or lost, while this node was down.
    async fn tidy(&mut self, table: &RoutingTable) -> bool {
        if self.tidied == table.epoch || !self.host.may_start() {
            return true;
        }
        let present = match self.host.present().await {
            Ok(present) => present,
            Err(error) => {
                tracing::warn!(%error, "the disk is tidied later");
                return false;
            }
        };
        for key in abandoned(table, self.node, self.store_id, &present) {
            if let Err(error) = self.leave(table, key).await {
                tracing::warn!(replica = %key, %error, "what it left is not put away: tried again");
                return false;
            }
            self.lost.remove(&key);
        }
        self.tidied = table.epoch;
        true
    }

    /// Tells of members that have been silent for long.
    async fn report_silent(&mut self, table: &RoutingTable) {
        let after = self.controller.inner.settings.cluster.replace_after;
        for report in self.silence.due(now(), table, &self.host.leading(), after) {
            let command = ClusterCommand::ReportSilent(report);
            match self.controller.propose(&command, now() + REPORT).await {
                Ok(ClusterReply::Done { .. }) => {
                    tracing::warn!(
                        of = %report.group,
                        replica = report.replica.0,
                        "silent for long: other nodes get what its node holds, if there are enough"
                    );
                    self.silence.told();
                }
                Ok(reply) => tracing::error!(?report, ?reply, "the cluster refuses a report"),
                Err(error) => {
                    // They are all due again at once, and nothing else waits for the controller meanwhile.
                    tracing::debug!(?report, %error, "told again");
                    break;
                }
            }
        }
    }

    async fn balance(&mut self, table: &RoutingTable) {
        let due = self.balancer.pick(now(), table, &self.host.leading());
        let Some((key, to)) = due else { return };
        match self.host.hand_over(key, to, now() + HAND_OVER).await {
            // Who leads now is told by the node.
            Ok(()) => tracing::debug!(from = %key, to = to.0, "leadership handed over"),
            // It is due again after a while, and nobody else has to do anything.
            Err(error) => {
                tracing::info!(from = %key, to = to.0, %error, "leadership not handed over")
            }
        }
    }
}

#[cfg(test)]
mod tests;
