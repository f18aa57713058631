//! One blocking command, from its first check to its reply.

mod lock_attempts;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::runtime::backoff::Backoff;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::redis::blocking_command::BlockingCommand;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::text::units::time::micros;
use raftcache_core::types::error::RETRY_AFTER;
use raftcache_core::types::limits::{WAITERS_MAX, WAITING_BYTES_MAX};
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::waiting::{
    Awaited, CheckBarrier, CheckMode, KeyReadiness, WaitCheck, WaitNotice, WantedKey,
};
use raftcache_core::types::{
    CallerRequestId, Consistency, Error, Outcome, Reason, Resource, RespValue, Sent, ShardId,
    TransactionStep,
};
use tokio::time::sleep_until;

use self::lock_attempts::LockAttempts;
use super::step_results::{is_refused, is_too_large, reply_of};
use super::wait_list::PLACE_TTL_US;
use super::waiters::renewals::{ShardPlaces, WantedPlaces};
use super::waiters::{FRAME_TIMEOUT, Waiters, Wakeup};
use crate::request::{Multi, Operation, Response};
use crate::safeguards::ServiceSafeguards as _;

/// For a waiter whose node does not renew its places.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const _: () = assert!(2 * CHECK_INTERVAL.as_micros() <= PLACE_TTL_US as u128);
/// For a consumer with `CLAIM`: no write tells that an entry has become idle.
const CLAIM_INTERVAL: Duration = Duration::from_millis(250);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(4), Duration::from_millis(256));
/// Far above an election. A client of an isolated node must learn that it should connect to another.
pub(super) const OUTAGE_MAX: Duration = Duration::from_secs(30);
/// Pops that may be rejected in a row although the checks succeed.
const REJECTED_POPS_MAX: u32 = 8;
/// A wait ends a quarter of the caller's time before its deadline, or this much, so that a last pop can be decided.
const POP_MARGIN_MAX: Duration = Duration::from_secs(1);
/// A larger command leaves no vacant places, so that those take at most half of the memory of blocked commands.
const VACATING_BYTES_MAX: usize = WAITING_BYTES_MAX / WAITERS_MAX / 2;
/// Caps a timeout, so that its end is a valid `Instant`.
const TIMEOUT_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3_600);

/// The default is that of a Redis connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct WaitOptions {
    pub deadline: Option<Instant>,
    /// An id has one reply. So a command under it pops at most once, with one operation on all its keys. A wait for a lock
    /// derives further ids.
    pub request_id: Option<CallerRequestId>,
}

/// What the caller of [`Waiter::next`] does next.
#[derive(Debug)]
pub enum WaitStep {
    /// Call again. Also comes soon after a change of the users, so that the caller can check the client's rights.
    Blocked,
    /// If the client is still there, run this to its end, and pass the result to [`Waiter::finish`].
    Run(Box<Operation>, Option<CallerRequestId>),
    /// Reply nil. The keys were empty during the command, and nothing was popped.
    TimedOut,
}

/// A blocking command. It has no effect by itself, so it may be dropped at any time.
pub struct Waiter {
    waiters: Arc<Waiters>,
    number: u64,
    wakeup: Arc<Wakeup>,
    command: BlockingCommand,
    options: WaitOptions,
    began: Instant,
    /// The end of the command's timeout; not after `last_check`.
    until: Instant,
    /// The caller's deadline less the margin for a pop.
    last_check: Instant,
    /// `None` for at once.
    next_check: Option<Instant>,
    /// INV-1: a linearizable read has found nothing in any key. Only then is nil a true reply. For a lock, any check
    /// without a turn sets it.
    was_empty: bool,
    is_blocked: bool,
    /// A check of all keys has found nothing for this waiter: they were empty, or other waiters came first.
    is_queued: bool,
    unchecked: UncheckedPop,
    failing_since: Option<Instant>,
    backoff: Backoff,
    rejected_pops: u32,
    seen_mark: SeenMark,
    /// Only before the first step.
    may_inherit: bool,
    may_vacate: bool,
    lock_attempts: LockAttempts,
}

/// A pop without a check can meet errors that do not concern a blocked client: a key has got another type, or the shard
/// refuses the pop as it refused the push.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UncheckedPop {
    Allowed,
    /// The last step is such a pop.
    Running,
    /// One has met an error. The waiter is no longer woken early, and checks before a pop from several keys.
    Refused,
}

/// A consumer that finds no entries is still created and marked as seen, by at most one write for each command.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SeenMark {
    Undecided,
    /// The last step is that write.
    Writing,
    Done,
}

/// One check of all keys.
struct CheckRound {
    /// `None` for a key whose shard did not answer.
    keys: Vec<Option<KeyReadiness>>,
    error: Option<Error>,
    /// The check does not prove that the keys were empty.
    is_stale: bool,
    places: Vec<ShardPlaces>,
}

impl Waiter {
    pub(crate) fn admit(
        waiters: Arc<Waiters>,
        command: BlockingCommand,
        mut options: WaitOptions,
    ) -> Result<Self, Error> {
        let (number, wakeup) =
            waiters.add(command.size_bytes()).inspect_err(|_| waiters.refused.inc())?;
        options.request_id.take_if(|_| command.awaited == Awaited::Stream);
        let began = now();
        let time = options.deadline.map_or(TIMEOUT_MAX, |end| end.saturating_duration_since(began));
        let time = time - (time / 4).min(POP_MARGIN_MAX);
        let timeout = command.timeout_ms.map_or(time, Duration::from_millis).min(time);
        let pooled_end = match (options.deadline, command.timeout_ms) {
            (None, Some(_)) => waiters.pooled_end(began, timeout),
            _ => None,
        };
        // A `$` needs its first check at once, and so does a consumer that may have to be created.
        let shares_places = pooled_end.is_some()
            && options.request_id.is_none()
            && command.reader.is_none()
            && command.lock().is_none()
            && command.wanted.iter().all(Option::is_some)
            && command.size_bytes() <= VACATING_BYTES_MAX;
        Ok(Waiter {
            waiters,
            number,
            wakeup,
            options,
            began,
            until: pooled_end.unwrap_or(began + timeout).min(began + time),
            last_check: began + time,
            command,
            next_check: None,
            was_empty: false,
            is_blocked: false,
            is_queued: false,
            unchecked: UncheckedPop::Allowed,
            failing_since: None,
            backoff: BACKOFF,
            rejected_pops: 0,
            seen_mark: SeenMark::Undecided,
            may_inherit: shares_places,
            may_vacate: shares_places,
            lock_attempts: LockAttempts::default(),
        })
    }

    /// Waits for the next step. The future may be dropped.
    ///
    /// # Errors
    /// Always `Rejected`: the node stops, a limit was met, or a shard has not answered for `OUTAGE_MAX`.
    pub async fn next(&mut self) -> Result<WaitStep, Error> {
        if self.seen_mark == SeenMark::Writing {
            self.seen_mark = SeenMark::Undecided;
        }
        if self.unchecked == UncheckedPop::Running {
            self.unchecked = UncheckedPop::Allowed;
        }
        let sent = self.options.request_id.map(|id| id.sent);
        // A retry fetches its first reply.
        if matches!(sent, Some(Sent::Before { .. })) && !self.lock_attempts.has_failed() {
            return Ok(self.run_all());
        }
        if std::mem::take(&mut self.may_inherit)
            && self.waiters.inherit(self.number, &self.wanted_places())
        {
            return Ok(self.block_until(self.until));
        }
        let next_check = self.next_check.take();
        let round = tokio::select! {
            biased;
            () = self.waiters.stopping.cancelled() => {
                return Err(Error::from(Reason::Stopping).retry_after(RETRY_AFTER));
            }
            // INV-6: if this is a retry, the keys may be empty because of the first attempt.
            () = self.wait_ended() => match sent {
                _ if self.command.lock().is_some() => return Ok(self.last_lock_attempt()),
                Some(Sent::Unspecified) => None,
                _ => {
                    if self.may_vacate && now() >= self.until {
                        self.waiters.vacate(self.number, self.wanted_places());
                    }
                    return Ok(WaitStep::TimedOut);
                }
            },
            round = self.sleep_and_check(next_check) => round,
        };
        if self.wakeup.was_empty.swap(false, Ordering::Relaxed) {
            (self.was_empty, self.is_queued) = (true, true);
        }
        if let Some(round) = round {
            return self.decide(round);
        }
        if self.unchecked == UncheckedPop::Allowed && self.command.awaited.pops_one_key() {
            self.unchecked = UncheckedPop::Running;
        }
        Ok(self.run_all())
    }

    /// Returns once nil is the reply: at the timeout, or when the awaited elements have expired. Never for a lock, whose
    /// last reply comes from the log.
    pub async fn timed_out(&self) {
        match self.command.lock() {
            Some(_) => std::future::pending().await,
            None => self.wait_ended().await,
        }
    }

    async fn wait_ended(&self) {
        if (self.was_empty || self.is_blocked) && now() < self.until {
            self.wakeup.missed.run_until_cancelled(sleep_until(self.until)).await;
        }
        if !self.was_empty && !self.wakeup.was_empty.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
    }

    fn wanted_places(&self) -> WantedPlaces {
        let keys = self.command.awaited_keys().iter().cloned();
        let mut keys = Vec::from_iter(keys.zip(self.command.wanted.iter().copied()));
        // Sidekiq shuffles its queues for each command.
        keys.sort_unstable();
        WantedPlaces { awaited: self.command.awaited, wakes_early: self.pops_unchecked(), keys }
    }

    /// Lets younger waiters pass, instead of running a step. The next check restores the places.
    pub fn step_aside(&self) {
        self.waiters.leave(self.number);
    }

    /// Takes the result of a [`WaitStep::Run`]. Returns the reply, or `None` if the wait goes on.
    ///
    /// # Errors
    /// The operation's error, with its outcome.
    pub fn finish(&mut self, result: Result<Response, Error>) -> Result<Option<RespValue>, Error> {
        if self.command.lock().is_some() {
            return self.finish_acquire(result);
        }
        let is_mark = self.seen_mark == SeenMark::Writing;
        let is_last = self.options.request_id.is_some() && !is_mark;
        let result = result.and_then(reply_of);
        if !is_last && self.unchecked == UncheckedPop::Running && is_refused(&result) {
            self.unchecked = UncheckedPop::Refused;
            return Ok(None);
        }
        if !is_last && !is_mark && is_too_large(&result) && self.command.lower_count() {
            // A timeout must not hide the entries.
            self.was_empty = false;
            return Ok(None);
        }
        match result {
            Ok(RespValue::NestedMap(_)) if is_mark => {
                self.seen_mark = SeenMark::Done;
                Ok(None)
            }
            Ok(RespValue::Null | RespValue::NullArray) => {
                self.rejected_pops = 0;
                self.was_empty |= self.command.wanted.len() == 1;
                Ok(is_last.then_some(RespValue::NullArray))
            }
            Ok(reply) => Ok(Some(reply)),
            Err(error) if is_last => Err(error),
            Err(error) => self.wait_on_after(error).map(|()| None),
        }
    }

    /// Plans the next check after a step has failed, or returns the error that ends the wait.
    fn wait_on_after(&mut self, error: Error) -> Result<(), Error> {
        if self.rejected_pops >= REJECTED_POPS_MAX || !self.may_pass(&error) {
            return Err(error);
        }
        self.rejected_pops += 1;
        self.next_check = Some(now() + RETRY_AFTER);
        Ok(())
    }

    /// Whether a pop surely had no effect (INV-5), and failed for a change of leader or shard.
    fn may_pass(&self, error: &Error) -> bool {
        match error.reason {
            Reason::CrossShard { .. } => !self.is_indivisible(),
            Reason::ResourceExhausted { .. } | Reason::StorageFailed { .. } => false,
            _ => error.outcome() == Outcome::Rejected && error.retryable(),
        }
    }

    /// Whether one operation must have all keys.
    fn is_indivisible(&self) -> bool {
        self.options.request_id.is_some()
            || self.command.all_keys().len() > self.command.wanted.len()
    }

    fn has_one_shard(&self) -> bool {
        let table = self.waiters.shards.routing_table();
        let mut owners = self.command.all_keys().iter().map(|key| table.owner(slot_of(key)));
        owners.next().is_some_and(|first| owners.all(|owner| owner == first))
    }

    /// Whether a turn needs no check: the pop finds the key itself, and the wait goes on if it finds none.
    fn pops_unchecked(&self) -> bool {
        let may_repeat =
            self.options.request_id.is_none() || is_disabled(Safeguard::CallerIdWakesLate);
        may_repeat
            && self.command.awaited.pops_one_key()
            && self.unchecked != UncheckedPop::Refused
            && self.has_one_shard()
    }

    /// `None` if the waiter has a turn that needs no check.
    async fn sleep_and_check(&self, next_check: Option<Instant>) -> Option<CheckRound> {
        let has_turn = match next_check {
            Some(at) => {
                tokio::time::timeout_at(at, self.wakeup.next()).await == Ok(WaitNotice::Turn)
            }
            None => false,
        };
        if has_turn && (matches!(self.command.wanted[..], [Some(_)]) || self.pops_unchecked()) {
            return None;
        }
        // The check sees all that earlier notices were about.
        self.wakeup.take();
        let round = self.check(self.check_mode(has_turn && self.is_queued)).await;
        if has_turn || !self.may_miss_preferred_key(&round) {
            return Some(round);
        }
        Some(self.check(self.check_mode(true)).await)
    }

    /// Shards answer at different times. So a key that seems empty may have got an element before the later key from which the
    /// waiter is about to pop.
    fn may_miss_preferred_key(&self, round: &CheckRound) -> bool {
        let has_elements = |key: &KeyReadiness| key.available.is_some_and(|count| count > 0);
        round.error.is_none()
            && self.options.request_id.is_none()
            && self.command.awaited.pops_one_key()
            && round.keys.iter().flatten().position(has_elements).is_some_and(|at| at > 0)
            && round.keys.iter().flatten().any(|key| key.has_turn && has_elements(key))
            && !self.has_one_shard()
    }

    /// `only_chooses`: some key is known to have had elements, so the check need not prove that any is empty.
    fn check_mode(&self, only_chooses: bool) -> CheckMode {
        if !self.command.awaited.pops_one_key() {
            return CheckMode::default();
        }
        let wakes_early = self.pops_unchecked();
        // The periodic checks keep their barrier, which detects a deposed leader.
        let barrier = if only_chooses {
            CheckBarrier::Never
        } else if wakes_early || self.has_one_shard() {
            CheckBarrier::IfAllAreEmpty
        } else {
            CheckBarrier::IfFirstIsEmpty
        };
        CheckMode { barrier, wakes_early }
    }

    async fn check(&self, mode: CheckMode) -> CheckRound {
        let (table, keys) = (self.waiters.shards.routing_table(), self.command.awaited_keys());
        let is_stale = mode.barrier == CheckBarrier::Never;
        let mut round =
            CheckRound { keys: vec![None; keys.len()], error: None, is_stale, places: Vec::new() };
        let mut by_shard = BTreeMap::<ShardId, Vec<usize>>::new();
        for (at, key) in keys.iter().enumerate() {
            match table.owner(slot_of(key)) {
                Some(shard) => by_shard.entry(shard).or_default().push(at),
                None => round.error = Some(Reason::NotReady.into()),
            }
        }
        let deadline = now() + FRAME_TIMEOUT;
        let deadline = self.options.deadline.map_or(deadline, |end| end.min(deadline));
        let mut checks = Vec::new();
        for (shard, indices) in &by_shard {
            let check = self.check_of(indices, mode);
            checks.push(self.waiters.check(*shard, check, self.backoff.taken(), deadline));
        }
        let answers = join_all(checks).await;
        for ((shard, indices), answer) in by_shard.into_iter().zip(answers) {
            match answer {
                Ok((leader, keys)) => {
                    let count = self.count_places(&indices);
                    let places = ShardPlaces { shard, leader, keys: count, were_empty: true };
                    round.places.push(places);
                    indices.into_iter().zip(keys).for_each(|(at, key)| round.keys[at] = Some(key))
                }
                Err(error) => round.error = Some(error),
            }
        }
        round
    }

    /// A repeated key has one place. That cannot stand for two ids in a stream, so the count of such a wait never matches.
    fn count_places(&self, indices: &[usize]) -> usize {
        if indices.len() == 1 || self.command.awaited == Awaited::Stream {
            return indices.len();
        }
        BTreeSet::from_iter(indices.iter().map(|at| &self.command.awaited_keys()[*at])).len()
    }

    fn check_of(&self, indices: &[usize], mode: CheckMode) -> WaitCheck {
        let key = |at: &usize| WantedKey {
            key: self.command.awaited_keys()[*at].clone(),
            wanted: self.command.wanted[*at].unwrap_or(0),
        };
        WaitCheck {
            waiter: self.number,
            age_us: micros(self.age()),
            awaited: self.command.awaited,
            reader: self.command.reader.clone(),
            lock_owner: self.command.lock().map(|lock| lock.owner.clone()),
            keys: indices.iter().map(key).collect(),
            mode,
        }
    }

    fn decide(
        &mut self,
        CheckRound { keys, error, is_stale, places }: CheckRound,
    ) -> Result<WaitStep, Error> {
        for (wanted, key) in self.command.wanted.iter_mut().zip(&keys) {
            // `$` is resolved once: an entry that arrives between two checks is not skipped.
            *wanted = wanted.or(key.map(|key| key.available.unwrap_or(0)));
        }
        self.lock_attempts.on_holder(keys.iter().flatten().find_map(|key| key.holder));
        if error.is_none() {
            self.failing_since = None;
            self.backoff.reset();
        }
        // A key that was never read may hold elements, so the keys behind it must wait for it.
        let known = keys.iter().enumerate().take_while(|(_, key)| self.was_empty || key.is_some());
        let known = known.filter_map(|(at, key)| Some((at, (*key)?)));
        // As in Redis, another type is an error at first, and is ignored once the client is blocked. A consumer
        // always gets the error.
        let reports_errors = !self.was_empty || self.command.reader.is_some();
        let usable: Vec<_> =
            known.filter(|(_, key)| reports_errors || key.available.is_some()).collect();
        let ready: Vec<_> = usable.iter().filter(|(at, key)| self.is_ready(*at, key)).collect();
        let (at, is_lock) = (now(), self.command.lock().is_some());
        if let Some((first, key)) = ready.first() {
            // At its timeout, a waiter that may not reply nil no longer waits for older ones.
            let is_due = !self.was_empty && at >= self.until && !is_lock;
            let turn = ready.iter().find(|(_, key)| key.has_turn).map(|(at, _)| *at);
            if is_due || key.available.is_none() || turn.is_some() {
                // As in Redis, a queued client leaves the elements of a preferred key to the clients that they woke.
                let own = turn.filter(|_| self.is_queued && key.available.is_some());
                return Ok(self.run_ready(own.unwrap_or(*first), &usable));
            }
        }
        self.was_empty |= (ready.is_empty() || is_lock) && error.is_none() && !is_stale;
        self.is_queued |= error.is_none();
        let unseen =
            Vec::from_iter(usable.iter().filter(|(_, key)| key.is_unseen).map(|(at, _)| *at));
        if self.seen_mark == SeenMark::Undecided && error.is_none() {
            if !unseen.is_empty() {
                self.seen_mark = SeenMark::Writing;
                return Ok(WaitStep::Run(Box::new(self.command.mark_seen(&unseen).into()), None));
            }
            self.seen_mark = SeenMark::Done;
        }
        let next_check = match error {
            Some(error) => self.after_failure(error, at)?,
            // Only a check with a barrier makes nil a true reply.
            None if ready.is_empty() && !self.was_empty => at,
            None if self.command.claims() => (at + CLAIM_INTERVAL).min(self.until),
            None if self.was_empty => {
                self.waiters.rest(self.number, places);
                self.until
            }
            None => (at + CHECK_INTERVAL).min(self.until),
        };
        Ok(self.block_until(next_check))
    }

    fn block_until(&mut self, next_check: Instant) -> WaitStep {
        self.next_check = Some(next_check);
        if !std::mem::replace(&mut self.is_blocked, true) {
            self.waiters.blocked.inc();
        }
        WaitStep::Blocked
    }

    /// Whether the non-blocking form would reply anything but nil for this key.
    fn is_ready(&self, at: usize, key: &KeyReadiness) -> bool {
        let after = self.command.wanted[at].filter(|_| self.command.awaited == Awaited::Stream);
        key.available.is_none_or(|available| available > after.unwrap_or(0))
    }

    /// Returns the time of the next check, or the error that ends the wait.
    fn after_failure(&mut self, error: Error, at: Instant) -> Result<Instant, Error> {
        if matches!(error.reason, Reason::ResourceExhausted { what: Resource::WaitList, .. }) {
            self.waiters.refused.inc();
            return Err(error);
        }
        let since = *self.failing_since.get_or_insert(at);
        let is_final = matches!(error.reason, Reason::LevelTooLow { .. });
        if is_final || at >= since + OUTAGE_MAX || (at >= self.last_check && !self.was_empty) {
            return Err(match error.outcome() {
                Outcome::Rejected => error,
                Outcome::Unknown => Reason::ReadFailed { detail: error.to_string() }.into(),
            });
        }
        if !self.was_empty {
            // It may have a turn at another shard, and cannot use it.
            self.step_aside();
        }
        Ok((at + self.backoff.pause()).min(self.last_check))
    }

    /// Within one shard, the pop itself chooses the key, so the order of preference is atomic.
    fn run_ready(&self, first: usize, usable: &[(usize, KeyReadiness)]) -> WaitStep {
        if self.options.request_id.is_some() {
            return self.run_all();
        }
        let takes_all = self.command.awaited == Awaited::Stream || self.has_one_shard();
        let is_used = |(at, key): &&(usize, KeyReadiness)| match self.command.reader {
            _ if takes_all => true,
            // Without its empty streams, a consumer mostly needs only one shard.
            Some(_) => self.is_ready(*at, key) || key.is_unseen,
            None => *at == first,
        };
        self.run(&Vec::from_iter(usable.iter().filter(is_used).map(|(at, _)| *at)))
    }

    fn run_all(&self) -> WaitStep {
        self.run(&(0..self.command.wanted.len()).collect::<Vec<usize>>())
    }

    fn run(&self, keys: &[usize]) -> WaitStep {
        if let Some(lock) = self.command.lock() {
            return self.lock_attempt(lock);
        }
        let operation = if self.command.awaited == Awaited::Stream {
            let reads = keys.iter().filter_map(|at| self.command.stream_read(*at));
            let steps = reads.map(TransactionStep::Read).collect();
            Operation::Multi(Multi {
                steps,
                consistency: Consistency::Linearizable,
                ..Multi::default()
            })
        } else {
            self.command.pop(keys).into()
        };
        WaitStep::Run(Box::new(operation), self.options.request_id)
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.waiters.remove(self.number);
        self.measure_lock_wait();
        if self.is_blocked {
            self.waiters.blocked.dec();
        }
    }
}
