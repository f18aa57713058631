//! Decides when the batcher proposes a tick that no caller waits for.

use std::time::Duration;

use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::shard::machine::Machine;
use raftcache_core::types::limits::EXPIRY_CHECKS_PER_SECOND;
use raftcache_core::types::{ClockUpdate, Command, Write};

use super::Batcher;
use crate::log_clock::Stamp;

/// Interval of ticks while a deadline exists and nothing is written. Bounds the log time that is lost when all replicas
/// restart.
const IDLE_TICK: Duration = Duration::from_secs(10);
/// Interval of the batcher's periodic work.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often a leader with deadlines looks for a backlog of expired data, as Redis does.
const BACKLOG_INTERVAL: Duration = Duration::from_millis(1_000 / EXPIRY_CHECKS_PER_SECOND);

pub(super) struct Ticks {
    /// The machine's count of expirations before the tick in flight.
    expired_before: Option<u64>,
    /// The last tick has left expired data.
    is_unfinished: bool,
    /// When the periodic work is next due.
    check_at: Instant,
}

impl Ticks {
    pub(super) fn new() -> Self {
        Ticks { expired_before: None, is_unfinished: false, check_at: now() }
    }
}

/// Keys, hash fields and remembered messages that have expired.
fn reaped(machine: &Machine) -> u64 {
    machine.removed().1 + machine.expired_fields() + machine.expired_messages()
}

impl Batcher {
    /// Proposes a tick, unless an entry is on its way anyhow.
    pub(super) async fn propose_tick(&mut self) {
        if self.in_flight.is_empty()
            && self.backlog.is_empty()
            && self.replica.log_has_capacity()
            && let Ok(Some(stamp)) = self.stamp()
        {
            self.propose_ticks(stamp, 1).await;
        }
    }

    /// Proposes an entry of `count` ticks. No entry may be in flight.
    pub(super) async fn propose_ticks(&mut self, stamp: Stamp, count: usize) {
        self.ticks.expired_before = Some(self.replica.with_machine(reaped));
        self.propose_own(stamp, vec![Write::from(Command::Tick); count], Vec::new()).await;
    }

    /// Does the periodic work that is due, and returns when to call again.
    pub(super) async fn on_timer(&mut self) -> Instant {
        if now() >= self.ticks.check_at {
            self.ticks.check_at = now() + CHECK_INTERVAL;
            self.refuse_unless_leading();
            self.propose_touches().await;
            self.tick_if_due().await;
            self.parts.cancel_abandoned().await;
        }
        if !self.replica.is_leader() {
            return self.ticks.check_at;
        }
        // An entry in flight may hold the machine's lock for long, and reaps by itself.
        if self.in_flight.is_empty() {
            if self.replica.with_machine(Machine::next_deadline_ms).is_none() {
                return self.ticks.check_at;
            }
            if let Ok(Some(stamp)) = self.stamp()
                && self.replica.with_machine(|machine| machine.has_expired_backlog(stamp.at_ms))
            {
                self.propose_tick().await;
            }
        }
        self.ticks.check_at.min(now() + BACKLOG_INTERVAL)
    }

    /// Called once a second. Expires due keys without writes, and advances log time while any deadline exists. A group
    /// without deadlines proposes nothing, unless it has an excess to evict, replies or a transfer to expire, a
    /// recording to end, or a step back of log time to log.
    async fn tick_if_due(&mut self) {
        let stamp = self.stamp().ok().flatten();
        if stamp.is_some_and(|stamp| stamp.opens)
            || self.replica.with_machine(|machine| {
                machine.has_excess()
                    || machine.has_large_replies()
                    || machine.has_many_caller_ids()
                    || machine.has_transfers()
            })
        {
            return self.propose_tick().await;
        }
        let next_ms = |machine: &Machine| machine.feed_due_ms().or(machine.next_deadline_ms());
        let Some(next_ms) = self.replica.with_machine(next_ms) else { return };
        let Some(stamp) = stamp else { return };
        let has_clock_update = stamp.clock_update != ClockUpdate::default();
        if next_ms <= stamp.at_ms || has_clock_update || self.proposed_at.elapsed() >= IDLE_TICK {
            self.propose_tick().await;
        }
    }

    /// Called when an entry is answered. A tick reaps a bounded amount, so the next follows as soon as no write waits.
    pub(super) fn continue_expiring(&mut self) {
        let before = self.ticks.expired_before.take();
        if before.is_none() && !self.ticks.is_unfinished {
            return;
        }
        let (count, has_more) = self
            .replica
            .with_machine(|machine| (reaped(machine), machine.has_expired(machine.log_time_ms())));
        let has_reaped = before.is_none_or(|before| count > before);
        if !has_reaped {
            self.reaping.on_nothing_reaped();
        }
        self.ticks.is_unfinished = has_reaped && has_more;
        if self.ticks.is_unfinished {
            self.tick.notify_one();
        }
    }
}
