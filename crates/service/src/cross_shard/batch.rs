//! A batch from the queue to its commit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raftcache_base::runtime::clock::now;
use raftcache_base::trace::RunShares;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::shard::machine::{
    CrossBatch, CrossOutcome, CrossRun, ScriptEnvironment as _, anchor, needs_all_shards,
};
use raftcache_core::shard::replies::session::Slots;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::batch_commit::OverdueBatches;
use raftcache_core::types::{Command, Error, Postponed, Reason, Reply, ShardId};
use raftcache_raft::metrics::RaftMetrics;
use tokio::sync::oneshot;
use tokio::time::timeout_at;

use super::commit::BatchCommit;
use super::coordinator::{BatchCaller, Coordinator, QueuedRequest};
use super::holds::BatchHolds;
use super::runner_thread::RunnerThread;
use super::small_requests::SMALL_BYTES_MAX;
use super::transfers::{BatchTransfers, await_transfer};
use super::unlogged;
use crate::safeguards::ServiceSafeguards as _;

/// Runs one batch after the other, until it is dropped.
pub(super) async fn run_batches(coordinator: Arc<Coordinator>, is_simulated: bool) {
    let (mut thread, mut script_shards) = (RunnerThread::new(is_simulated), Vec::new());
    let mut had_large_reply = false;
    loop {
        coordinator.wait_for_requests().await;
        // Requests that arrived together share a batch.
        tokio::task::yield_now().await;
        let _turn = coordinator.turn.lock().await;
        if had_large_reply {
            coordinator.prefer_small();
        }
        had_large_reply = Box::pin(run_batch(&coordinator, &mut thread, &mut script_shards)).await;
    }
}

/// `script_shards` are the participants of the last batch with scripts. Returns whether a request had a large reply. One
/// that went first as a small request does not count, or such requests could keep all others waiting.
async fn run_batch(
    coordinator: &Arc<Coordinator>,
    thread: &mut RunnerThread,
    script_shards: &mut Vec<ShardId>,
) -> bool {
    let holds = BatchHolds::new(coordinator);
    let (requests, mut growths) = close(&holds);
    if requests.is_empty() {
        return false;
    }
    let has_scripts = requests.iter().any(|one| one.request.write.command.has_script());
    if has_scripts {
        // Scripts reach their undeclared shards one after the other, and mostly the same ones again.
        for shard in script_shards
            .drain(..)
            .filter(|shard| holds.table.active_shards().any(|active| active == *shard))
        {
            growths
                .entry(shard)
                .or_insert_with(|| requests.iter().map(|one| one.request.expected_growth()).sum());
        }
    }
    let ran = tokio::select! {
        biased;
        ran = hold_and_run(&holds, thread, requests, growths) => ran,
        never = holds.renew() => match never {},
    };
    let Some((requests, run)) = ran else {
        holds.release(|_| true);
        holds.count("not_run");
        return false;
    };
    if has_scripts {
        script_shards.extend(run.shards.keys());
    }
    let replies = keep_replied(&holds, requests, run.outcomes);
    let has_large_reply = replies.iter().any(|(one, reply)| {
        one.caller.is_small != Some(true) && reply.payload_bytes() > SMALL_BYTES_MAX
    });
    let (timeout, (on_decided, decided)) = (holds.timeout(), oneshot::channel());
    if unlogged::changes_nothing(&holds, &run.shards, &replies) {
        coordinator.spawn(Box::pin(unlogged::confirm(holds, run.shards, replies, on_decided)));
    } else {
        let Some(commit) = BatchCommit::new(holds, run.shards, replies) else { return false };
        coordinator.spawn(Box::pin(commit.run(on_decided)));
    }
    // The next holds travel beside `Finish`. A batch without a decision must not stop the other shards.
    if timeout_at(timeout, decided).await.is_err() {
        tracing::debug!("the next cross-shard batch starts before the last is decided");
    }
    has_large_reply
}

/// The requests of a batch, and the expected growth of each shard that they declare. No request may join after a hold
/// was sent: the stamp would precede it, and its TTL would end early.
fn close(holds: &BatchHolds) -> (Vec<QueuedRequest>, BTreeMap<ShardId, u64>) {
    let (mut requests, mut growths) = (Vec::new(), BTreeMap::<ShardId, u64>::new());
    let overdue = holds.coordinator.health.lock().overdue(now());
    for queued in holds.coordinator.take() {
        let command = &queued.request.write.command;
        let shards = declared_shards(&holds.table, command);
        let error = obstacle(holds, &overdue, command, &shards).and_then(|error| {
            // A sequence runs up to its first item that must wait.
            let Some(sequence) = command.as_sequence() else { return Some(error) };
            let first = sequence.items().next()?;
            obstacle(holds, &overdue, &first, &declared_shards(&holds.table, &first))
        });
        if let Some(error) = error {
            queued.caller.answer(Err(error));
            continue;
        }
        for shard in shards {
            let owns = |slot| holds.table.owner(slot) == Some(shard);
            *growths.entry(shard).or_default() += queued.request.expected_growth_at(&owns);
        }
        requests.push(queued);
    }
    (requests, growths)
}

/// The error of a command that declares a silent shard or a locked slot. Each of its retries would cost a batch time.
fn obstacle(
    holds: &BatchHolds,
    overdue: &[Arc<OverdueBatches>],
    command: &Command,
    shards: &BTreeSet<ShardId>,
) -> Option<Error> {
    // All are checked, so that their probes run together.
    let errors = shards.iter().filter_map(|shard| holds.check(*shard).err());
    let is_locked =
        overdue.iter().any(|of| needs_all_shards(command) || Slots::any_in(command, &of.locked));
    errors
        .max_by_key(|error| error.reason != Reason::ScriptNotRun)
        .or_else(|| is_locked.then(|| Reason::ScriptNotRun.into()))
}

fn declared_shards(table: &RoutingTable, command: &Command) -> BTreeSet<ShardId> {
    if needs_all_shards(command) {
        return table.active_shards().collect();
    }
    Slots::of(command).as_slice().iter().filter_map(|slot| table.owner(*slot)).collect()
}

/// `None` if the runner failed; the callers then have their errors.
async fn hold_and_run(
    holds: &BatchHolds,
    thread: &mut RunnerThread,
    mut queued: Vec<QueuedRequest>,
    growths: BTreeMap<ShardId, u64>,
) -> Option<(Vec<QueuedRequest>, CrossRun)> {
    let coordinator = &holds.coordinator;
    let closed_us = coordinator.scripts.now_us();
    let overlays = holds.hold(growths).await;
    if is_disabled(Safeguard::CloseBeforeHold) {
        queued.extend(coordinator.take());
    }
    coordinator.return_stalled(&mut queued);
    // INV-5: a caller that gave up before this line was told `Rejected`.
    queued.retain(|one| one.caller.claim.send());
    mark_losses(holds, &mut queued);
    let deadline = queued.iter().map(|one| one.caller.deadline).max().unwrap_or_else(now);
    let transfers = BatchTransfers::of(&queued);
    let (requests, mut callers): (Vec<_>, Vec<BatchCaller>) =
        queued.into_iter().map(|one| (one.request, one.caller)).unzip();
    // Long work extends the default deadlines at its shard, and those of all requests at the coordinator.
    let begin =
        |shard: &ShardId| Some(coordinator.leaders.replica(*shard)?.replica().begin_long_work());
    let mut working = Vec::from_iter(overlays.iter().filter_map(|(shard, _)| begin(shard)));
    if working.is_empty() {
        working.extend(holds.table.shards.keys().find_map(begin));
    }
    match thread.run(holds, CrossBatch { requests, closed_us }, overlays, transfers, deadline).await
    {
        Ok((batch, run, times)) => {
            let shares = RunShares::new(times, callers.len());
            for (at, caller) in callers.iter_mut().enumerate() {
                caller.ran_ns += shares.total_ns(at..at + 1);
            }
            let pairs = batch.requests.into_iter().zip(callers);
            Some((pairs.map(|(request, caller)| QueuedRequest { request, caller }).collect(), run))
        }
        Err(error) => {
            holds.log_failure("run", None, &error);
            callers.into_iter().for_each(|caller| caller.answer(Err(error.clone())));
            None
        }
    }
}

fn mark_losses(holds: &BatchHolds, queued: &mut [QueuedRequest]) {
    let (mut losses, at) = (holds.coordinator.losses.lock(), now());
    losses.on_table(&holds.table, at);
    for QueuedRequest { request, caller } in queued {
        if let Some(age_ms_max) = request.write.request_id.and_then(|id| id.age_ms_max) {
            let first_attempt = (caller.first_epoch, age_ms_max);
            request.may_predate_loss =
                losses.may_follow(anchor(&request.write.command), first_attempt, at);
        }
    }
}

/// Returns the requests that wait for the commit. The others had no effect: they are queued again, or their senders retry.
fn keep_replied(
    holds: &BatchHolds,
    requests: Vec<QueuedRequest>,
    outcomes: Vec<CrossOutcome>,
) -> Vec<(QueuedRequest, Reply)> {
    assert_eq!(requests.len(), outcomes.len(), "each request has one outcome");
    let (mut replied, mut again, mut last_error) = (Vec::new(), Vec::new(), None);
    let delays = &holds.coordinator.metrics.of::<RaftMetrics>().queue_delay;
    let waited_seconds = delays.with_label_values(&["coordinator"]);
    for (mut queued, outcome) in requests.into_iter().zip(outcomes) {
        if let CrossOutcome::Postponed(cause) = &outcome {
            holds.coordinator.scripts.on_postponed(cause);
        }
        let (shard, error): (_, Error) = match outcome {
            CrossOutcome::Replied(reply) => {
                let waited = holds.began.saturating_duration_since(queued.caller.queued_at);
                waited_seconds.observe(waited.as_secs_f64());
                replied.push((queued, reply));
                continue;
            }
            CrossOutcome::Postponed(Postponed::Quota(growth)) if growth > queued.request.growth => {
                queued.request.growth = growth;
                again.push(queued);
                continue;
            }
            CrossOutcome::Postponed(Postponed::Transfer(needed)) => {
                let coordinator = Arc::clone(&holds.coordinator);
                holds.coordinator.spawn(Box::pin(await_transfer(coordinator, queued, *needed)));
                continue;
            }
            // Without progress, the sender's pause prevents a busy loop.
            CrossOutcome::Postponed(
                Postponed::NextEntry | Postponed::KnownId | Postponed::ScriptMemory,
            ) if !replied.is_empty() => {
                again.push(queued);
                continue;
            }
            CrossOutcome::NotOwner => (None, Reason::NotOwner { epoch: holds.table.epoch }.into()),
            CrossOutcome::Postponed(Postponed::Silent(shard)) => {
                (Some(shard), holds.get(shard).err().unwrap_or_else(|| Reason::ScriptNotRun.into()))
            }
            CrossOutcome::Postponed(_) | CrossOutcome::Locked => {
                (None, Reason::ScriptNotRun.into())
            }
        };
        last_error = Some((shard, error.clone()));
        queued.caller.answer(Err(error));
    }
    match last_error {
        Some((shard, error)) => holds.log_failure("run", shard, &error),
        None if replied.is_empty() => {
            let cause = if again.is_empty() { "no caller is left in it" } else { "needs quota" };
            holds.log_failure("run", None, &cause);
        }
        None => {}
    }
    holds.coordinator.requeue(again);
    replied
}
