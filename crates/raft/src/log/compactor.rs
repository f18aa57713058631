//! Keeps the log bounded: builds a snapshot when the log is too large, then purges the entries that it covers.
//!
//! openraft counts entries; ours carry anything from one small operation to a quarter of a
//! megabyte, so bytes decide.
//!
//! A log in memory alone needs no snapshot file. So it is also trimmed to a small reserve once every member has applied it.
//! Before it would spill, it is trimmed past the members that are down.
//!
//! That reserve is the last second and 1/64 of `raft.snapshot_log_size`, so that no member needs a snapshot after a
//! failover. A member counts as down after 5 s of silence.
//!
//! The budget and its bounds have these exceptions:
//! - If the data shrinks, the bounds of leader and follower fall only once the log is compacted.
//! - A follower exceeds its bound while none of its log is committed.
//! - With a tier, the replicas' budgets share an eighth of `tier.size_max`. That takes a budget below
//!   `raft.snapshot_log_size` only if this setting also exceeds the replica's share of memory.
//! - Small durable entries lower the budget, because the engine indexes them in memory.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _, stream};
use openraft::Raft;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::Fatal;
use raftcache_storage::snapshot::files::build_allowance;

use crate::apply::applied_machine::SharedMachine;
use crate::apply::state_machine::StateMachine;
use crate::apply::state_store::StateStore;
use crate::log::backup_retention::BackupRetention;
use crate::log::purger::Purger;
use crate::log::store::LogStore;
use crate::network::NetworkContext;
use crate::replication::applied_by_all;
use crate::snapshot::build::BuildStatus;
use crate::snapshot::trigger::trigger_until_covered;
use crate::types::TypeConfig;

/// A snapshot that takes longer is not waited for; the next growth of the log looks again.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

/// Pause after a snapshot that could not be written: the disk must change first.
const FAILED_BUILD_PAUSE: Duration = Duration::from_secs(2);

/// Bytes of log that `compact_all` leaves for followers that are a little behind.
const KEPT_ON_FULL_DISK: u64 = 64 * 1024;
/// See `kept`.
const PURGE_STEP_BYTES: u64 = 256 * 1024;
/// A trim frees so many entries at a time, and then lets the group work. After an outage it frees a whole budget.
const TRIM_STEP_ENTRIES: usize = 2_048;
const TRIM_STEP_PAUSE: Duration = Duration::from_millis(1);
/// Longest time between two checks of the log's size.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Budgets at which a leader proposes no more: a snapshot takes its time, and entries come faster than it is written.
/// Writes wait in their queue, whose callers have deadlines (INV-8).
pub const LEADER_BUDGETS: u64 = 2;
/// Budgets at which a follower takes no more entries: its own snapshots may be slower than its leader's. More than a
/// leader's bound, so that equal replicas meet the leader's first.
pub const FOLLOWER_BUDGETS: u64 = 3;

/// Bytes of log that start a snapshot.
fn budget(log: &LogStore, configured: u64, wanted: u64) -> u64 {
    log.base_budget(configured).max(log.granted_budget(wanted))
}

/// Bytes of log up to which a leader retains entries for followers that catch up from a snapshot. Less than the
/// leader's bound, so that writes never wait for a follower.
fn kept_max(budget: u64) -> u64 {
    LEADER_BUDGETS * budget / 8 * 7
}

/// The threshold and `kept_max` of a log. If it fills its memory while the tier takes no writes, only a purge makes room.
fn thresholds(log: &LogStore, budget: u64) -> (u64, u64) {
    match log.budget_without_tier().filter(|_| log.exceeds_memory(LEADER_BUDGETS)) {
        Some(in_memory) => (budget.min(in_memory), 0),
        None => (budget, kept_max(budget)),
    }
}

/// Bytes of log that stay when it is purged, for followers that are a little behind. A log in memory alone is purged in
/// small steps: the next entries then take the memory that was freed, before it has gone back to the system.
fn kept(threshold: u64, is_durable: bool) -> u64 {
    let step = if is_durable { u64::MAX } else { PURGE_STEP_BYTES };
    threshold - step.min(threshold / 2)
}

/// Bytes of log that a trim leaves. A trim costs a call to every member, so it waits for twice as many.
fn reserve(snapshot_log_bytes: u64) -> u64 {
    snapshot_log_bytes / 64
}

/// At every poll interval, the index up to which the log can be trimmed, if there is one.
fn trim_points<M: StateMachine>(
    raft: &Raft<TypeConfig, StateStore<M>>,
    context: &NetworkContext,
    backups: &BackupRetention,
    reserve: u64,
) -> impl Stream<Item = Option<u64>> {
    let log = &context.log;
    stream::repeat(()).then(move |()| async move {
        // The entries of this interval stay. Heavy writes then reach the budget, and reuse their memory: see `kept`.
        let last = log.last_index();
        tokio::time::sleep(POLL_INTERVAL).await;
        if log.is_durable() || log.bytes() <= 2 * reserve {
            return None;
        }
        // One entry stays: openraft sends a snapshot if it has no entry to probe a follower with.
        let wanted =
            log.purge_candidate(reserve)?.min(last.checked_sub(1)?).min(backups.stored_index(log));
        if wanted <= log.purged_index() {
            return None;
        }
        Some(applied_by_all::index(raft, context).await?.min(wanted))
    })
}

/// Purges a log in memory from `purged` up to `index`, which is applied.
async fn trim<M: StateMachine>(
    raft: &Raft<TypeConfig, StateStore<M>>,
    purged: u64,
    index: u64,
    builds: &BuildStatus,
) -> Result<(), Fatal<TypeConfig>> {
    // openraft never purges past its snapshot, should none come.
    snapshot_past(raft, Some(index), builds, Duration::ZERO).await?;
    for step in (purged..index).step_by(TRIM_STEP_ENTRIES).skip(1) {
        raft.trigger().purge_log(step).await?;
        tokio::time::sleep(TRIM_STEP_PAUSE).await;
    }
    raft.trigger().purge_log(index).await
}

/// Purges a log in memory down to `LogStore::early_purge_bytes`, as far as running followers and backups allow. Returns the log size
/// of the next check.
async fn purge_early<M: StateMachine>(
    raft: &Raft<TypeConfig, StateStore<M>>,
    context: &NetworkContext,
    (applied, stored): (Option<u64>, u64),
    builds: &BuildStatus,
) -> Result<u64, Fatal<TypeConfig>> {
    let (log, bytes) = (&context.log, context.log.bytes());
    let Some(early) = log.early_purge_bytes().filter(|early| bytes > *early) else { return Ok(0) };
    let wanted = log.purge_candidate(kept(early, false)).unwrap_or(0);
    let held = context.held_by_running_followers().unwrap_or(u64::MAX).min(stored);
    // One entry stays, as in `trim_points`.
    let index = wanted.min(held).min(applied.unwrap_or(0).saturating_sub(1));
    if index <= log.purged_index() {
        return Ok(bytes + early / 8);
    }
    trim(raft, log.purged_index(), index, builds).await.map(|()| 0)
}

/// The index to purge up to without another snapshot, if that frees half as much. The last snapshot never covers the
/// whole log: entries were appended while it was written.
fn covered_by_last_snapshot<M: StateMachine>(
    raft: &Raft<TypeConfig, StateStore<M>>,
    log: &LogStore,
    kept: u64,
    threshold: u64,
) -> Option<u64> {
    let last = raft.data_metrics().borrow_watched().snapshot.map(|id| id.index)?;
    log.purge_candidate(kept.midpoint(threshold)).filter(|index| *index <= last)?;
    Some(log.purge_candidate(kept)?.min(last))
}

/// Builds a snapshot, and purges nearly all of the log.
async fn compact_all<M: StateMachine>(
    raft: &Raft<TypeConfig, StateStore<M>>,
    context: &NetworkContext,
    machine: &SharedMachine<M>,
    builds: &BuildStatus,
) -> Result<(), Fatal<TypeConfig>> {
    let live = machine.read().machine.live_bytes();
    let applied = machine.read().applied.map(|id| id.index);
    let covered = snapshot_past(raft, applied, builds, build_allowance(live)).await?;
    builds.compaction_ended.notify_one();
    let Some(index) = covered.min(context.log.purge_candidate(KEPT_ON_FULL_DISK)) else {
        return Ok(());
    };
    // One entry stays, as in `trim_points`.
    let index = index.min(context.log.last_index().saturating_sub(1));
    raft.trigger().purge_log(index.min(context.purge_limit().unwrap_or(index))).await
}

/// Writes the state in memory in place of a damaged snapshot, or of a log that may be damaged. Call it until it is done.
async fn replace_damaged<M: StateMachine>(
    raft: &Raft<TypeConfig, StateStore<M>>,
    log: &LogStore,
    machine: &SharedMachine<M>,
    (builds, backups): (&BuildStatus, &BackupRetention),
    purger: &mut Purger<'_, M>,
) -> Result<(), Fatal<TypeConfig>> {
    let doubted = builds.doubted_index.load(Ordering::Acquire);
    if !log.is_durable() || builds.backups.is_announced() {
        return Ok(());
    }
    if builds.is_file_damaged() {
        raft.trigger().snapshot().await?;
    }
    if doubted <= log.purged_index() {
        return Ok(());
    }
    let wanted = machine.applied().map(|id| id.index.min(doubted));
    let snapshot = pin!(snapshot_past(raft, wanted, builds, build_allowance(machine.live_bytes())));
    let Some(covered) = purger.release_during(snapshot).await? else { return Ok(()) };
    purger.purge(covered.min(doubted).min(backups.stored_index(log))).await
}

/// Runs until dropped, or until Raft stops.
pub async fn run<M: StateMachine>(
    raft: Raft<TypeConfig, StateStore<M>>,
    context: NetworkContext,
    machine: SharedMachine<M>,
    log_bytes: u64,
    builds: Arc<BuildStatus>,
    backups: BackupRetention,
) -> Result<Infallible, Fatal<TypeConfig>> {
    let log = context.log.clone();
    let mut purger = Purger::new(&raft, &context);
    // Log size of the next check, while followers need the whole log.
    let mut next_check = 0;
    let mut trim_points = pin!(trim_points(&raft, &context, &backups, reserve(log_bytes)));
    let wanted_budget = |live: u64| log.wanted_budget(live).max(backups.wanted_budget(&log));
    loop {
        let wanted = wanted_budget(machine.live_bytes());
        if log.bytes() <= kept_max(log_bytes.max(wanted)) {
            builds.compacted_for_budget.store(wanted, Ordering::Relaxed);
        }
        let due = budget(&log, log_bytes, wanted);
        let due = due.min(log.early_purge_bytes().unwrap_or(due));
        // Polls too: a full log grows no more, and its entries may be applied only later.
        let trim_point = tokio::select! {
            biased;
            () = builds.compaction_wanted.notified() => {
                compact_all(&raft, &context, &machine, &builds).await?;
                continue;
            }
            () = log.grown_over(due.max(next_check)) => None,
            Some(point) = trim_points.next() => point,
            stopped = purger.release() => return Err(stopped),
            // A member that does not answer must not delay the check.
            () = tokio::time::sleep(POLL_INTERVAL) => None,
        };
        backups.count_unstored(&log);
        replace_damaged(&raft, &log, &machine, (&builds, &backups), &mut purger).await?;
        if let Some(index) = trim_point.filter(|index| *index > log.purged_index()) {
            trim(&raft, log.purged_index(), index, &builds).await?;
        }
        let (live, applied) = (machine.live_bytes(), machine.applied().map(|id| id.index));
        let limits = (applied, backups.stored_index(&log));
        next_check = purge_early(&raft, &context, limits, &builds).await?;
        let (threshold, kept_max) = thresholds(&log, budget(&log, log_bytes, wanted_budget(live)));
        let bytes = log.bytes();
        purger.set_urgent(bytes > threshold.max(kept_max));
        if bytes <= threshold {
            continue;
        }
        let yields = log.is_durable() && bytes < kept_max && builds.backups.is_announced();
        if yields || context.purge_limit().is_some_and(|index| index <= log.purged_index()) {
            next_check = bytes + threshold / 8;
            continue;
        }
        let kept = kept(threshold, log.is_durable());
        if let Some(index) = covered_by_last_snapshot(&raft, &log, kept, threshold) {
            purger.purge(index).await?;
            continue;
        }
        // Any newer snapshot frees some of the log, also one that a backup has begun earlier.
        let wanted = applied.min(Some(last_snapshot(&raft).map_or(0, |index| index + 1)));
        let snapshot = pin!(snapshot_past(&raft, wanted, &builds, build_allowance(live)));
        let snapshot = purger.release_during(snapshot).await?;
        if let (Some(snapshot), Some(candidate)) = (snapshot, log.purge_candidate(kept)) {
            purger.purge(candidate.min(snapshot).min(backups.purge_limit(&log, threshold))).await?;
        }
    }
}

fn last_snapshot<M: StateMachine>(raft: &Raft<TypeConfig, StateStore<M>>) -> Option<u64> {
    raft.metrics().borrow_watched().snapshot.map(|id| id.index)
}

/// Returns the index of a snapshot that covers `applied`; `None` if none comes. Builds one only if the last does not: a
/// log that is full of unapplied entries gains nothing from the same snapshot again.
async fn snapshot_past<M: StateMachine>(
    raft: &Raft<TypeConfig, StateStore<M>>,
    applied: Option<u64>,
    builds: &BuildStatus,
    allowance: Duration,
) -> Result<Option<u64>, Fatal<TypeConfig>> {
    let last = last_snapshot(raft);
    let Some(index) = applied.filter(|_| applied > last) else { return Ok(last) };
    let timeout = SNAPSHOT_TIMEOUT + allowance;
    tokio::select! {
        biased;
        covered = trigger_until_covered(raft, index) => covered.map(Some),
        () = builds.failed() => {
            tokio::time::sleep(FAILED_BUILD_PAUSE).await;
            Ok(None)
        }
        () = tokio::time::sleep(timeout) => {
            tracing::warn!(index, ?timeout, "snapshot for compaction not finished");
            Ok(None)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use raftcache_core::types::{Command, Flush};

    use super::*;
    use crate::settings::RaftSettings;
    use crate::testing::kit::{Cluster, Options, put, soon};

    #[tokio::test(start_paused = true)]
    async fn the_log_of_an_outage_is_trimmed_in_steps() {
        let cluster = Cluster::with(Options::default()).await;
        let (node, leader) = cluster.leader(&[]).await;
        cluster.isolate(cluster.others(node)[0]);
        let step = TRIM_STEP_ENTRIES as u64;
        for _ in 0..step + 500 {
            put(&leader, "key", &"v".repeat(1 << 10)).await.unwrap();
        }
        tokio::time::sleep(5 * POLL_INTERVAL).await;
        let bytes = || leader.replica().progress().log_bytes;
        let whole = bytes();
        cluster.network.heal();
        let first = async {
            while bytes() >= whole {
                tokio::time::sleep(TRIM_STEP_PAUSE).await;
            }
        };
        tokio::time::timeout(60 * POLL_INTERVAL, first).await.unwrap();
        assert!(bytes() >= 500 << 10, "{} of {whole} bytes remain", bytes());
        cluster.until("the rest is trimmed", |_| bytes() <= 256 << 10).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_doubted_log_is_replaced_to_its_last_entry_and_survives_a_crash() {
        let mut cluster = Cluster::with(Options { wal: true, ..Options::default() }).await;
        let (_, leader) = cluster.leader(&[]).await;
        put(&leader, "before", &"v".repeat(10_000)).await.unwrap();
        cluster.wait_same_index().await;
        let nodes = Vec::from_iter(cluster.groups.keys().copied());
        cluster.groups.values().for_each(|group| group.replica().replace_log());
        let last = leader.replica().progress().last_index;
        let is_replaced = |cluster: &Cluster| {
            let mut all = cluster.groups.values().map(|group| group.replica().progress());
            all.all(|progress| progress.snapshot_index >= last && progress.log_bytes < 10_000)
        };
        cluster.until("the large entry is purged", is_replaced).await;
        for node in &nodes {
            cluster.crash(*node).await;
        }
        for node in nodes {
            cluster.start_node(node, true).await.unwrap();
        }
        let (_, leader) = cluster.leader(&[]).await;
        put(&leader, "after", "v").await.unwrap();
        cluster.wait_equal().await;
        assert_eq!(leader.replica().summary().stats.keys, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_follower_does_not_keep_the_log_full() {
        let settings = RaftSettings { snapshot_log_size: 64 << 10, ..RaftSettings::default() };
        let patience = settings.election_min * 2 / 3;
        // The log fills during the first append to the follower, or during a later back-off or probe.
        for silent_ms in (0..3_000).step_by(250) {
            let options = Options { settings: settings.clone(), wal: true, ..Options::default() };
            let cluster = Cluster::with(options).await;
            let (node, leader) = cluster.leader(&[]).await;
            cluster.wait_same_index().await;
            cluster.network.cut(cluster.others(node)[0], node);
            put(&leader, "key", "first").await.unwrap();
            tokio::time::sleep(Duration::from_millis(silent_ms)).await;
            let value = "v".repeat(8 << 10);
            for _ in 0..32 {
                let written = tokio::time::timeout(patience, put(&leader, "key", &value)).await;
                assert_eq!(written, Ok(Ok(())), "after {silent_ms} ms of silence");
            }
            cluster.network.heal();
            cluster.wait_equal().await;
            cluster.shutdown().await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn no_write_waits_for_the_compaction_of_a_shard_that_has_shrunk() {
        const LOG_BYTES: u64 = 64 << 10;
        for wal in [false, true] {
            let settings = RaftSettings { snapshot_log_size: LOG_BYTES, ..RaftSettings::default() };
            let options = Options { settings, wal, bytes_max: 8 << 20, ..Options::default() };
            let cluster = Cluster::with(options).await;
            let (_, leader) = cluster.leader(&[]).await;
            for key in 0..128 {
                put(&leader, &key.to_string(), &"v".repeat(16 << 10)).await.unwrap();
            }
            leader.write(vec![Command::Flush(Flush::all()).into()], soon()).await.unwrap();
            let bytes = || leader.replica().progress().log_bytes;
            assert!(bytes() > FOLLOWER_BUDGETS * LOG_BYTES, "{} bytes of log", bytes());
            for _ in 0..3 {
                let written =
                    tokio::time::timeout(POLL_INTERVAL / 10, put(&leader, "key", "v")).await;
                assert_eq!(written, Ok(Ok(())), "wal: {wal}");
            }
            cluster.until("the log is compacted", |_| bytes() <= LOG_BYTES).await;
            cluster.shutdown().await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_default_budget_on_disk_follows_the_slots_and_stops_no_write_when_it_falls() {
        for (wal, snapshot_log_size, follows) in
            [(true, 0, true), (true, 8 << 20, false), (false, 0, false)]
        {
            let settings = RaftSettings { snapshot_log_size, ..RaftSettings::default() };
            let options = Options { settings, wal, bytes_max: 16 << 20, ..Options::default() };
            let cluster = Cluster::with(options).await;
            let (_, leader) = cluster.leader(&[]).await;
            let set_shares = |shares| {
                let replicas = cluster.groups.values().map(|group| group.replica());
                replicas.for_each(|replica| replica.set_slot_shares(shares, 1 << 30));
            };
            set_shares(6);
            tokio::time::sleep(2 * POLL_INTERVAL).await;
            let value = "v".repeat(128 << 10);
            for _ in 0..8 * 30 {
                put(&leader, "key", &value).await.unwrap();
            }
            let bytes = || leader.replica().progress().log_bytes;
            assert_eq!(bytes() > 30 << 20, follows, "{} bytes of log", bytes());
            set_shares(1);
            let written = tokio::time::timeout(POLL_INTERVAL / 10, put(&leader, "key", "v")).await;
            assert_eq!(written, Ok(Ok(())));
            cluster.until("the log is compacted", |_| bytes() <= 9 << 20).await;
            cluster.shutdown().await;
        }
    }

    /// A snapshot writes the whole shard, and competes with the log for the disk.
    #[tokio::test(start_paused = true)]
    async fn one_snapshot_is_written_for_each_budget_of_log() {
        let settings = RaftSettings { snapshot_log_size: 1 << 20, ..RaftSettings::default() };
        let options = Options { settings, wal: true, bytes_max: 8 << 20, ..Options::default() };
        let cluster = Cluster::with(options).await;
        let (_, leader) = cluster.leader(&[]).await;
        let value = "v".repeat(16 << 10);
        let (mut snapshots, mut log_bytes_max) = (BTreeSet::new(), 0);
        // Eight budgets.
        for _ in 0..8 * 64 {
            put(&leader, "key", &value).await.unwrap();
            let progress = leader.replica().progress();
            snapshots.insert(progress.snapshot_index);
            log_bytes_max = log_bytes_max.max(progress.log_bytes);
        }
        snapshots.remove(&0);
        assert!((7..=9).contains(&snapshots.len()), "snapshots at {snapshots:?}");
        assert!(log_bytes_max < (1 << 20) + (64 << 10), "{log_bytes_max} bytes of log");
    }
}
