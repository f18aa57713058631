//! The time of the last backup, and the limits of the shards during a restore (docs/adr/0027-backups.md). From level 3 on.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::table::RoutingTable;
use crate::types::ShardId;

/// A reservation ends this long after its last renewal, because its restore may have been killed.
pub const RESERVATION_MS: u64 = 300_000;

/// Times are milliseconds since 1970.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BackupRestoreState {
    /// When the newest complete backup began.
    pub last_unix_ms: Option<u64>,
    /// Logical bytes that each shard may hold, whatever its quota is.
    reserved: BTreeMap<ShardId, u64>,
    /// The number of shards in the whole reservation; 0 after a release. Each takes a log entry, so a failure or another
    /// restore can leave a part.
    expected_shards: usize,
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
    /// Replaces the reservation. A `Reserve` follows for each of so many shards.
    Begin {
        shards: usize,
    },
}

impl BackupRestoreState {
    /// The shards' least limits, if a restore has reserved all that it needs. Leaders read them; apply does not.
    pub fn reservation(&self, unix_ms: u64) -> Option<&BTreeMap<ShardId, u64>> {
        let is_whole = (1..=self.reserved.len()).contains(&self.expected_shards);
        (is_whole && unix_ms < self.reserved_until_unix_ms).then_some(&self.reserved)
    }

    /// Whether the reservation gives every shard at least its limit.
    pub fn covers(&self, limits: &BTreeMap<ShardId, u64>, unix_ms: u64) -> bool {
        self.reservation(unix_ms)
            .is_some_and(|held| limits.iter().all(|(shard, bytes)| held.get(shard) >= Some(bytes)))
    }

    fn reset_reservation(&mut self, expected_shards: usize) {
        *self = Self { last_unix_ms: self.last_unix_ms, expected_shards, ..Self::default() };
    }
}

impl RoutingTable {
    /// Whether a shard stays below its limit despite a reservation, because its nodes are short of memory.
    pub fn pressure_prevents(&self, limits: &BTreeMap<ShardId, u64>) -> bool {
        self.shards.iter().any(|(shard, of)| {
            limits
                .get(shard)
                .is_some_and(|bytes| self.usable_quota(*shard) < of.quota.bytes_max.min(*bytes))
        })
    }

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
            BackupCommand::Release => state.reset_reservation(0),
            BackupCommand::Begin { shards } => state.reset_reservation(shards),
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
    fn a_reservation_of_only_some_shards_is_lost() {
        let limits = BTreeMap::from([(ShardId(0), 7), (ShardId(1), 7)]);
        let reserve = |shard, bytes| BackupCommand::Reserve { shard: ShardId(shard), bytes };
        for (rest, is_held, is_covered) in [
            (vec![reserve(1, 7)], true, true),
            (vec![], false, false),
            (vec![reserve(9, 7)], false, false),
            (vec![BackupCommand::Release, reserve(1, 7)], false, false),
            // Another restore has replaced it.
            (vec![BackupCommand::Begin { shards: 1 }, reserve(1, 7)], true, false),
            (vec![reserve(1, 6)], true, false),
        ] {
            let mut table = RoutingTable::default();
            for shard in limits.keys() {
                table.shards.insert(*shard, ShardPlacement::new(Generation(1), 1, 0, Vec::new()));
            }
            for command in [BackupCommand::Begin { shards: 2 }, reserve(0, 7)].iter().chain(&rest) {
                table.apply_backup(*command, 0);
            }
            table.apply_backup(BackupCommand::Renew { until_unix_ms: 100 }, 0);
            assert_eq!(table.backups.reservation(0).is_some(), is_held, "{rest:?}");
            assert_eq!(table.backups.covers(&limits, 0), is_covered, "{rest:?}");
        }
    }

    #[test]
    fn a_reservation_travels_with_the_table_until_it_expires_or_is_released() {
        let mut table = RoutingTable { level: Level::THREE, ..RoutingTable::default() };
        table.shards.insert(ShardId(0), ShardPlacement::new(Generation(1), 1, 0, Vec::new()));
        table.apply_backup(BackupCommand::Begin { shards: 1 }, 0);
        for shard in [0, 9].map(ShardId) {
            table.apply_backup(BackupCommand::Reserve { shard, bytes: 7 }, 0);
        }
        table.apply_backup(BackupCommand::Renew { until_unix_ms: 100 }, 0);
        let bytes = encode(&table, Some(&table));
        let mut table = decode::<RoutingTable>(&bytes, "table", |table| Some(table)).unwrap();
        assert_eq!(table.backups.reservation(99), Some(&BTreeMap::from([(ShardId(0), 7)])));
        assert_eq!(table.backups.reservation(100), None);
        table.apply_backup(BackupCommand::Release, 0);
        assert_eq!(table.backups, BackupRestoreState::default());
    }
}
