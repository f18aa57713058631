//! Decides when the batcher proposes a tick that no caller waits for.

use std::time::Duration;

use raftcache_core::shard::machine::Machine;
use raftcache_core::types::{ClockUpdate, Command, Write};

use super::Batcher;

/// Interval of ticks while a deadline exists and nothing is written. Bounds the log time that is lost when all replicas
/// restart.
const IDLE_TICK: Duration = Duration::from_secs(10);

/// Keys and hash fields that have expired.
fn reaped(machine: &Machine) -> u64 {
    machine.removed().1 + machine.expired_fields()
}

impl Batcher {
    /// Proposes a tick, unless an entry is on its way anyhow.
    pub(super) async fn propose_tick(&mut self) {
        if self.in_flight.is_empty()
            && self.backlog.is_empty()
            && self.replica.log_has_capacity()
            && let Ok(Some(stamp)) = self.stamp()
        {
            self.expired_before_tick = Some(self.replica.with_machine(reaped));
            let tick = Write { request_id: None, command: Command::Tick };
            self.propose_own(stamp, vec![tick], Vec::new()).await;
        }
    }

    /// Called once a second. Expires due keys without writes, and advances log time while any deadline exists. A group
    /// without deadlines proposes nothing, unless it has an excess to evict, a large reply to expire or a recording to end.
    pub(super) async fn tick_if_due(&mut self) {
        if self.replica.with_machine(|machine| machine.has_excess() || machine.has_large_replies())
        {
            return self.propose_tick().await;
        }
        let next_ms = |machine: &Machine| machine.feed_due_ms().or(machine.next_deadline_ms());
        let Some(next_ms) = self.replica.with_machine(next_ms) else { return };
        let Ok(Some(stamp)) = self.stamp() else { return };
        let has_clock_update = stamp.clock_update != ClockUpdate::default();
        if next_ms <= stamp.at_ms || has_clock_update || self.proposed_at.elapsed() >= IDLE_TICK {
            self.propose_tick().await;
        }
    }

    /// A tick expires a bounded number of keys. Watchers wait for the rest, so a recording shard ticks again at once.
    /// So does a shard with expired hash fields, which slow down the reads of their hashes.
    pub(super) fn continue_expiring(&mut self) {
        let Some(expired_before) = self.expired_before_tick.take() else { return };
        if self.replica.with_machine(|machine| {
            let is_awaited =
                machine.feed_due_ms().is_some_and(|due_ms| due_ms <= machine.log_time_ms());
            reaped(machine) > expired_before && (is_awaited || machine.has_fields_to_reap())
        }) {
            self.tick.notify_one();
        }
    }
}
