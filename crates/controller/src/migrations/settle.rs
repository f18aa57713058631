//! The last checks before the slots of a migration are fenced.
//!
//! If a check fails, the migration runs another round. Later rounds also pause all scripts, because they can write
//! undeclared keys. Every pause ends at the fence, because a paused cross-shard batch may hold the target.

use raftcache_base::runtime::clock::now;
use raftcache_core::shard::migration::catch_up::FINAL_DELTA_BYTES_MAX;
use raftcache_core::types::{Command, Error};
use raftcache_raft::shard_group::{Leaving, ShardGroup};

use super::{FAILED_BEFORE_PAUSE, LONG_ENTRY_TIMEOUT, Migrations, tracking_lost};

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
        if is_quiet && failed < FAILED_BEFORE_PAUSE && lag.reply_pieces == 0 {
            return Ok(true);
        }
        leaving.pause_writes();
        // The writes that were already queued are applied before the tick.
        self.propose_step_here(group, Command::Tick, now() + LONG_ENTRY_TIMEOUT).await?;
        let lag = leaving.behind().ok_or_else(tracking_lost)?;
        let is_small = lag.changed_bytes <= CHANGED_BYTES_MAX && lag.reply_pieces == 0;
        Ok(is_small && leaving.has_small_patches().ok_or_else(tracking_lost)?)
    }
}
