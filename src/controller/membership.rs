//! The controller's long-lived work on a node: form or find the cluster, and register.

use std::time::Duration;

use futures_util::future::join_all;
use raftcache_core::cluster::machine::{ClusterCommand, ClusterReply, Form, RegisterNode};
use raftcache_core::types::ReplicaId;
use tokio::time::{sleep, timeout};

use super::formation::{Missing, Verdict};
use super::handle::Controller;
use super::hello::check_hello;
use super::messages::{Hello, decode, encode};
use super::standing::Standing;
use super::timing::{BACKOFF, HELLO_TIMEOUT, POLL_INTERVAL};
use crate::runtime::backoff::Backoff;
use crate::runtime::clock::now;
use crate::transport::FrameKind;

/// Longest one proposal of this node may take before it is logged and made again.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Pauses of a node that counts as silent again and again, before it says that it is there: somebody does not hear it,
/// and replicas that move to it are taken back each time.
const AGAIN_AFTER_MIN: Duration = Duration::from_secs(60);
const AGAIN_AFTER_MAX: Duration = Duration::from_secs(3600);
/// Between questions of a node with a new data directory whether it may take the place of the old one.
const STORE_AGAIN: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

impl Controller {
    /// Does the controller's work on this node until it is cancelled, then stops the replica.
    pub async fn run(self) {
        // Boxed: every task that runs it would carry its size on its stack.
        let work = Box::pin(async {
            tokio::join!(
                self.keep_formation(),
                self.keep_formed(),
                self.keep_recovered(),
                self.keep_registered(),
                self.keep_table(),
                self.keep_addresses(),
                self.keep_telling(),
                self.tell_ignored(),
                self.keep_alarms(),
                self.keep_empty_shards(),
            )
        });
        self.inner.cancel.run_until_cancelled(work).await;
        if let Some(replica) = self.inner.replica.send_replace(None) {
            replica.shutdown().await;
        }
    }

    /// Forms or finds the cluster, runs the controller's replica if there is one here, and goes on
    /// saying hello until every seed has heard of this life's addresses.
    async fn keep_formation(&self) {
        let mut backoff = BACKOFF;
        let (founder, initialize) = loop {
            let verdict = self.inner.formation.lock().verdict();
            match verdict {
                Verdict::Found(_) | Verdict::Adopt(_) => {
                    if !self.adopt(true) {
                        sleep(backoff.pause()).await;
                    }
                }
                Verdict::Wait(missing) => self.wait_round(missing, &mut backoff).await,
                Verdict::Failed(error) => return self.fail(error.to_string()),
                Verdict::Follow => break (None, false),
                Verdict::Run { initialize } => break (Some(ReplicaId(self.node().0)), initialize),
            }
        };
        self.stand(joining("the controller".to_owned()));
        tokio::join!(self.keep_replica(founder, initialize), self.greet_seeds());
    }

    async fn wait_round(&self, missing: Missing, backoff: &mut Backoff) {
        let waiting_for = match missing {
            Missing::Seeds(seeds) => format!("seeds {}", seeds.join(", ")),
            Missing::Nodes { known, expected } => format!("nodes: {known} of {expected} known"),
            Missing::Founder(node) => format!("{node} to found the cluster"),
            Missing::Duplicate(node) => format!("one of two nodes with id {} to go", node.0),
        };
        self.inner.formation.lock().begin_round();
        self.ask_seeds().await;
        let verdict = self.inner.formation.lock().verdict();
        if matches!(verdict, Verdict::Wait(_)) {
            self.stand(Standing::Forming { waiting_for });
            // A peer's hello may bring the answer sooner.
            let _ = timeout(backoff.pause(), self.inner.called.notified()).await;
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
        if let Some(theirs) = self.foreign(&hello) {
            self.tell_foreign(&hello, theirs);
            self.inner.formation.lock().foreign(at, hello.node, theirs);
            return;
        }
        self.inner.formation.lock().answered(at, &hello);
        self.learn(&hello);
    }

    /// Tells every seed who is here now: addresses may have changed since the last life, and the others may still be
    /// waiting to be told the founders. Goes on until this node is registered: what it has to know for that, the
    /// addresses of those that hold the controller, a seed may hear of later.
    async fn greet_seeds(&self) {
        self.inner.formation.lock().begin_round();
        let mut backoff = BACKOFF;
        loop {
            self.ask_seeds().await;
            if let Some(error) = self.inner.formation.lock().astray()
                // One that found its cluster while a seed kept silent may stay.
                && !self.inner.standing.borrow().is_registered()
            {
                tracing::error!(%error, "this node can never join its cluster");
                return self.stand(Standing::Refused { problem: error.to_string() });
            }
            self.inner.greeted.send_replace(true);
            let is_registered = self.inner.standing.borrow().is_registered();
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
    async fn keep_formed(&self) {
        let mut replicas = self.inner.replica.subscribe();
        let mut tables = self.table();
        while tables.borrow_and_update().cluster_id == 0 {
            // Another one takes its place when the disk under it failed.
            let replica = match replicas.wait_for(Option::is_some).await {
                Ok(found) => found.clone().expect("waited for it"),
                Err(_) => return,
            };
            // Another one has its state from elsewhere.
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

    /// False if the settings were refused: trying again cannot help.
    async fn propose_form(&self) -> bool {
        let Some(form) = self.form() else { return true };
        match self.propose(&ClusterCommand::Form(form), now() + PROPOSE_TIMEOUT).await {
            Ok(ClusterReply::Done { epoch }) => {
                tracing::info!(epoch = epoch.0, "the cluster is formed")
            }
            Ok(reply) => {
                self.fail(format!("the cluster cannot be formed: {reply:?}"));
                return false;
            }
            Err(error) => tracing::warn!(%error, "forming the cluster is tried again"),
        }
        true
    }

    fn form(&self) -> Option<Form> {
        let formation = self.inner.formation.lock();
        let founders = formation.settled()?;
        let settings = &self.inner.settings;
        Some(Form {
            cluster_id: founders.cluster_id(),
            founders: founders.members().to_vec(),
            nodes_min: u16::try_from(settings.cluster.expected()).unwrap_or(u16::MAX),
            shards: settings.cluster.shards,
            replicas: settings.cluster.replicas,
            bytes_max: settings.cluster.shard_size_max,
            reads: settings.cluster.linearizable_reads,
            on_majority_loss: settings.cluster.on_majority_loss,
            seed: settings.seed,
        })
    }

    /// Registers this life of the node, once the cluster is known, and again whenever it counts as silent.
    async fn keep_registered(&self) {
        let mut standing = self.standing();
        let known = |standing: &Standing| matches!(standing, Standing::Joining { .. });
        if standing.wait_for(known).await.is_err() {
            return;
        }
        // Every seed was asked first: a node that was given those of another cluster is refused before
        // it takes part anywhere.
        let mut greeted = self.inner.greeted.subscribe();
        if greeted.wait_for(|greeted| *greeted).await.is_err() {
            return;
        }
        let command = ClusterCommand::RegisterNode(RegisterNode {
            node: self.node(),
            info: self.inner.settings.info.clone(),
            incarnation: self.inner.settings.incarnation,
            lost: self.inner.settings.lost.clone(),
        });
        let (mut backoff, mut store_again, mut pause) = (BACKOFF, STORE_AGAIN, Duration::ZERO);
        loop {
            match self.propose(&command, now() + PROPOSE_TIMEOUT).await {
                Ok(ClusterReply::Done { epoch }) => {
                    self.stand(Standing::Registered { epoch });
                    backoff.reset();
                    let registered = now();
                    self.inner.register_again.notified().await;
                    if registered.elapsed() > AGAIN_AFTER_MAX {
                        pause = Duration::ZERO;
                    }
                    sleep(pause).await;
                    pause = (2 * pause).clamp(AGAIN_AFTER_MIN, AGAIN_AFTER_MAX);
                    tracing::warn!(
                        "other nodes did not hear this one for long: it registers again"
                    );
                }
                Ok(ClusterReply::StoreConflict { known, why }) => {
                    self.stand(Standing::StoreLost { known, why });
                    sleep(store_again.pause()).await;
                }
                Ok(ClusterReply::StoreRetired) => {
                    return self.refuse(format!(
                        "the data directory of node {} was given up, and its replicas have been replaced: start the \
                         node with an empty one",
                        self.node().0
                    ));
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
                    // Told by `keep_telling`, now and then.
                    tracing::debug!(%error, "registration is tried again");
                    if !self.inner.standing.borrow().is_registered() {
                        self.stand(joining(self.no_controller(&error)));
                    }
                    sleep(backoff.pause()).await;
                }
            }
        }
    }
}

fn joining(waiting_for: String) -> Standing {
    Standing::Joining { waiting_for }
}
