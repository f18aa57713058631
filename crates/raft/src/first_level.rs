//! Finds the level that a set-aside replica began with. Its log must be replayed under the same rules again, and the
//! routing table has only the genesis of the newest generation.

use std::io;

use openraft::EntryPayload;
use raftcache_core::codec::part_record::ShardEntry;
use raftcache_core::types::{Command, Level, LogKey};
use raftcache_storage::wal::Wal;

use crate::log::recovery::for_each_entry;

/// What a log shows up to its first `SetLevel`.
#[derive(Default)]
struct LevelBounds {
    /// No leader logs a command above its group's level.
    needed: Level,
    raised_to: Option<Level>,
}

impl LevelBounds {
    fn add(&mut self, command: &Command) {
        match command {
            _ if self.raised_to.is_some() => {}
            Command::SetLevel(set) => self.raised_to = Some(set.level),
            _ => self.needed = self.needed.max(command.level()),
        }
    }

    /// A leader raises its group one level at a time. Only builds of level 3 skipped level 2, which gives the clients'
    /// commands of level 1 the same results.
    fn first_level(&self, newest_genesis: Level) -> Level {
        let before = self.raised_to.map_or(Level::MAX, |level| Level(level.0 - 1));
        newest_genesis.min(before).max(self.needed)
    }
}

/// Reads the log of a shard's replica that has no snapshot, up to any damage. Blocks on the disk.
///
/// # Errors
/// If the disk fails, or an entry cannot be decoded.
pub fn first_level(key: LogKey, wal: &dyn Wal, newest_genesis: Level) -> io::Result<Level> {
    let mut bounds = LevelBounds::default();
    for_each_entry(key, wal, 0, |entry| {
        if let EntryPayload::Normal(payload) = entry.payload {
            match ShardEntry::decode(payload.0).map_err(io::Error::other)? {
                ShardEntry::Batch(batch) => {
                    batch.writes.iter().for_each(|write| bounds.add(&write.command))
                }
                _ if bounds.raised_to.is_none() => {
                    bounds.needed = bounds.needed.max(Level::LARGE_REQUESTS)
                }
                _ => {}
            }
        }
        Ok(())
    })?;
    Ok(bounds.first_level(newest_genesis))
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::SetLevel;

    use super::*;

    #[test]
    fn entries_before_an_upgrade_keep_their_level() {
        let raise = |level| Command::SetLevel(SetLevel { level: Level(level) });
        let of_level_2 = || Command::KillScript;
        for (log, newest_genesis, first) in [
            (vec![Command::Tick], 3, 3),
            (vec![Command::Tick], 2, 2),
            (vec![Command::Tick, raise(3)], 3, 2),
            (vec![raise(2), of_level_2(), raise(3)], 3, 1),
            // A forced controller forgot the upgrade.
            (vec![of_level_2()], 1, 2),
        ] {
            let mut bounds = LevelBounds::default();
            log.iter().for_each(|command| bounds.add(command));
            assert_eq!(bounds.first_level(Level(newest_genesis)), Level(first), "{log:?}");
        }
    }
}
