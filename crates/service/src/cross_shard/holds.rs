//! The holds of one batch. They only make it likely that `Prepare` is accepted; safety rests on a hold only once its
//! leader has confirmed it (`unlogged`).

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::shard::machine::{OverlayAnswer, OverlayRequest};
use raftcache_core::types::batch_commit::{CommitId, OverdueBatches};
use raftcache_core::types::{Error, GroupId, NodeId, Reason, ShardId};
use raftcache_raft::cross_shard::{Held, HoldRequest, LocalOverlay, Message, Response};
use tokio::time::{sleep, sleep_until};

use super::coordinator::Coordinator;
use super::health::LAPSE_MAX;

/// The overdue batches of the held shards, shared with the runner's thread. parking_lot: held for a look-up.
pub(super) type OverdueByShard = Arc<Mutex<BTreeMap<ShardId, Arc<OverdueBatches>>>>;

pub(super) struct BatchHolds {
    pub(super) coordinator: Arc<Coordinator>,
    pub(super) batch: CommitId,
    pub(super) table: Arc<RoutingTable>,
    pub(super) overdue: OverdueByShard,
    lapse: Duration,
    pub(super) began: Instant,
    // parking_lot: never held across an await.
    granted: Mutex<BTreeMap<ShardId, (NodeId, Held)>>,
    /// The shards that have refused or lost their hold. Invariant: each error is `Rejected`.
    failed: Mutex<BTreeMap<ShardId, Error>>,
}

impl BatchHolds {
    pub(super) fn new(coordinator: &Arc<Coordinator>) -> Self {
        let began = now();
        let lapse = coordinator.health.lock().lapse(began);
        BatchHolds {
            coordinator: Arc::clone(coordinator),
            batch: coordinator.next_commit_id(),
            table: coordinator.leaders.shards.routing_table(),
            overdue: Arc::default(),
            lapse,
            began,
            granted: Mutex::default(),
            failed: Mutex::default(),
        }
    }

    /// The end of a wait for a shard. It varies, so that one of two rival coordinators gives up first.
    pub(super) fn timeout(&self) -> Instant {
        let spread = xxhash_rust::xxh3::xxh3_64_with_seed(
            &self.batch.seed.to_le_bytes(),
            self.batch.counter,
        );
        now() + self.lapse * (32 + (spread % 16) as u32) / 16
    }

    /// Gives later batches more time.
    pub(super) fn on_late(&self) {
        self.coordinator.health.lock().on_late(self.lapse, now());
    }

    /// Logs why the batch, or its use of a shard, has failed.
    pub(super) fn log_failure(
        &self,
        step: &str,
        shard: Option<ShardId>,
        cause: &dyn std::fmt::Debug,
    ) {
        tracing::debug!(
            batch = %self.batch, step, shard = shard.map(|shard| shard.0), ?cause,
            elapsed = ?self.began.elapsed(), lapse = ?self.lapse, "a cross-shard batch failed"
        );
    }

    /// Counts the end of the batch.
    pub(super) fn count(&self, result: &str) {
        let metrics = self.coordinator.metrics();
        metrics.batches.with_label_values(&[result]).inc();
        metrics.batch_seconds.observe(self.began.elapsed().as_secs_f64());
    }

    /// The leader's node and the state of a held shard.
    pub(super) fn get(&self, shard: ShardId) -> Result<(NodeId, Held), Error> {
        if let Some(error) = self.failed.lock().get(&shard) {
            return Err(error.clone());
        }
        self.granted.lock().get(&shard).copied().ok_or_else(|| Reason::ScriptNotRun.into())
    }

    /// The batches that these held shards still have prepared.
    pub(super) fn beside(&self, shards: &[ShardId]) -> Vec<CommitId> {
        let overdue = self.overdue.lock();
        let all = shards.iter().filter_map(|shard| overdue.get(shard)).flat_map(|of| &of.batches);
        BTreeSet::from_iter(all.map(|(batch, _)| *batch)).into_iter().collect()
    }

    /// Refuses a shard whose last hold failed, until a probe gets one. Otherwise each batch would stop its other shards
    /// while it waits for this one.
    pub(super) fn check(&self, shard: ShardId) -> Result<(), Error> {
        let failure = self.coordinator.health.lock().failure(shard, now());
        let Some((error, needs_probe)) = failure else { return Ok(()) };
        if needs_probe {
            let probe = BatchHolds::new(&self.coordinator);
            self.coordinator.spawn(Box::pin(async move {
                if probe.request(shard, 0, now() + LAPSE_MAX).await.is_ok() {
                    probe.release(|_| true);
                }
            }));
        }
        Err(error)
    }

    /// Holds shards, each with its expected growth. Returns the overlays of those that this node can read.
    pub(super) async fn hold(
        &self,
        shards: BTreeMap<ShardId, u64>,
    ) -> Vec<(ShardId, Option<LocalOverlay>)> {
        let hold = |(shard, growth): (ShardId, u64)| async move {
            let overlay = self.hold_one(shard, growth).await.unwrap_or_else(|error| {
                self.failed.lock().insert(shard, error);
                None
            });
            (shard, overlay)
        };
        join_all(shards.into_iter().map(hold)).await
    }

    async fn hold_one(&self, shard: ShardId, growth: u64) -> Result<Option<LocalOverlay>, Error> {
        self.table.check_open(shard)?;
        self.check(shard)?;
        let deadline = self.timeout();
        let held = self.request(shard, growth, deadline).await.inspect_err(|_| {
            // A peer's timer may end a little before this node's.
            if now() + self.lapse / 2 >= deadline {
                self.on_late();
            }
        })?;
        // `AnchorLosses` knows only the generations of the table.
        if self.table.shards.get(&shard).map(|placed| placed.generation) != Some(held.generation) {
            self.log_failure("generation", Some(shard), &held);
            return Err(Reason::NoLeader { group: GroupId::of_shard(shard) }.into());
        }
        self.coordinator.losses.lock().on_log_time((shard, held.generation), held.stamp_ms, now());
        let Some(replica) = self.coordinator.leaders.replica(shard) else { return Ok(None) };
        // A replica that lags more leaves the overlay to its leader.
        let overlay = replica.local_overlay(self.batch, &held, now() + self.lapse / 8).await;
        if let Err(error) = &overlay {
            tracing::debug!(batch = %self.batch, shard = shard.0, %error, "using the leader's overlay");
        }
        Ok(overlay.ok())
    }

    async fn request(&self, shard: ShardId, growth: u64, deadline: Instant) -> Result<Held, Error> {
        let (leaders, lapse_ms) = (&self.coordinator.leaders, self.lapse.as_millis() as u32);
        let request =
            HoldRequest { batch: self.batch, coordinator: leaders.node, lapse_ms, growth };
        let result = leaders.search(shard, Message::Hold(request), deadline).await;
        let (node, held, overdue) = match result {
            Ok((node, Response::Held(held))) => (node, held, None),
            Ok((node, Response::HeldBeside(held, overdue))) => (node, held, Some(overdue)),
            other => {
                self.log_failure("hold", Some(shard), &other);
                let error = not_run(other.err());
                self.coordinator.health.lock().on_refused(shard, error.clone(), now());
                return Err(error);
            }
        };
        self.granted.lock().insert(shard, (node, held));
        self.overdue.lock().extend(overdue.clone().map(|overdue| (shard, overdue)));
        self.coordinator.health.lock().on_held(shard, overdue, now());
        Ok(held)
    }

    /// Asks the overlay at a held leader. Only heavy work may take until `deadline`.
    pub(super) async fn ask(
        &self,
        shard: ShardId,
        request: OverlayRequest,
        deadline: Instant,
    ) -> Option<OverlayAnswer> {
        let (node, _) = self.get(shard).ok()?;
        let deadline =
            if request.is_heavy() { deadline.max(self.timeout()) } else { self.timeout() };
        let message = Message::Overlay(self.batch, request);
        match self.coordinator.leaders.send_to(node, shard, message, deadline).await {
            Ok(Response::Overlay(answer)) => Some(answer),
            other => {
                self.log_failure("overlay", Some(shard), &other);
                self.on_late();
                self.failed.lock().insert(shard, not_run(other.err()));
                None
            }
        }
    }

    /// Keeps the holds from lapsing, until it is dropped.
    pub(super) async fn renew(&self) -> Infallible {
        sleep(self.lapse / 4).await;
        loop {
            let (granted, deadline) = (self.granted.lock().clone(), now() + self.lapse / 4);
            notify(&self.coordinator, granted, Message::Renew(self.batch), deadline).await;
            // A late task renews at once.
            sleep_until(deadline).await;
        }
    }

    /// Ends the holds of the chosen shards, in the background.
    pub(super) fn release(&self, is_chosen: impl Fn(ShardId) -> bool) {
        let mut granted = self.granted.lock();
        let all = std::mem::take(&mut *granted).into_iter();
        let (stay, released): (BTreeMap<_, _>, _) = all.partition(|(shard, _)| !is_chosen(*shard));
        *granted = stay;
        drop(granted);
        if !released.is_empty() {
            let (coordinator, message) =
                (Arc::clone(&self.coordinator), Message::Release(self.batch));
            self.coordinator.spawn(Box::pin(async move {
                notify(&coordinator, released, message, now() + LAPSE_MAX).await;
            }));
        }
    }
}

/// Sends a message whose loss only lets a hold lapse.
async fn notify(
    coordinator: &Coordinator,
    holds: BTreeMap<ShardId, (NodeId, Held)>,
    message: Message,
    deadline: Instant,
) {
    let mut calls = Vec::new();
    for (shard, (node, _)) in holds {
        calls.push(coordinator.leaders.send_to(node, shard, message.clone(), deadline));
    }
    join_all(calls).await;
}

/// The error for the requests that needed a shard. Nothing was logged, and their senders retry.
pub(super) fn not_run(cause: Option<Error>) -> Error {
    let names_outage = |error: &Error| {
        matches!(
            error.reason,
            Reason::NoLeader { .. } | Reason::NoQuorum { .. } | Reason::StorageFailed { .. }
        )
    };
    cause.filter(names_outage).unwrap_or_else(|| Reason::ScriptNotRun.into())
}
