//! The controller's long-lived task on a node: forms or finds the cluster, registers, and runs the other loops.

use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use raftcache_base::runtime::backoff::Backoff;
use raftcache_base::runtime::clock::now;
use raftcache_base::transport::FrameKind;
use raftcache_core::cluster::defaults;
use raftcache_core::cluster::machine::{ClusterCommand, ClusterReply, Form, RegisterNode};
use raftcache_core::types::{Level, ReplicaId};
use tokio::time::{sleep, timeout};

use crate::formation::founders::Founders;
use crate::formation::hello::check_hello;
use crate::formation::join_state::JoinState;
use crate::formation::{FormationStep, WaitReason};
use crate::handle::Controller;
use crate::messages::{Hello, decode, encode};
use crate::timing::{BACKOFF, HELLO_TIMEOUT, POLL_INTERVAL};

/// Timeout of one proposal of this node. The proposal is then logged and retried.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Backoff before a node that is repeatedly reported silent registers again. Some peer cannot reach it, and the
/// replicas that move to it are rolled back each time.
const REGISTER_PAUSE_MIN: Duration = Duration::from_secs(60);
const REGISTER_PAUSE_MAX: Duration = Duration::from_secs(3600);
/// Backoff of a node with a new data directory that asks to replace its old store.
const STORE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

impl Controller {
    /// Does the controller's work on this node until it is cancelled, then stops the replica.
    pub fn run(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            // Boxed: every task that runs it would carry its size on its stack.
            let work = Box::pin(async {
                tokio::join!(
                    self.run_formation(),
                    self.ensure_formed(),
                    self.run_recovery(),
                    self.run_registration(),
                    self.report_memory(),
                    self.follow_table(),
                    self.update_addresses(),
                    self.log_waits(),
                    self.log_ignored_settings(),
                    self.log_alarms(),
                    self.repair_empty_shards(),
                    self.raise_to_floor(),
                    self.watch_builds(),
                    self.confirm_users(),
                    self.import_users(),
                    self.warn_of_differing_settings(),
                    self.turn_on_configured_features(),
                )
            });
            self.inner.cancel.run_until_cancelled(work).await;
            if let Some(replica) = self.inner.replica.send_replace(None) {
                replica.shutdown().await;
            }
        })
    }

    /// Forms or finds the cluster, runs the controller's replica if there is one here, and sends hellos until every
    /// seed has this incarnation's addresses.
    async fn run_formation(&self) {
        let mut backoff = BACKOFF;
        let (founder, initialize) = loop {
            let next_step = self.inner.formation.lock().next_step();
            match next_step {
                FormationStep::Found(_) | FormationStep::Adopt(_) => {
                    if !self.adopt(true) {
                        sleep(backoff.pause()).await;
                    }
                }
                FormationStep::Wait(missing) => self.wait_round(missing, &mut backoff).await,
                FormationStep::Failed(error) => return self.fail(error.to_string()),
                FormationStep::Follow => break (None, false),
                FormationStep::Run { initialize } => {
                    break (Some(ReplicaId(self.node().0)), initialize);
                }
            }
        };
        self.set_join_state(joining("the controller".to_owned()));
        tokio::join!(self.run_replicas(founder, initialize), self.greet_seeds());
    }

    async fn wait_round(&self, missing: WaitReason, backoff: &mut Backoff) {
        let waiting_for = match missing {
            WaitReason::Seeds(seeds) => format!("seeds {}", seeds.join(", ")),
            WaitReason::Nodes { known, expected } => format!("nodes: {known} of {expected} known"),
            WaitReason::Founder(node) => format!("{node} to found the cluster"),
            WaitReason::Duplicate(node) => format!("one of two nodes with id {} to go", node.0),
        };
        self.inner.formation.lock().begin_round();
        self.ask_seeds().await;
        let next_step = self.inner.formation.lock().next_step();
        if matches!(next_step, FormationStep::Wait(_)) {
            self.set_join_state(JoinState::Forming { waiting_for });
            // A peer's hello may bring the answer sooner.
            let _ = timeout(backoff.pause(), self.inner.hello_received.notified()).await;
        }
    }

    /// Asks every seed that has not answered in this round, all at once.
    async fn ask_seeds(&self) {
        let seeds = self.inner.formation.lock().unanswered();
        join_all(seeds.iter().map(|(at, seed)| self.ask(*at, seed))).await;
    }

    async fn ask(&self, at: usize, seed: &str) {
        let hello = encode(&self.hello());
        let until = now() + HELLO_TIMEOUT;
        let answer = self.inner.transport.call_address(seed, FrameKind::Hello, hello, until).await;
        let hello: Hello = match answer.map_err(|error| error.to_string()).and_then(|bytes| {
            let hello = decode(&bytes, "hello").map_err(|refusal| refusal.to_string())?;
            check_hello(&hello).map_err(|refusal| refusal.to_string())?;
            Ok(hello)
        }) {
            Ok(hello) => hello,
            Err(error) => return tracing::debug!(seed, error, "no hello"),
        };
        if let Some(theirs) = self.foreign_cluster(&hello) {
            self.warn_foreign(&hello, theirs);
            self.inner.formation.lock().on_foreign_seed(at, hello.node, theirs);
            return;
        }
        self.inner.formation.lock().on_seed_answer(at, &hello);
        self.learn(&hello);
    }

    /// Sends a hello to every seed: addresses may have changed since the last start, and seeds may still wait for the
    /// founders. Repeats until this node is registered: registering needs the addresses of the controller's nodes,
    /// which a seed may learn only later.
    async fn greet_seeds(&self) {
        self.inner.formation.lock().begin_round();
        let mut backoff = BACKOFF;
        loop {
            self.ask_seeds().await;
            if let Some(error) = self.inner.formation.lock().cluster_mismatch()
                // A node that registered while a seed was silent may stay.
                && !self.inner.join_state.borrow().is_registered()
            {
                tracing::error!(%error, "this node can never join its cluster");
                return self.set_join_state(JoinState::Refused { problem: error.to_string() });
            }
            self.inner.greeted.send_replace(true);
            let is_registered = self.inner.join_state.borrow().is_registered();
            if is_registered && self.inner.formation.lock().unanswered().is_empty() {
                return;
            }
            sleep(backoff.pause()).await;
            if !is_registered {
                self.inner.formation.lock().begin_round();
            }
        }
    }

    /// While this node leads a controller that has no settings yet, proposes them.
    async fn ensure_formed(&self) {
        let mut replicas = self.inner.replica.subscribe();
        let mut tables = self.table();
        while tables.borrow_and_update().cluster_id == 0 {
            // The replica is reopened after a disk failure.
            let replica = match replicas.wait_for(Option::is_some).await {
                Ok(found) => found.clone().expect("waited for it"),
                Err(_) => return,
            };
            // Any other replica gets its state from a leader or from a recovery.
            let is_founders = replica.key().replica == ReplicaId(self.node().0);
            if is_founders && replica.is_leader() && !self.propose_form().await {
                return;
            }
            let leader = replica.leader();
            tokio::select! {
                biased;
                _ = tables.changed() => {}
                _ = replica.leader_changed(leader) => {}
                _ = replicas.changed() => {}
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Returns false if the settings were refused: a retry cannot help.
    async fn propose_form(&self) -> bool {
        let settled = self.inner.formation.lock().settled().cloned();
        let Some(founders) = settled else { return true };
        let form = match self.raise_founders(founders.members()).await {
            Ok(level) => self.form(&founders, level),
            // Another leader has formed it meanwhile.
            Err(_) if self.inner.table.borrow().cluster_id != 0 => return true,
            Err(error) => {
                tracing::warn!(%error, "cannot form the cluster; will retry");
                return true;
            }
        };
        if !form.eviction.may_form_at(form.level) {
            let needed = form.eviction.policy.level();
            let error =
                format!("cluster.eviction needs {needed}, but a founder has an older build");
            tracing::warn!(error, "cannot form the cluster; will retry");
            sleep(PROPOSE_TIMEOUT).await;
            return true;
        }
        match self.propose(&ClusterCommand::Form(form), now() + PROPOSE_TIMEOUT).await {
            Ok(ClusterReply::Done { epoch }) => {
                tracing::info!(epoch = epoch.0, "the cluster is formed")
            }
            Ok(reply) => {
                self.fail(format!("the cluster cannot be formed: {reply:?}"));
                return false;
            }
            Err(error) => tracing::warn!(%error, "cannot form the cluster; will retry"),
        }
        true
    }

    fn form(&self, founders: &Founders, level: Level) -> Form {
        let settings = &self.inner.settings;
        let named = settings.cluster.choices();
        let on_majority_loss = defaults::on_majority_loss(level, settings.is_durable);
        Form {
            cluster_id: founders.cluster_id(),
            founders: founders.members().to_vec(),
            nodes_min: u16::try_from(settings.cluster.expected()).unwrap_or(u16::MAX),
            shards: settings.cluster.first_shards(),
            replicas: settings.cluster.replicas,
            bytes_max: settings.cluster.shard_bytes(),
            reads: settings.cluster.linearizable_reads,
            on_majority_loss: named.on_majority_loss.unwrap_or(on_majority_loss),
            pop_delivery: named.pop_delivery.unwrap_or(defaults::pop_delivery(level)),
            seed: settings.seed,
            eviction: settings.cluster.eviction_config(settings.shard_memory, level),
            level,
        }
    }

    /// Raises the data directory to the cluster's level, or pauses if the disk fails. Returns false if this build is too
    /// old to join.
    async fn reach_level(&self, needed: Level, backoff: &mut Backoff) -> bool {
        let level_max = self.inner.settings.level_max;
        if needed > level_max {
            self.refuse(format!(
                "the cluster is at {needed}, and this build has only {level_max}: upgrade the node"
            ));
            return false;
        }
        if let Err(problem) = self.raise_directory(needed).await {
            self.set_join_state(joining(format!("the disk: {problem}")));
            sleep(backoff.pause()).await;
        }
        true
    }

    /// States no level above the cluster's, which is at least `demanded`. After an interrupted upgrade the directory
    /// has a higher one, and an older build could not read that in the controller's log.
    fn registration(&self, demanded: Level) -> ClusterCommand {
        let cluster_level = self.inner.table.borrow().level.max(demanded);
        let settings = &self.inner.settings;
        ClusterCommand::RegisterNode(RegisterNode {
            node: self.node(),
            info: settings.info.clone(),
            incarnation: settings.incarnation,
            lost: settings.lost.clone(),
            level: settings.directory.level().min(cluster_level),
        })
    }

    /// Registers this incarnation once the cluster is known, and again whenever the node is reported silent.
    async fn run_registration(&self) {
        let mut join_state = self.join_state();
        let known = |join_state: &JoinState| matches!(join_state, JoinState::Joining { .. });
        if join_state.wait_for(known).await.is_err() {
            return;
        }
        // Wait until every seed was asked: a node with the seeds of another cluster is refused before it takes part
        // anywhere.
        let mut greeted = self.inner.greeted.subscribe();
        if greeted.wait_for(|greeted| *greeted).await.is_err() {
            return;
        }
        let (mut backoff, mut store_backoff, mut pause) = (BACKOFF, STORE_BACKOFF, Duration::ZERO);
        let mut demanded = Level::ONE;
        loop {
            match self.propose(&self.registration(demanded), now() + PROPOSE_TIMEOUT).await {
                Ok(ClusterReply::Done { epoch }) => {
                    self.set_join_state(JoinState::Registered { epoch });
                    backoff.reset();
                    let registered = now();
                    self.inner.register_again.notified().await;
                    if registered.elapsed() > REGISTER_PAUSE_MAX {
                        pause = Duration::ZERO;
                    }
                    sleep(pause).await;
                    pause = (2 * pause).clamp(REGISTER_PAUSE_MIN, REGISTER_PAUSE_MAX);
                    tracing::warn!("other nodes reported this node as silent; registering again");
                }
                Ok(ClusterReply::StoreConflict { known, why }) => {
                    self.set_join_state(JoinState::StoreLost { known, why });
                    sleep(store_backoff.pause()).await;
                }
                Ok(ClusterReply::StoreRetired) => {
                    return self.refuse(format!(
                        "the data directory of node {} was given up, and its replicas have been replaced: start the \
                         node with an empty one",
                        self.node().0
                    ));
                }
                Ok(ClusterReply::LevelTooLow { needed }) => {
                    demanded = needed;
                    if !self.reach_level(needed, &mut backoff).await {
                        return;
                    }
                }
                Ok(ClusterReply::NotFormed) => {
                    let mut tables = self.table();
                    let formed = tables.wait_for(|table| table.cluster_id != 0);
                    let _ = timeout(backoff.pause(), formed).await;
                }
                Ok(ClusterReply::Superseded { incarnation }) => {
                    return self.refuse(self.superseded(incarnation));
                }
                Ok(ClusterReply::Invalid { problem }) => {
                    return self
                        .fail(format!("the cluster does not register this node: {problem}"));
                }
                Ok(reply) => return self.fail(format!("registration refused: {reply:?}")),
                Err(error) => {
                    // `log_waits` logs the wait periodically.
                    tracing::debug!(%error, "cannot register; will retry");
                    if !self.inner.join_state.borrow().is_registered() {
                        self.set_join_state(joining(self.no_controller(&error)));
                    }
                    sleep(backoff.pause()).await;
                }
            }
        }
    }
}

fn joining(waiting_for: String) -> JoinState {
    JoinState::Joining { waiting_for }
}
