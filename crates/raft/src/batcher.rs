//! The batcher of a group: makes one Raft entry of all queued writes and hands each reply back.
//!
//! Writes that arrive while an entry is in flight wait for it and share the next one: an entry costs the same whether
//! it carries one operation or hundreds. Several entries are in flight if the backlog does not fit one, or if the
//! network is slow (`raftcache_core::time::round_pacing`). The batchers of a node propose together (`crate::beat`).
//! Writes that waited too long in a standing queue are refused (`raftcache_core::time::queue_delay`).
//!
//! After a panic the callers of the entry in hand get `Lost`, and the batcher goes on.

mod answers;
mod callers;
mod decide;
pub(crate) mod donors;
mod handover;
mod holds;
mod inbox;
pub(crate) mod limit;
mod long_units;
mod overlap;
mod part_writer;
mod propose;
mod read_results;
mod reaping;
mod retry_horizon;
mod riders;
mod script_entry;
mod script_messages;
mod take;
mod ticks;
mod turns;

use std::collections::VecDeque;
use std::sync::Arc;
#[cfg(test)]
use std::sync::atomic::AtomicU8;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesOrdered;
use raftcache_base::pubsub::Takeover;
use raftcache_base::runtime::claim::Claim;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::task;
use raftcache_base::runtime::timers::Timers;
use raftcache_base::trace::{self, Stage, WaitKind};
use raftcache_core::codec::log_record::write_bytes;
use raftcache_core::shard::machine::Machine;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::time::queue_delay::DelayLimits;
use raftcache_core::types::limits::BATCH_WRITES_MAX;
use raftcache_core::types::{
    BUDGET_SHARES, Command, Error, Reason, Reply, Resource, Write, positions,
};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::timeout_at;

use self::callers::{Callers, UnitReplies, UnitSender};
use self::handover::Handover;
use self::inbox::{Delivery, MESSAGES_MAX};
use self::limit::{Decision, LimitGate, QuotaLink};
pub(crate) use self::long_units::EntryForm;
use self::overlap::Pace;
use self::part_writer::PartWriter;
use self::reaping::Reaping;
use self::riders::Riders;
use self::ticks::Ticks;
use self::turns::Turns;
use crate::beat::{BeatMember, WriteBeat};
use crate::cross_shard::link::BatchLink;
use crate::delay::{DelayWatch, refusal};
use crate::local_shares::LocalShares;
use crate::log_clock::Stamp;
use crate::metrics::RaftMetrics;
use crate::reads::barrier::Barrier;
use crate::reads::touches::Touches;
use crate::replica::{Replica, WriteResult};
use crate::round_pacer::{NextRound, RoundPacer};
use crate::safeguards::RaftSafeguards as _;
use crate::scripts::runner::ScriptRunner;

type UnitResult = Result<Vec<Reply>, Error>;

struct QueuedUnit {
    writes: Vec<Write>,
    /// Most versions that the writes may assign. The limits of batch and queue count these.
    positions: usize,
    bytes: usize,
    /// Logical bytes that the writes add to the shard at most, once `LimitGate` has looked at them.
    growth: u64,
    has_scripts: bool,
    form: EntryForm,
    queued_at: Instant,
    deadline: Option<Instant>,
    /// Marked as sent when the unit is proposed.
    claim: Claim,
    reply: UnitSender,
}

/// Queue in front of a batcher. Cheap to share.
#[derive(Debug)]
pub struct BatchQueue {
    tx: mpsc::Sender<QueuedUnit>,
    inbox: mpsc::Sender<Box<Delivery>>,
    riders: mpsc::Sender<Box<QueuedUnit>>,
    pub(crate) link: Arc<BatchLink>,
    pub(crate) handover: Arc<Handover>,
    queued: Arc<AtomicUsize>,
    queued_bytes: Arc<AtomicUsize>,
    /// Operations admitted while there is a standing queue; `usize::MAX` otherwise.
    capacity: Arc<AtomicUsize>,
    /// A caller was refused because of `capacity`.
    refused_at_capacity: Arc<AtomicBool>,
    /// A reader asks to advance log time, without waiting for it.
    tick: Arc<Notify>,
    limit: usize,
    bytes_limit: usize,
    pub(crate) shares: LocalShares,
    delay: DelayLimits,
    timers: Timers,
    beat: WriteBeat,
    parts: Arc<PartWriter>,
    #[cfg(test)]
    panics: Arc<AtomicU8>,
}

/// The batcher's ends of the channels of a `BatchQueue`.
struct QueueEnds {
    rx: mpsc::Receiver<QueuedUnit>,
    inbox: mpsc::Receiver<Box<Delivery>>,
    riders: Riders,
}

impl BatchQueue {
    fn new(
        replica: &Replica<Machine>,
        beat: WriteBeat,
        metrics: &RaftMetrics,
    ) -> (Self, QueueEnds) {
        let settings = replica.settings();
        let (tx, rx) = mpsc::channel(BUDGET_SHARES * settings.queue_operations_max);
        let (inbox_tx, inbox) = mpsc::channel(MESSAGES_MAX);
        let (riders_tx, riders) = Riders::new();
        let parts = Arc::new(PartWriter::new(replica.clone(), metrics.batch_bytes.clone()));
        let queue = BatchQueue {
            tx,
            inbox: inbox_tx,
            link: Arc::default(),
            handover: Arc::default(),
            riders: riders_tx,
            queued: Arc::default(),
            queued_bytes: Arc::default(),
            capacity: Arc::new(AtomicUsize::new(usize::MAX)),
            refused_at_capacity: Arc::default(),
            tick: Arc::default(),
            limit: settings.queue_operations_max,
            bytes_limit: settings.queue_size_max,
            shares: LocalShares::default(),
            delay: settings.delay(),
            timers: Timers::default(),
            beat,
            parts,
            #[cfg(test)]
            panics: Arc::default(),
        };
        (queue, QueueEnds { rx, inbox, riders })
    }

    /// Queues writes as one unit and waits for their replies.
    pub fn write(&self, writes: Vec<Write>, deadline: Instant) -> impl Future<Output = UnitResult> {
        self.enqueue(writes, false, EntryForm::Shared, deadline)
    }

    /// Queues writes as one unit and waits for their replies. The caller says whether any of the writes has a script.
    pub(crate) async fn enqueue(
        &self,
        writes: Vec<Write>,
        has_scripts: bool,
        form: EntryForm,
        deadline: Instant,
    ) -> UnitResult {
        let queued_at = now();
        if queued_at >= deadline {
            return Err(Reason::DeadlineBeforePropose.into());
        }
        let mut count = positions(&writes);
        if count == 0 {
            // Nothing to propose: the batcher would make no entry that could answer it.
            return Ok(Vec::new());
        }
        let mut bytes: usize = writes.iter().map(write_bytes).sum();
        if form == EntryForm::Shared && self.needs_assembly(&writes, bytes, count) {
            return self.write_reserved(writes, has_scripts, deadline).await;
        }
        if form.has_assembly() {
            (count, bytes) = (1, 0);
        } else if !is_tick(&writes) {
            // Ticks skip the limits: reads depend on them, and at most one is queued at a time.
            self.check_capacity(count)?;
        }
        let claim = Claim::default();
        let (reply, answer) = oneshot::channel();
        let unit = QueuedUnit {
            writes,
            positions: count,
            bytes,
            growth: 0,
            has_scripts,
            form,
            queued_at,
            deadline: Some(deadline),
            claim: claim.clone(),
            reply,
        };
        self.push(unit)?;
        let answered = self.timers.timeout_at(deadline, answer).await;
        let untimed = match answered {
            Ok(Ok(Ok(UnitReplies::Final(replies, Some(times), share)))) => {
                share.report();
                trace::report(queued_at, WaitKind::Entry(times));
                return Ok(replies);
            }
            Ok(Ok(Ok(UnitReplies::Final(replies, None, _)))) => Ok(replies),
            Ok(Ok(Ok(UnitReplies::Unfinished(unit)))) => {
                unit.2.report();
                return self.write_long(unit.0, unit.1, deadline).await;
            }
            Ok(Ok(Ok(UnitReplies::Unlogged(it)))) => return it.confirm(queued_at, deadline).await,
            Ok(Ok(Err(error))) => Err(error),
            // The batcher was dropped, or panicked, with the write in hand.
            Ok(Err(_)) if claim.is_sent() => {
                Err(Reason::Lost { detail: "the batcher stopped".to_owned() }.into())
            }
            Ok(Err(_)) => Err(Reason::Stopping.into()),
            Err(_) if claim.give_up() || is_disabled(Safeguard::UnknownAfterPropose) => {
                Err(Reason::DeadlineBeforePropose.into())
            }
            Err(_) => Err(Reason::DeadlineAfterPropose.into()),
        };
        let stage = if claim.is_sent() { Stage::Replicate } else { Stage::BatchWait };
        trace::report_stage(queued_at, stage);
        untimed
    }

    #[inline]
    fn push(&self, unit: QueuedUnit) -> Result<(), Error> {
        let (count, bytes) = (unit.positions, unit.bytes);
        self.queued.fetch_add(count, Ordering::Relaxed);
        self.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        if let Err(error) = self.tx.try_send(unit) {
            self.queued.fetch_sub(count, Ordering::Relaxed);
            self.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
            return Err(match error {
                mpsc::error::TrySendError::Full(_) => self.full(),
                mpsc::error::TrySendError::Closed(_) => Reason::Stopping.into(),
            });
        }
        self.beat.on_queued();
        Ok(())
    }

    /// Refuses a unit that would exceed a limit or wait too long.
    fn check_capacity(&self, count: usize) -> Result<(), Error> {
        let queued = self.queued.load(Ordering::Relaxed);
        if queued + count > self.shares.scale(self.limit) {
            return Err(self.full());
        }
        if queued >= self.capacity.load(Ordering::Relaxed) {
            self.refused_at_capacity.store(true, Ordering::Relaxed);
            return Err(refusal(Resource::ShardDelay, self.delay));
        }
        let bytes_limit = self.shares.scale(self.bytes_limit);
        if self.queued_bytes.load(Ordering::Relaxed) > bytes_limit {
            return Err(Error::exhausted(Resource::ShardBytes, bytes_limit));
        }
        Ok(())
    }

    /// Asks the batcher to propose a tick soon. No caller waits for it.
    pub(crate) fn want_tick(&self) {
        self.tick.notify_one();
    }

    fn full(&self) -> Error {
        Error::exhausted(Resource::ShardWrites, self.shares.scale(self.limit))
    }

    /// The batcher panics when it next proposes (1) or answers (2).
    #[cfg(test)]
    pub(crate) fn inject_panic(&self, at: u8) {
        self.panics.store(at, Ordering::SeqCst);
    }
}

/// Ticks are never refused for the length of the queue: that would block every read that meets a deadline.
fn is_tick(writes: &[Write]) -> bool {
    matches!(writes, [Write { command: Command::Tick, .. }])
}

/// The task behind a `BatchQueue`.
pub struct Batcher {
    replica: Replica<Machine>,
    barrier: Arc<Barrier>,
    touches: Arc<Touches>,
    metrics: RaftMetrics,
    rx: mpsc::Receiver<QueuedUnit>,
    inbox: mpsc::Receiver<Box<Delivery>>,
    riders: Riders,
    turns: Turns,
    handover: Arc<Handover>,
    queued: Arc<AtomicUsize>,
    queued_bytes: Arc<AtomicUsize>,
    capacity: Arc<AtomicUsize>,
    refused_at_capacity: Arc<AtomicBool>,
    tick: Arc<Notify>,
    /// The stamp of an opening entry (`Stamp::opens`) in flight.
    opening: Option<Stamp>,
    /// Last term for which `begin_term` checked whether an opening entry is needed.
    checked_term: u64,
    /// Last term that `note_term` has seen.
    noted_term: u64,
    takeover: Option<Takeover>,
    proposed_at: Instant,
    pacer: RoundPacer,
    member: BeatMember,
    /// The backlog arrived while entries of this group or of its beat were in flight, and waits for `pace`.
    is_paced: bool,
    ticks: Ticks,
    reaping: Reaping,
    delay: DelayWatch,
    gate: LimitGate,
    scripts: ScriptRunner,
    parts: Arc<PartWriter>,
    backlog: VecDeque<QueuedUnit>,
    in_flight: FuturesOrdered<BoxFuture<'static, (Option<WriteResult>, Instant)>>,
    /// Invariant: one for each entry in flight, in their order.
    callers: VecDeque<Callers>,
    #[cfg(test)]
    panics: Arc<AtomicU8>,
}

impl Batcher {
    pub(crate) fn new(
        replica: Replica<Machine>,
        scripts: ScriptRunner,
        barrier: Arc<Barrier>,
        touches: Arc<Touches>,
        quota: Arc<QuotaLink>,
        beat: WriteBeat,
        metrics: &RaftMetrics,
    ) -> (BatchQueue, Batcher) {
        let settings = replica.settings();
        let seconds = |queue: &str| metrics.queue_delay.with_label_values(&[queue]);
        let (queue, QueueEnds { rx, inbox, riders }) =
            BatchQueue::new(&replica, beat.clone(), metrics);
        let batcher = Batcher {
            pacer: RoundPacer::new(settings),
            member: BeatMember::new(beat),
            is_paced: false,
            delay: DelayWatch::new(settings.delay(), Resource::ShardDelay, seconds("shard_writes")),
            replica,
            barrier,
            touches,
            metrics: metrics.clone(),
            rx,
            inbox,
            turns: Turns::new(Arc::clone(&queue.link)),
            handover: Arc::clone(&queue.handover),
            riders,
            queued: Arc::clone(&queue.queued),
            queued_bytes: Arc::clone(&queue.queued_bytes),
            capacity: Arc::clone(&queue.capacity),
            refused_at_capacity: Arc::clone(&queue.refused_at_capacity),
            tick: Arc::clone(&queue.tick),
            opening: None,
            checked_term: 0,
            noted_term: 0,
            takeover: None,
            proposed_at: now(),
            ticks: Ticks::new(),
            reaping: Reaping::default(),
            gate: LimitGate::new(quota, seconds("shard_quota")),
            scripts,
            parts: Arc::clone(&queue.parts),
            backlog: VecDeque::new(),
            in_flight: FuturesOrdered::new(),
            callers: VecDeque::new(),
            #[cfg(test)]
            panics: Arc::clone(&queue.panics),
        };
        (queue, batcher)
    }

    /// Runs until the queue is closed or the future is dropped. After a panic it goes on with the queued writes and
    /// the entries in flight: limits, scripts and retries depend on knowing all of those.
    pub async fn run(mut self) {
        while task::guarded("batcher", self.serve()).await.is_none() {
            self.gate.on_dropped();
            self.opening.take_if(|_| self.in_flight.is_empty());
            task::after_panic().await;
        }
    }

    async fn serve(&mut self) {
        let mut buffer = Vec::new();
        let mut idle = std::pin::pin!(tokio::time::sleep_until(now()));
        let mut leader_view = self.replica.watch_leader_view();
        let beat = self.member.beat.clone();
        loop {
            let beat_changed = beat.changed();
            let log_full = !self.replica.log_has_capacity();
            let in_flight_max = self.replica.settings().batches_in_flight;
            let can_propose = self.in_flight.len() < in_flight_max && !log_full;
            let Pace { next_round, beat_due } =
                if can_propose { self.pace().await } else { NextRound::AfterAnswer.into() };
            let can_decide = can_propose && !self.is_paced;
            if can_decide && !self.backlog.is_empty() {
                self.board_riders();
            }
            let decision = if can_decide { self.decide() } else { Decision::Wait };
            let mut needs_stamp = matches!(
                decision,
                Decision::Propose(_) | Decision::Resize(_) | Decision::Reap | Decision::Hold
            );
            if needs_stamp && self.propose_next(decision).await {
                continue;
            }
            needs_stamp |= self.begin_term().await;
            let clock = Arc::clone(self.replica.clock());
            let gather = next_round != NextRound::AfterAnswer
                && (!self.is_paced || self.backlog.len() < BATCH_WRITES_MAX);
            tokio::select! {
                biased;
                Some((result, proposed)) = self.in_flight.next(), if !self.in_flight.is_empty() => {
                    self.on_answer(result, proposed).await;
                }
                Some(delivery) = self.inbox.recv() => self.receive(*delivery),
                () = self.turns.link.readers_left.notified(), if self.turns.has_holds() => {}
                taken = self.rx.recv_many(&mut buffer, BATCH_WRITES_MAX), if gather => {
                    if taken == 0 {
                        return;
                    }
                    self.backlog.extend(buffer.drain(..));
                    self.is_paced = !self.in_flight.is_empty();
                }
                () = next_round.timer(), if self.is_paced => {}
                Some(_) = async { Some(timeout_at(beat_due?, beat_changed).await) } => {}
                () = self.riders.overdue(), if self.in_flight.is_empty() => self.board_riders(),
                () = self.replica.log_shrunk(), if log_full => {}
                // Until then nothing can be stamped.
                () = clock.changed(), if needs_stamp => {}
                // It stays at its last value once the replica has stopped.
                Ok(()) = leader_view.changed() => self.refuse_unless_leading(),
                () = &mut idle => {
                    let next = self.on_timer().await;
                    idle.as_mut().reset(next);
                }
                () = self.tick.notified() => self.propose_tick().await,
                () = self.gate.changed(decision, &self.replica), if can_propose => {}
            }
        }
    }

    #[cfg(test)]
    fn panic_if_asked(&self, at: u8) {
        let asked = self.panics.compare_exchange(at, 0, Ordering::SeqCst, Ordering::SeqCst);
        assert!(asked.is_err(), "injected");
    }
}
