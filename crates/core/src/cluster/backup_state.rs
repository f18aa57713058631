//! The time of the last backup, and the limits of the shards during a restore (docs/adr/0049-restores.md). From level 3 on.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::table::RoutingTable;
use crate::types::ShardId;

/// A reservation ends this long after its last renewal, because its restore may have been killed.
pub const RESERVATION_MS: u64 = 300_000;

/// Times are milliseconds since 1970.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BackupState {
    /// When the newest complete backup began.
    pub last_unix_ms: Option<u64>,
    /// Logical bytes that each shard may hold, whatever its quota is.
    reserved: BTreeMap<ShardId, u64>,
    reserved_until_unix_ms: u64,
}

/// Encoded by postcard: append only.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum BackupCommand {
    Completed {
        begun_unix_ms: u64,
    },
    /// Takes effect with the next `Renew`.
    Reserve {
        shard: ShardId,
        bytes: u64,
    },
    Renew {
        until_unix_ms: u64,
    },
    Release,
}

impl BackupState {
    /// The shards' least limits, if a restore has reserved any. Leaders read them; apply does not.
    pub fn reservation(&self, unix_ms: u64) -> Option<&BTreeMap<ShardId, u64>> {
        (unix_ms < self.reserved_until_unix_ms && !self.reserved.is_empty())
            .then_some(&self.reserved)
    }
}

impl RoutingTable {
    /// `unix_ms` is the time in the command's log entry.
    pub(super) fn apply_backup(&mut self, command: BackupCommand, unix_ms: u64) {
        let state = &mut self.backups;
        match command {
            BackupCommand::Completed { begun_unix_ms } => {
                // A time in the future came from a wrong clock, and must not hide later backups.
                let known = state.last_unix_ms.filter(|known| *known <= unix_ms);
                state.last_unix_ms = known.max(Some(begun_unix_ms));
            }
            BackupCommand::Reserve { shard, bytes } => {
                state.reserved.insert(shard, bytes);
                state.reserved.retain(|shard, _| self.shards.contains_key(shard));
            }
            BackupCommand::Renew { until_unix_ms } => state.reserved_until_unix_ms = until_unix_ms,
            BackupCommand::Release => {
                state.reserved.clear();
                state.reserved_until_unix_ms = 0;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::table::ShardPlacement;
    use crate::cluster::table_record::{decode, encode};
    use crate::types::{Generation, Level};

    #[test]
    fn the_newest_backup_counts_unless_its_time_is_in_the_future() {
        let mut table = RoutingTable::default();
        for (begun_unix_ms, expected) in [(50, 50), (40, 50), (900, 900), (60, 60)] {
            table.apply_backup(BackupCommand::Completed { begun_unix_ms }, 100);
            assert_eq!(table.backups.last_unix_ms, Some(expected));
        }
    }

    #[test]
    fn a_reservation_travels_with_the_table_until_it_expires_or_is_released() {
        let mut table = RoutingTable { level: Level::THREE, ..RoutingTable::default() };
        table.shards.insert(ShardId(0), ShardPlacement::new(Generation(1), 1, 0, Vec::new()));
        for shard in [0, 9].map(ShardId) {
            table.apply_backup(BackupCommand::Reserve { shard, bytes: 7 }, 0);
        }
        table.apply_backup(BackupCommand::Renew { until_unix_ms: 100 }, 0);
        let bytes = encode(&table, Some(&table));
        let mut table = decode::<RoutingTable>(&bytes, "table", |table| Some(table)).unwrap();
        assert_eq!(table.backups.reservation(99), Some(&BTreeMap::from([(ShardId(0), 7)])));
        assert_eq!(table.backups.reservation(100), None);
        table.apply_backup(BackupCommand::Release, 0);
        assert_eq!(table.backups, BackupState::default());
    }
}
