//! Log time for a leader's reads.

use std::time::Duration;

use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::shard::machine::Machine;
use raftcache_core::testing::probe::{Probe, reached};
use raftcache_core::types::waiting::Awaited;
use raftcache_core::types::{Command, Error, Reason, Write};

use super::{ShardGroup, late};

/// At most one tick entry in this time, however many reads meet a due key. It is short, because a read sleeps for it, and
/// `DBSIZE` or `HLEN` can meet another deadline every time.
const TICK_INTERVAL: Duration = Duration::from_millis(2);

impl ShardGroup {
    /// Log time by the leader's clock now, milliseconds. Just after an election it waits until a majority has reported
    /// its clocks.
    pub(super) async fn log_time_ms(&self, deadline: Instant) -> Result<u64, Error> {
        let replica = &self.inner.replica;
        loop {
            let term = self.check_leader()?;
            if let Some(now_ms) = replica.clock().now_ms(term) {
                return Ok(now_ms);
            }
            if tokio::time::timeout_at(deadline, replica.clock().changed()).await.is_err() {
                return Err(late());
            }
        }
    }

    /// The time since the key last expired with the awaited type, if this replica leads and knows it now.
    pub fn since_expiry(&self, key: &[u8], awaited: Awaited) -> Option<Duration> {
        let replica = &self.inner.replica;
        let at_ms =
            replica.try_with_machine(|machine| machine.queue_expired_at_ms(key, awaited))??;
        let now_ms = replica.clock().now_ms(replica.leader_term()?)?;
        Some(Duration::from_millis(now_ms.saturating_sub(at_ms)))
    }

    /// Makes log time reach `due_ms`, which the leader's clock has passed. At most one tick in
    /// `TICK_INTERVAL`, shared by all that wait.
    pub(super) async fn tick(&self, due_ms: u64, deadline: Instant) -> Result<(), Error> {
        let inner = &self.inner;
        let ticked = tokio::time::timeout_at(deadline, inner.ticked.lock()).await;
        let mut ticked = ticked.map_err(|_| late())?;
        if inner.replica.figure(Machine::log_time_ms, |summary| summary.log_time_ms) >= due_ms {
            return Ok(());
        }
        if let Some(last) = *ticked {
            tokio::time::sleep_until((last + TICK_INTERVAL).min(deadline)).await;
        }
        *ticked = Some(now());
        let tick = Write { request_id: None, command: Command::Tick };
        match inner.queue.write(vec![tick], deadline).await {
            Ok(_) => {
                reached(Probe::TickForRead);
                Ok(())
            }
            // The read changed nothing: whatever became of the tick, the read itself is rejected.
            Err(error) => Err(match error.reason {
                Reason::NotLeader { .. }
                | Reason::NoQuorum { .. }
                | Reason::ResourceExhausted { .. }
                | Reason::Stopping => error,
                reason => Reason::ReadFailed { detail: format!("expiry tick: {reason}") }.into(),
            }),
        }
    }
}
