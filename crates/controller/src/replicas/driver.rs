//! The driver of a node: runs exactly the replicas that the routing table places here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::task;
use raftcache_core::cluster::machine::{ClusterCommand, ClusterReply, ReportLost};
use raftcache_core::cluster::reconcile::{Action, StartReplica, abandoned, diff, wanted};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::testing::probe::{Probe, reached};
use raftcache_core::types::ids::names;
use raftcache_core::types::limits::LOST_REPORTED_MAX;
use raftcache_core::types::{Generation, GroupId, LogKey, NodeId, Reason, ReplicaId, RoutingEpoch};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::formation::join_state::JoinState;
use crate::handle::Controller;
use crate::host::{HostError, ReplicaHost};
use crate::leaders::balance::Balancer;
use crate::replicas::replacements::Replacements;
use crate::replicas::silence::SilenceDetector;
use crate::replicas::stalled_shrinks::StalledShrinks;
use crate::timing::{BACKOFF, REPORT_TIMEOUT};

/// Interval of the driver's pass when there is nothing to retry.
const BALANCE_EVERY: Duration = Duration::from_secs(1);
/// Timeout of one leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs the replicas that the routing table places on this node.
pub struct Driver {
    controller: Controller,
    host: Arc<dyn ReplicaHost>,
    node: NodeId,
    store_id: u128,
    /// Replicas whose log is lost or unreadable: logged once, and not started again in this incarnation.
    lost: BTreeSet<LogKey>,
    /// Lost replicas that are not reported to the controller yet.
    unreported: BTreeSet<ReplicaId>,
    /// Groups initialized from here.
    initialized: BTreeSet<LogKey>,
    /// Since when each new group could have been initialized from here.
    due: BTreeMap<LogKey, Instant>,
    /// Epoch of the table for which the disk was last cleaned up.
    cleaned_epoch: RoutingEpoch,
    balancer: Balancer,
    silence: SilenceDetector,
    stalled_shrinks: StalledShrinks,
}

impl Driver {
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
            cleaned_epoch: RoutingEpoch(0),
            balancer: Balancer::default(),
            silence: SilenceDetector::default(),
            stalled_shrinks: StalledShrinks::default(),
            controller,
        }
    }

    /// Runs until cancelled. Replicas keep running afterwards: the node stops them in its own order.
    pub fn run(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let replacements = Replacements::new(self.controller.clone(), Arc::clone(&self.host));
            tokio::join!(self.run_placed(&cancel), cancel.run_until_cancelled(replacements.run()));
        })
    }

    async fn run_placed(mut self, cancel: &CancellationToken) {
        let mut tables = self.controller.table();
        let mut join_states = self.controller.join_state();
        let mut backoff = BACKOFF;
        loop {
            let table = Arc::clone(&tables.borrow_and_update());
            let join_state = join_states.borrow_and_update().clone();
            // Never dropped in the middle: a replica that has just started must not be forgotten.
            let settled = self.step(&table, &join_state, cancel).await;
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
                changed = join_states.changed() => if changed.is_err() { return },
                () = sleep(pause) => {}
            }
        }
    }

    /// One pass. Returns true if there is nothing to retry.
    async fn step(
        &mut self,
        table: &RoutingTable,
        join_state: &JoinState,
        cancel: &CancellationToken,
    ) -> bool {
        match join_state {
            JoinState::Forming { .. } | JoinState::Joining { .. } => true,
            // A table older than the registration may name replicas of an earlier incarnation, whose logs are gone.
            JoinState::Registered { epoch } if table.epoch < *epoch => true,
            JoinState::Registered { .. } => {
                // Also register again if another store replaced this one: the reply says that this store is retired.
                let known = table.nodes.get(&self.node).map(|info| info.store_id);
                let is_other = known.is_some_and(|store_id| store_id != self.store_id);
                if is_other || (table.silent.contains(&self.node) && self.host.may_start()) {
                    self.controller.inner.register_again.notify_one();
                }
                let reconciled = self.reconcile(table, cancel).await;
                // These steps are safe to cancel.
                let rest = async {
                    let reported = self.report_lost(table).await;
                    let initialized = self.initialize(table).await;
                    self.report_silent(table).await;
                    self.report_stalled_shrink(table).await;
                    self.balance(table).await;
                    reported && initialized
                };
                let initialized = cancel.run_until_cancelled(rest).await.unwrap_or(true);
                let cleaned = !reconciled || cancel.is_cancelled() || self.clean_up(table).await;
                reconciled && initialized && cleaned
            }
            JoinState::StoreLost { .. } | JoinState::Failed { .. } | JoinState::Refused { .. } => {
                // The logs stay: an operator may still fix the problem.
                for key in self.host.running() {
                    self.host.stop_replica(key).await;
                }
                true
            }
        }
    }

    async fn reconcile(&mut self, table: &RoutingTable, cancel: &CancellationToken) -> bool {
        if !self.host.may_start() {
            // Checked again every `BALANCE_EVERY`. Running replicas are stopped elsewhere.
            return true;
        }
        let mut actions = diff(table, self.node, self.store_id, &self.host.running());
        actions.retain(|it| !matches!(it, Action::Start(start) if self.host.is_held(start.key)));
        self.log_starts(&actions);
        let (mut settled, parallel) = (true, self.host.parallel_starts());
        let mut starts = FuturesUnordered::new();
        for action in actions {
            if starts.len() >= parallel
                && let Some(started) = starts.next().await
            {
                settled &= self.record(started);
            }
            if cancel.is_cancelled() {
                break;
            }
            let result = match action {
                Action::Start(start) if self.lost.contains(&start.key) => continue,
                Action::Start(start) if parallel == 1 => self.host.start_replica(start).await,
                // All stops have ended, because they come first.
                Action::Start(start) => {
                    starts.push(self.spawn_start(start));
                    continue;
                }
                // A lost replica that is still placed here keeps its log in place.
                Action::Stop(key) if self.is_placed(table, key) => {
                    tracing::warn!(replica = %key, "stopping a replica that the cluster counts as lost");
                    self.host.stop_replica(key).await;
                    continue;
                }
                Action::Stop(key) => {
                    tracing::info!(replica = %key, "stopping a replica that is no longer placed here");
                    self.remove_replica(table, key).await
                }
            };
            settled &= self.record(result);
        }
        while let Some(started) = starts.next().await {
            settled &= self.record(started);
        }
        settled
    }

    /// Starts a replica in a task of its own, because its log is replayed on the task's thread.
    fn spawn_start(&self, start: StartReplica) -> BoxFuture<'static, Result<(), HostError>> {
        let host = Arc::clone(&self.host);
        let started = task::spawn("replica start", async move { host.start_replica(start).await });
        let started = AbortOnDropHandle::new(started);
        Box::pin(async move {
            started.await.ok().flatten().unwrap_or_else(|| {
                let detail = "the start of a replica did not finish".to_owned();
                Err(HostError::Failed(Reason::Internal { detail }.into()))
            })
        })
    }

    /// Records the result of a start or a stop. False if it has to be retried.
    fn record(&mut self, result: Result<(), HostError>) -> bool {
        match result {
            Ok(()) => {}
            Err(HostError::LogLost(key)) => {
                tracing::error!(replica = %key, "log lost: the replica needs a fresh id");
                self.lost.insert(key);
                self.unreported.insert(key.replica);
            }
            Err(HostError::Unreadable(key)) => {
                tracing::error!(replica = %key, "cannot read the log or snapshot; not started");
                self.lost.insert(key);
            }
            Err(HostError::Failed(error)) => {
                tracing::warn!(%error, "cannot start or stop a replica; will retry");
                return false;
            }
        }
        true
    }

    /// Removes a replica that is no longer placed here. Its data is deleted only if the table lists it as moved, and is
    /// set aside otherwise.
    async fn remove_replica(&self, table: &RoutingTable, key: LogKey) -> Result<(), HostError> {
        if !table.moved.contains(&key.replica) {
            return self.host.set_aside(key).await;
        }
        self.host.delete(key).await?;
        reached(Probe::MovedDeleted);
        Ok(())
    }

    /// Logs one line for all starting replicas: a node has many.
    fn log_starts(&self, actions: &[Action]) {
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

    /// Reports the replicas that were found lost after the node had registered.
    async fn report_lost(&mut self, table: &RoutingTable) -> bool {
        for key in self.host.found_lost() {
            if table.group(key.group).and_then(|group| group.find(key.replica)).is_none() {
                // The replica has been replaced.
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
        match self.controller.propose(&report, now() + REPORT_TIMEOUT).await {
            Ok(ClusterReply::Done { .. }) => {
                self.unreported.clear();
                true
            }
            Ok(reply) => {
                tracing::error!(?reply, "the controller refused the report of lost replicas");
                self.unreported.clear();
                true
            }
            Err(error) => {
                tracing::warn!(%error, "cannot report lost replicas; will retry");
                false
            }
        }
    }

    /// Initializes a group's membership when it is the local replica's turn. Replicas with a later turn usually find
    /// the group initialized.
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
            // The leader of the previous generation may not know yet that it lost its majority.
            let turn = turn + u32::from(start.generation > Generation(1));
            let since = *self.due.entry(start.key).or_insert_with(now);
            if now() - since < self.host.stale_leader_max() * turn {
                // Checked again every `BALANCE_EVERY`.
                continue;
            }
            let members = start.members.iter().map(|m| (m.replica, m.node)).collect();
            match self.host.initialize(start.key, members).await {
                Ok(()) => {
                    self.initialized.insert(start.key);
                }
                Err(error) => {
                    tracing::warn!(replica = %start.key, %error, "cannot initialize; will retry");
                    settled = false;
                }
            }
        }
        settled
    }

    /// Once for each table, cleans up the data of replicas that are no longer placed here: those that were moved or
    /// lost while this node was down.
    async fn clean_up(&mut self, table: &RoutingTable) -> bool {
        if self.cleaned_epoch == table.epoch || !self.host.may_start() {
            return true;
        }
        let present = match self.host.present().await {
            Ok(present) => present,
            Err(error) => {
                tracing::warn!(%error, "cannot list the replicas on disk; will retry");
                return false;
            }
        };
        for key in abandoned(table, self.node, self.store_id, &present) {
            if let Err(error) = self.remove_replica(table, key).await {
                tracing::warn!(replica = %key, %error, "cannot clean up its data; will retry");
                return false;
            }
            self.lost.remove(&key);
        }
        self.cleaned_epoch = table.epoch;
        true
    }

    /// Reports members that have been silent for `cluster.replace_after`.
    async fn report_silent(&mut self, table: &RoutingTable) {
        let after = self.controller.inner.settings.cluster.replace_after;
        for report in self.silence.due(now(), table, &self.host.leading(), after) {
            let command = ClusterCommand::ReportSilent(report);
            match self.controller.propose(&command, now() + REPORT_TIMEOUT).await {
                Ok(ClusterReply::Done { .. }) => {
                    tracing::warn!(
                        of = %report.group,
                        replica = report.replica.0,
                        "replica is silent: its node's replicas move to other nodes, if there are enough"
                    );
                    self.silence.reset();
                }
                Ok(reply) => tracing::error!(?report, ?reply, "the cluster refuses a report"),
                Err(error) => {
                    // All reports are due again in the next pass. Stop here, so that other work does not wait for the
                    // controller.
                    tracing::debug!(?report, %error, "report failed; will retry");
                    break;
                }
            }
        }
    }

    async fn report_stalled_shrink(&mut self, table: &RoutingTable) {
        let due = self.stalled_shrinks.due(now(), table, &self.host.leading());
        let Some(report) = due else { return };
        let command = ClusterCommand::ReportSilent(report);
        match self.controller.propose(&command, now() + REPORT_TIMEOUT).await {
            Ok(ClusterReply::Done { .. }) => {
                tracing::warn!(of = %report.group, "the replica that was to stay is silent: the shrink keeps another one");
            }
            Ok(reply) => tracing::error!(?report, ?reply, "the cluster refuses a report"),
            Err(error) => tracing::debug!(?report, %error, "report failed; will retry"),
        }
    }

    async fn balance(&mut self, table: &RoutingTable) {
        if self.controller.inner.settings.cluster.spread_by_load {
            self.balancer.observe_clients(now(), table, &self.host.hot_view(), self.host.master());
        }
        // Clients wait for the transfers to their node, so these follow each other until the next pass is due.
        let next_pass = now() + BALANCE_EVERY;
        let mut leading = self.host.leading();
        for _ in 0..leading.len().max(1) {
            let Some((key, to)) = self.balancer.pick(now(), table, &leading) else { return };
            if let Err(error) = self.host.hand_over(key, to, now() + TRANSFER_TIMEOUT).await {
                // The balancer retries later. No operator has to act.
                tracing::info!(from = %key, to = to.0, %error, "leadership not handed over");
                return;
            }
            // The node logs the new leader.
            tracing::debug!(from = %key, to = to.0, "leadership handed over");
            if !self.balancer.may_continue() || now() >= next_pass {
                return;
            }
            leading = self.host.leading();
        }
    }
}

#[cfg(test)]
mod tests;
