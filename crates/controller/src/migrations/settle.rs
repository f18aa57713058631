//! The last checks before the slots of a migration are fenced.

use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_core::shard::migration::catch_up::FINAL_DELTA_BYTES_MAX;
use raftcache_core::types::{Command, Error};
use raftcache_raft::shard_group::{Leaving, ShardGroup};
use tokio::time::sleep;

use super::{FAILED_BEFORE_PAUSE, LONG_ENTRY_TIMEOUT, Migrations, tracking_lost};

/// How long writers stay paused for the acknowledgement of a large reply.
const PAUSED_MAX: Duration = Duration::from_secs(2);
const TICK_INTERVAL: Duration = Duration::from_millis(50);
/// Logical bytes of changed entries at the fence: the bound of `CatchUp`, and the writes that were in flight.
const CHANGED_BYTES_MAX: u64 = 4 * FINAL_DELTA_BYTES_MAX;

impl Migrations {
    /// Whether the slots may be fenced, after so many `failed` migrations. The lag of large collections is an estimate,
    /// and one write in flight can replace a whole collection, or have a large reply. So the writers are paused, and the
    /// patches are measured.
    pub(super) async fn settle(
        &self,
        group: &ShardGroup,
        leaving: &Leaving,
        failed: u32,
    ) -> Result<bool, Error> {
        let lag = leaving.behind().ok_or_else(tracking_lost)?;
        let is_quiet = !lag.has_trees && lag.changed_bytes <= CHANGED_BYTES_MAX;
        if is_quiet && failed < FAILED_BEFORE_PAUSE && !leaving.holds_large_reply() {
            return Ok(true);
        }
        leaving.pause_writes();
        // The writes that were already queued are applied before the tick.
        self.propose_step_here(group, Command::Tick, now() + LONG_ENTRY_TIMEOUT).await?;
        if !self.await_large_replies(group, leaving, PAUSED_MAX).await? {
            // Its receiver may be dead, or may have to put a pop back.
            leaving.resume_writes();
            self.await_large_replies(group, leaving, LONG_ENTRY_TIMEOUT).await?;
            return Ok(false);
        }
        let is_small =
            leaving.behind().ok_or_else(tracking_lost)?.changed_bytes <= CHANGED_BYTES_MAX;
        Ok(is_small && leaving.has_small_patches().ok_or_else(tracking_lost)?)
    }

    /// Whether the slots' large replies are acknowledged or overdue in time. A group ages only by its log entries.
    async fn await_large_replies(
        &self,
        group: &ShardGroup,
        leaving: &Leaving,
        patience: Duration,
    ) -> Result<bool, Error> {
        let until = now() + patience;
        while leaving.holds_large_reply() {
            if now() >= until {
                return Ok(false);
            }
            sleep(TICK_INTERVAL).await;
            self.propose_step_here(group, Command::Tick, now() + LONG_ENTRY_TIMEOUT).await?;
        }
        Ok(true)
    }
}
