//! How far a restore has come with its queues, so that its repetition writes none again that workers have emptied.
//!
//! The second pass has a fixed order, so two positions describe any number of queues. They are one field in the journal
//! of each database, where a flush removes them with the keys. The field is written before and after each step of the
//! pass, and removed at the end. A request cannot change it together with its keys, so a kill leaves one step in doubt.
//!
//! The field needs `EVAL`, `HSET`, `HMGET`, `HDEL` and `PERSIST` on the journal, and room. Otherwise the command warns,
//! and records nothing.
//!
//! A field for each queue would grow with the data. A script that writes keys and field would leave no step in doubt.
//! But it commits over shards, obeys the limits of clients, and cannot write a large collection at one point.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::bail;
use bytes::Bytes;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{Database, SlotSet};
use serde::{Deserialize, Serialize};
use tokio::sync::SemaphorePermit;
use xxhash_rust::xxh3::xxh3_64;

use super::journal::{REPETITION_MS_MAX, journal_key, read_fields};
use crate::backup::changes::exact_utc;
use crate::backup::key_filter::JOURNAL_KEY;
use crate::backup::manifest::BackupManifest;
use crate::connection::target::Target;
use crate::existing_keys::script_runner::{Refused, ScriptRunner};
use crate::exit::Error;
use crate::redis_server::connection::command;
use crate::{cluster_clock, interrupt};

const FIELD: &str = "checkpoint";
const WRITE: &str = "redis.call('hset', KEYS[1], ARGV[2], ARGV[3]) redis.call('persist', KEYS[1])";
const REMOVE: &str = "redis.call('hdel', KEYS[1], ARGV[2])";

/// A key's part, and its tick there. No key has the default.
pub(super) type Position = (usize, u64);

/// What an interrupted restore has done with a queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum EarlierWrite {
    Certain,
    Possible,
}

#[derive(Clone, Copy, Default, Debug, Serialize, Deserialize)]
struct Checkpoint {
    backup_unix_ms: u64,
    /// A hash of the backup, and of the flags that choose, rename and replace keys.
    restore: u64,
    /// How often the cluster's shards had lost their majority.
    losses: u64,
    begun_unix_ms: u64,
    /// All queues up to here were written, or were equal.
    written: Position,
    /// No later queue was sent. Invariant: not below `written`.
    sent: Position,
}

impl Checkpoint {
    /// After a day or a lost shard, a missing queue may be a new loss.
    fn continued_by(self, new: Checkpoint) -> Self {
        let is_recent = self.begun_unix_ms.abs_diff(new.begun_unix_ms) <= REPETITION_MS_MAX;
        match is_recent && self.losses == new.losses {
            true => self,
            false => Checkpoint { sent: self.sent, ..new },
        }
    }

    fn earlier_write(&self, position: Position) -> Option<EarlierWrite> {
        let write = match position <= self.written {
            true => EarlierWrite::Certain,
            false => EarlierWrite::Possible,
        };
        (position <= self.sent).then_some(write)
    }
}

pub(super) struct Checkpoints {
    scripts: ScriptRunner,
    by_database: BTreeMap<Database, Checkpoint>,
    /// The databases that have the field.
    stored: BTreeSet<Database>,
    is_writing: bool,
    /// A queue was left or refused, so `written` stays.
    has_gap: bool,
    step: Option<SemaphorePermit<'static>>,
}

impl Checkpoints {
    /// Reads those of the `databases` that get queues. `flags` describe the command. Unless it `is_writing`, it only
    /// follows an interrupted restore.
    ///
    /// # Errors
    /// If that restore had another backup or other flags.
    pub async fn read(
        target: &Target,
        manifest: &BackupManifest,
        flags: &str,
        mut databases: BTreeSet<Database>,
        closed_slots: &SlotSet,
        is_writing: bool,
    ) -> anyhow::Result<Self> {
        let mut all = Checkpoints {
            scripts: ScriptRunner::new(target),
            by_database: BTreeMap::new(),
            stored: BTreeSet::new(),
            is_writing,
            has_gap: false,
            step: None,
        };
        databases.retain(|database| !closed_slots.contains(slot_of(&journal_key(*database))));
        if databases.is_empty() {
            return Ok(all);
        }
        let digests = Vec::from_iter(manifest.parts.iter().map(|part| part.digest));
        let shards = target.page().await?.table.shards;
        let new = Checkpoint {
            backup_unix_ms: manifest.begun_unix_ms,
            restore: xxh3_64(format!("{digests:?} {flags}").as_bytes()),
            losses: shards.iter().map(|it| u64::from(it.generation.0.saturating_sub(1))).sum(),
            begun_unix_ms: cluster_clock::now_ms(),
            ..Checkpoint::default()
        };
        for database in databases {
            let found = read_fields(&all.scripts, database, vec![FIELD.to_owned()]).await;
            let found = Refused::split(found)?.unwrap_or_else(|refused| {
                all.stop_writing(&refused.0);
                Vec::new()
            });
            let Some(text) = found.into_iter().flatten().next() else {
                all.by_database.insert(database, new);
                continue;
            };
            let old = serde_json::from_str::<Checkpoint>(&text).ok();
            let Some(old) = old.filter(|old| old.restore == new.restore) else {
                let of = old.map_or("another time".to_owned(), |old| exact_utc(old.backup_unix_ms));
                bail!(Error::Usage(format!(
                    "a restore of the keys of {of} into database {database} has not finished, and workers may have \
                     emptied its queues. Repeat it with the same backup and flags, or delete the key {JOURNAL_KEY} to \
                     write those queues again (nothing was restored)"
                )));
            };
            all.by_database.insert(database, old.continued_by(new));
            all.stored.insert(database);
        }
        Ok(all)
    }

    /// The keys that the restore may create beside those of the backup.
    pub fn new_keys(&self) -> Vec<Bytes> {
        let is_new = |database: &Database| self.is_writing && !self.stored.contains(database);
        self.by_database.keys().copied().filter(is_new).map(journal_key).collect()
    }

    pub fn stop_writing(&mut self, why: &str) {
        if std::mem::take(&mut self.is_writing) {
            eprintln!(
                "warning: cannot write {JOURNAL_KEY}, so after an interruption the same command would write emptied queues again: {why}"
            );
        }
    }

    /// Ask before the step of this position begins.
    pub fn earlier_write(&self, database: Database, position: Position) -> Option<EarlierWrite> {
        self.by_database.get(&database)?.earlier_write(position)
    }

    /// Call it before queues up to these positions can arrive. A signal then waits for `end_step`.
    pub async fn begin_step(&mut self, ends: &BTreeMap<Database, Position>) -> anyhow::Result<()> {
        if self.is_writing && self.step.is_none() {
            self.step = Some(interrupt::defer().await);
        }
        self.advance(ends, false).await
    }

    /// `has_gap` says that a queue of the step was left or refused.
    pub async fn end_step(
        &mut self,
        ends: &BTreeMap<Database, Position>,
        has_gap: bool,
    ) -> anyhow::Result<()> {
        self.has_gap |= has_gap;
        if !self.has_gap {
            self.advance(ends, true).await?;
        }
        self.step = None;
        Ok(())
    }

    async fn advance(
        &mut self,
        ends: &BTreeMap<Database, Position>,
        is_written: bool,
    ) -> anyhow::Result<()> {
        for (&database, &end) in ends {
            let Some(checkpoint) = self.by_database.get_mut(&database) else { continue };
            if end > if is_written { checkpoint.written } else { checkpoint.sent } {
                checkpoint.sent = checkpoint.sent.max(end);
                checkpoint.written = if is_written { end } else { checkpoint.written };
                self.write(database).await?;
            }
        }
        Ok(())
    }

    async fn write(&mut self, database: Database) -> anyhow::Result<()> {
        if !self.is_writing {
            return Ok(());
        }
        let args = command![FIELD, serde_json::to_string(&self.by_database[&database])?];
        match Refused::split(self.scripts.write(WRITE, &[journal_key(database)], args).await)? {
            Ok(_) => _ = self.stored.insert(database),
            Err(refused) => self.stop_writing(&refused.0),
        }
        Ok(())
    }

    /// Call it once all keys are counted.
    pub async fn remove(&self) -> anyhow::Result<()> {
        for database in &self.stored {
            let keys = [journal_key(*database)];
            if let Err(refused) =
                Refused::split(self.scripts.write(REMOVE, &keys, command![FIELD]).await)?
            {
                eprintln!(
                    "warning: delete the key {JOURNAL_KEY} of database {database}: {refused}"
                );
            }
        }
        Ok(())
    }

    /// Undoes `remove` for a command that fails after it, and so will be repeated.
    pub async fn put_back(&mut self) {
        for database in self.stored.clone() {
            if let Err(error) = self.write(database).await {
                self.stop_writing(&error.to_string());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::EarlierWrite::{Certain, Possible};
    use super::*;

    #[test]
    fn no_write_is_certain_after_a_day_or_a_lost_shard() {
        let new = Checkpoint::default();
        let old = Checkpoint { written: (0, 9), sent: (1, 5), ..new };
        for (new, first) in [
            (Checkpoint { begun_unix_ms: REPETITION_MS_MAX, ..new }, Certain),
            (Checkpoint { begun_unix_ms: REPETITION_MS_MAX + 1, ..new }, Possible),
            (Checkpoint { losses: 1, ..new }, Possible),
        ] {
            let found = [(0, 9), (0, 10), (1, 5), (1, 6)]
                .map(|position| old.continued_by(new).earlier_write(position));
            assert_eq!(found, [Some(first), Some(Possible), Some(Possible), None]);
        }
    }
}
