//! The hash `raftcache:restored` of a database, which records the collections whose old elements a restore has added.
//!
//! A worker removes the elements of a queue, so the queue itself cannot tell that. The journal lives beside the keys,
//! because it changes atomically with them, and a flush must remove both. A field is the hash of a key. Its value is the
//! digest of the old elements, followed by the list's end and the next rank while pages are left.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raftcache_client::CallReply;
use raftcache_core::shard::machine::{ExportedEntry, ExportedForm};
use raftcache_core::types::database::client_key;
use raftcache_core::types::{CollectionType, Database};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use crate::backup::key_filter::JOURNAL_KEY;
use crate::existing_keys::saved_value::SavedValue;
use crate::existing_keys::script_runner::{Refused, ScriptRunner, items};
use crate::redis_server::connection::command;

/// This field says that a restore has written queues without a field of their own.
pub(super) const UNRECORDED_FIELD: &str = "*";
/// This value says that a restore may have written the key.
const UNKNOWN_VALUE: &str = "?";
/// The queues that a restore without `--merge` records.
const WRITTEN_MAX: usize = 10_000;
const FIELDS_PER_CALL: usize = 128;
const RECORD: &str =
    "for at = 2, #ARGV, 2 do redis.call('hsetnx', KEYS[1], ARGV[at], ARGV[at + 1]) end";

pub(super) fn journal_key(database: Database) -> Bytes {
    database.stored_key(JOURNAL_KEY.into())
}

pub(super) fn field_of(stored_key: &[u8]) -> String {
    format!("{:032x}", xxh3_128(client_key(stored_key)))
}

pub(super) fn digest_of(saved: &SavedValue) -> String {
    let digest = match saved {
        SavedValue::Large(tree) => tree.digest(),
        SavedValue::Small(packed) => xxh3_64(packed),
        SavedValue::String(_) | SavedValue::PagedString(_) => 0,
    };
    format!("{digest:016x}")
}

/// The value of a list, set or sorted set: the types that have pops.
pub(super) fn queue_value(entry: &ExportedEntry) -> anyhow::Result<Option<SavedValue>> {
    use CollectionType::{List, Set, SortedSet};
    let saved = (entry.form != ExportedForm::String).then(|| SavedValue::decode(entry));
    Ok(saved.transpose()?.filter(|it| matches!(it.collection_type(), Some(List | Set | SortedSet))))
}

/// The value of each field.
pub(super) async fn read_fields(
    scripts: &ScriptRunner,
    database: Database,
    fields: Vec<String>,
) -> anyhow::Result<Vec<Option<String>>> {
    let mut read = command!["HMGET"];
    read.extend(fields.into_iter().map(Bytes::from));
    let text = |reply| match reply {
        CallReply::Value(bytes) => Some(String::from_utf8_lossy(&bytes).into_owned()),
        _ => None,
    };
    let values = items(scripts.read_key(&journal_key(database), read).await?)?;
    Ok(values.into_iter().map(text).collect())
}

/// The queues that a restore without `--merge` has written. It records them if other keys differ, because a merge
/// is likely to follow.
#[derive(Default)]
pub(super) struct WrittenQueues {
    fields: BTreeMap<Database, BTreeMap<String, String>>,
    retried: BTreeSet<String>,
    count: usize,
}

impl WrittenQueues {
    pub fn add(&mut self, entry: &ExportedEntry) -> anyhow::Result<()> {
        let database = Database::of(&entry.key);
        if self.count == WRITTEN_MAX {
            self.fields.entry(database).or_insert_with(unrecorded);
        } else if let Some(saved) = queue_value(entry)? {
            self.fields
                .entry(database)
                .or_default()
                .insert(field_of(&entry.key), digest_of(&saved));
            self.count += 1;
            if self.count == WRITTEN_MAX {
                self.give_up();
            }
        }
        Ok(())
    }

    /// For a key that differs, and so was not written unless a lost attempt did that.
    pub fn remove(&mut self, stored_key: &[u8]) {
        if let Some(fields) = self.fields.get_mut(&Database::of(stored_key))
            && !self.retried.contains(&field_of(stored_key))
        {
            fields.remove(&field_of(stored_key));
        } else if let Some(value) = self.value_mut(stored_key) {
            UNKNOWN_VALUE.clone_into(value);
        }
    }

    /// For a key whose request has failed, perhaps after its write.
    pub fn note_retry(&mut self, stored_key: &[u8]) {
        if self.value_mut(stored_key).is_some() {
            self.retried.insert(field_of(stored_key));
        }
    }

    fn value_mut(&mut self, stored_key: &[u8]) -> Option<&mut String> {
        self.fields.get_mut(&Database::of(stored_key))?.get_mut(&field_of(stored_key))
    }

    /// Replaces the records with the statement that they are missing.
    pub fn give_up(&mut self) {
        self.fields.values_mut().for_each(|fields| *fields = unrecorded());
    }

    /// Returns whether there was anything to record.
    pub async fn record(self, scripts: &ScriptRunner) -> anyhow::Result<bool> {
        let mut has_recorded = false;
        for (database, fields) in self.fields {
            let words =
                Vec::from_iter(fields.into_iter().flat_map(|(f, value)| command![f, value]));
            for words in words.chunks(2 * FIELDS_PER_CALL) {
                let written = scripts.write(RECORD, &[journal_key(database)], words.to_vec()).await;
                if let Err(refused) = Refused::split(written)? {
                    eprintln!(
                        "warning: cannot write {JOURNAL_KEY}, so a later --merge could add the restored elements again: {refused}"
                    );
                    return Ok(has_recorded);
                }
                has_recorded = true;
            }
        }
        Ok(has_recorded)
    }
}

fn unrecorded() -> BTreeMap<String, String> {
    BTreeMap::from([(UNRECORDED_FIELD.to_owned(), String::new())])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_that_differs_after_a_lost_reply_may_have_been_written() {
        let fields = ["left", "lost", "written"].map(|key| (field_of(key.as_bytes()), key.into()));
        let fields = BTreeMap::from([(Database::ZERO, fields.into())]);
        let mut queues = WrittenQueues { fields, ..WrittenQueues::default() };
        [&b"lost"[..], b"written"].into_iter().for_each(|key| queues.note_retry(key));
        [b"left", b"lost"].into_iter().for_each(|key| queues.remove(key));
        let values =
            ["left", "lost", "written"].map(|key| queues.value_mut(key.as_bytes()).cloned());
        assert_eq!(values, [None, Some("?".to_owned()), Some("written".to_owned())]);
    }
}
