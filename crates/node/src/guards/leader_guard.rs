//! Transfers the leaderships of a node that is reluctant to lead, and decides whether it is slow
//! (docs/adr/0004-reads-and-elections.md). Nothing here waits for the disk.
//!
//! A slow node would also delay every command that it forwards, so it reports to the Sentinels as not ready. Once none
//! names it, its Redis front end closes the connections of `listen.resp_sentinel`, because many libraries ask for the
//! master only when they connect.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures_util::future::join_all;
use parking_lot::Mutex;
use raftcache_admin_model::{Fault, FaultKind};
use raftcache_base::metrics::process::cpu_seconds;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::sampler::{self, Sampler};
use raftcache_base::transport::FrameKind;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::text::units::time::millis;
use raftcache_core::types::{GroupId, NodeId};
use raftcache_raft::apply::state_machine::StateMachine;
use raftcache_raft::replica::Replica;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::guards::lag::{LagHistory, LagSample, LastingLag};
use crate::host::Host;
use crate::safeguards::NodeSafeguards as _;

/// A node counts as slow for so long after the last comparison that showed it.
const SLOW_FOR: Duration = Duration::from_secs(10);
/// A write that waits so long raises the alarm, also without a faster peer.
const HUNG_AFTER: Duration = Duration::from_secs(10);
/// Peers on the same full disk notice it within a second, and report that with a heartbeat. Before, they could refuse a
/// transfer, which costs an election.
const SPACE_NOTICED_WITHIN: Duration = Duration::from_secs(1);
/// Time-out for all transfers of one round.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// A node's lag, and the verdict on it. Both locks are held for moments.
#[derive(Debug, Default)]
pub(crate) struct NodeLag {
    history: Mutex<LagHistory>,
    /// While the node is slow: the last lag that showed it, and when.
    slow: Mutex<Option<(LastingLag, Instant)>>,
}

impl NodeLag {
    /// Answers a `FrameKind::Lag`: the mean lag in milliseconds, as a little-endian `u64`.
    pub(crate) fn report(&self) -> Bytes {
        Bytes::copy_from_slice(&millis(self.history.lock().mean()).to_le_bytes())
    }

    /// Takes the lag if it far exceeds that of a majority. Returns whether the node is slow.
    fn judge(&self, excessive: Option<LastingLag>) -> bool {
        let before = *self.slow.lock();
        let recent = before.filter(|(_, at)| at.elapsed() < SLOW_FOR);
        let slow = excessive.map(|lag| (lag, now())).or(recent);
        *self.slow.lock() = slow;
        match (before, slow) {
            (None, Some((lag, _))) => tracing::warn!(
                waits_for = lag.resource,
                lag_ms = millis(lag.time),
                "this node is much slower than its peers: it hands its leaderships over"
            ),
            (Some(_), None) => tracing::info!("this node is no longer slower than its peers"),
            (None, None) | (Some(_), Some(_)) => {}
        }
        slow.is_some()
    }
}

impl Host {
    /// The alarm `node_slow`, while it is active.
    pub(crate) fn slow_alarm(&self) -> Option<Fault> {
        let waited = self.disk_wait();
        if waited >= HUNG_AFTER {
            let text = format!("its disk hangs: a write has waited for {} s", waited.as_secs());
            return Some(Fault::new(FaultKind::DiskSlow, text));
        }
        let (LastingLag { resource, kind, .. }, _) = (*self.lag.slow.lock())?;
        let text = format!(
            "it waits far longer for {resource} than its peers, and leaves leading to them"
        );
        Some(Fault::new(kind, text))
    }

    fn disk_wait(&self) -> Duration {
        self.storage.slots().map(|slot| slot.longest_wait()).max().unwrap_or_default()
    }
}

/// Runs until cancelled.
pub(crate) async fn run(host: Arc<Host>, sampler: Arc<Sampler>, cancel: CancellationToken) {
    let sampled = Notify::new();
    let both = async {
        tokio::join!(record_lag(&host, &sampler, &sampled), Box::pin(act(&host, &sampled)))
    };
    cancel.run_until_cancelled(both).await;
}

async fn record_lag(host: &Host, sampler: &Sampler, sampled: &Notify) {
    // A seed must replay.
    let used_seconds = || if host.storage.disk.simulated() { 0.0 } else { cpu_seconds() };
    loop {
        let began = now();
        let used_before = used_seconds();
        // A lag sample spans two intervals of the sampler, or one that has lasted as long.
        let mut timer = sampler.next().await;
        if timer < sampler::INTERVAL {
            timer = timer.max(sampler.next().await);
        }
        let elapsed = began.elapsed();
        let sample = LagSample {
            disk: host.disk_wait(),
            timer,
            cpus: (used_seconds() - used_before) / elapsed.as_secs_f64(),
        };
        host.lag.history.lock().record(sample);
        sampled.notify_one();
    }
}

async fn act(host: &Host, sampled: &Notify) {
    let mut had_space_at = now();
    loop {
        sampled.notified().await;
        let lag = host.lag.history.lock().lasting();
        let faster = match lag {
            Some(lag) if !is_disabled(Safeguard::SlowNodeYields) => faster_peers(host, lag).await,
            Some(_) | None => BTreeSet::new(),
        };
        let groups = host.registry.all();
        let shards = Vec::from_iter(groups.iter().map(|(_, group)| group.replica()));
        let controller = host.controller_replica();
        let leads = shards.iter().any(|replica| replica.is_leader())
            || host.sentinel.followed_master() == Some(host.node);
        let was_slow = host.lag.slow.lock().is_some();
        let lag = lag.filter(|lag| leads || was_slow || lag.is_long_for_follower());
        let is_slow = host.lag.judge(lag.filter(|_| {
            shards.iter().any(|replica| replica.majority_on(&faster).is_some())
                || controller.iter().any(|replica| replica.majority_on(&faster).is_some())
        }));
        shards.iter().for_each(|replica| replica.set_slow(is_slow));
        controller.iter().for_each(|replica| replica.set_slow(is_slow));
        host.sentinel.set_slow(is_slow);
        let lacks_space = shards.iter().any(|replica| replica.lacks_space())
            || controller.iter().any(Replica::lacks_space);
        if !lacks_space {
            had_space_at = now();
        } else if had_space_at.elapsed() < SPACE_NOTICED_WITHIN + 3 * host.settings.heartbeat {
            continue;
        }
        let of_controller = Vec::from_iter(&controller);
        tokio::join!(step_aside(&shards, &faster), step_aside(&of_controller, &faster));
    }
}

async fn step_aside<M: StateMachine>(replicas: &[&Replica<M>], faster: &BTreeSet<NodeId>) {
    let deadline = now() + TRANSFER_TIMEOUT;
    let mut transfers = Vec::new();
    for replica in replicas {
        if replica.is_reluctant() {
            transfers.push(replica.step_aside(faster, deadline));
        }
    }
    join_all(transfers).await;
}

/// The peers whose lag is far below `own`.
async fn faster_peers(host: &Host, own: LastingLag) -> BTreeSet<NodeId> {
    let Some(table) = host.current_table() else { return BTreeSet::new() };
    let until = now() + own.answer_timeout();
    let mut answers = Vec::new();
    for &peer in table.nodes.keys() {
        if peer == host.node || !host.transport.is_connected(peer) {
            continue;
        }
        let call =
            host.transport.call(peer, GroupId::CONTROLLER, FrameKind::Lag, Bytes::new(), until);
        answers.push(async move {
            let mean = Duration::from_millis(call.await.ok()?.try_get_u64_le().ok()?);
            (own.far_exceeds(mean) || is_disabled(Safeguard::SlowByComparison)).then_some(peer)
        });
    }
    join_all(answers).await.into_iter().flatten().collect()
}
