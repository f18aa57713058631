//! The hash `raftcache:restored` of a database, which records the collections whose old elements a restore has added.
//!
//! A worker removes the elements of a queue, so the queue itself cannot tell that. The journal lives beside the keys,
//! because it changes atomically with them, and a flush must remove both. A field is the hash of a key. Its value is:
//!
//! ```text
//! DIGEST at UNIX_MS       these old elements were added then
//! DIGEST left|right RANK  the pages before this rank were added
//! ?                       the key has had its old elements, or may have
//! unwritten RUN           that run has left the key; it counts while the field `*` has the same value
//! ```
//!
//! The field `checkpoint` belongs to the module of that name.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raftcache_client::CallReply;
use raftcache_core::shard::machine::{ExportedEntry, ExportedForm};
use raftcache_core::types::database::client_key;
use raftcache_core::types::{CollectionType, Database};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use crate::backup::key_filter::JOURNAL_KEY;
use crate::cluster_clock;
use crate::existing_keys::saved_value::SavedValue;
use crate::existing_keys::script_runner::{Refused, ScriptRunner, items};
use crate::redis_server::connection::command;

/// This field says that a restore has written queues without a field of their own.
pub(super) const UNRECORDED_FIELD: &str = "*";
pub(super) const UNKNOWN_VALUE: &str = "?";
/// The queues that a restore without `--merge` records.
const WRITTEN_MAX: usize = 10_000;
const FIELDS_PER_CALL: usize = 128;
/// For so long, a merge that finds its record is taken as a repetition. A later one may undo another mistake.
pub(super) const REPETITION_MS_MAX: u64 = 24 * 3_600 * 1_000;
const RECORD: &str = "
for at = 2, #ARGV, 2 do
  local old = redis.call('hget', KEYS[1], ARGV[at])
  if not old or old:sub(1, 9) == 'unwritten' then redis.call('hset', KEYS[1], ARGV[at], ARGV[at + 1]) end
end";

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

/// The record of a value whose last page is added now.
pub(super) fn finished(saved: &SavedValue) -> String {
    format!("{} at {}", digest_of(saved), cluster_clock::now_ms())
}

pub(super) fn is_recently_finished(recorded: &str, saved: &SavedValue) -> bool {
    let at_ms = recorded.strip_prefix(&(digest_of(saved) + " at "));
    let at_ms = at_ms.and_then(|text| text.parse::<u64>().ok());
    at_ms.is_some_and(|at_ms| cluster_clock::now_ms().abs_diff(at_ms) <= REPETITION_MS_MAX)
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
    /// The first `WRITTEN_MAX` queues that were sent, without those that were left.
    fields: BTreeMap<Database, BTreeMap<String, String>>,
    count: usize,
    /// Other queues may have been written too.
    has_gaps: bool,
    /// The first collections that were left, and the first whose request has an unknown result.
    left: BTreeSet<(Database, String)>,
    retried: BTreeSet<(Database, String)>,
}

fn place_of(stored_key: &[u8]) -> (Database, String) {
    (Database::of(stored_key), field_of(stored_key))
}

impl WrittenQueues {
    pub fn add(&mut self, entry: &ExportedEntry) -> anyhow::Result<()> {
        let fields = self.fields.entry(Database::of(&entry.key)).or_default();
        if self.count == WRITTEN_MAX {
            self.has_gaps = true;
        } else if let Some(saved) = queue_value(entry)? {
            fields.insert(field_of(&entry.key), finished(&saved));
            self.count += 1;
        }
        Ok(())
    }

    /// For a key whose request has failed, perhaps after its write.
    pub fn note_retry(&mut self, entry: &ExportedEntry) {
        if entry.form != ExportedForm::String && self.retried.len() < WRITTEN_MAX {
            self.retried.insert(place_of(&entry.key));
        }
    }

    /// For a key that exists, and so was not written unless a lost attempt did that.
    pub fn note_present(&mut self, entry: &ExportedEntry, is_equal: bool) {
        let Some(fields) = self.fields.get_mut(&Database::of(&entry.key)) else { return };
        let place = place_of(&entry.key);
        if is_equal || self.retried.len() == WRITTEN_MAX || self.retried.contains(&place) {
            fields.entry(place.1).and_modify(|value| UNKNOWN_VALUE.clone_into(value));
        } else {
            fields.remove(&place.1);
            self.left.extend((self.left.len() < WRITTEN_MAX).then_some(place));
        }
    }

    /// Some queues were refused, and no node tells which.
    pub fn give_up(&mut self) {
        self.has_gaps = true;
        self.fields.values_mut().for_each(BTreeMap::clear);
    }

    /// Returns whether there was anything to record.
    pub async fn record(self, scripts: &ScriptRunner) -> anyhow::Result<bool> {
        Ok(Refused::split(self.write(scripts).await)?.unwrap_or_else(|refused| {
            eprintln!(
                "warning: cannot write {JOURNAL_KEY}, so a later --merge could add the restored elements again: {refused}"
            );
            false
        }))
    }

    async fn write(self, scripts: &ScriptRunner) -> anyhow::Result<bool> {
        let mut has_recorded = false;
        let unwritten = format!("unwritten {:016x}", rand::random::<u64>());
        for (database, mut fields) in self.fields {
            if self.has_gaps {
                let gap = UNRECORDED_FIELD.to_owned();
                // An earlier run may have written the keys that this one has left.
                if read_fields(scripts, database, vec![gap.clone()]).await? == [None] {
                    let left = self.left.iter().filter(|(of, _)| *of == database);
                    fields.extend(left.map(|(_, field)| (field.clone(), unwritten.clone())));
                }
                fields.insert(gap, unwritten.clone());
            }
            let words =
                Vec::from_iter(fields.into_iter().flat_map(|(f, value)| command![f, value]));
            for words in words.chunks(2 * FIELDS_PER_CALL) {
                scripts.write(RECORD, &[journal_key(database)], words.to_vec()).await?;
                has_recorded = true;
            }
        }
        Ok(has_recorded)
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::{Value, ValueKind};

    use super::*;

    #[test]
    fn a_queue_that_differs_after_a_lost_reply_may_have_been_written() {
        let keys = ["left", "lost", "written"];
        let [left, lost, written] = keys.map(|key| ExportedEntry {
            key: key.into(),
            value: Value { data: Bytes::new(), kind: ValueKind::Bytes },
            form: ExportedForm::Piece,
            expire_at_ms: None,
            stale_at_ms: None,
            cost_ms: 0,
            is_kept: false,
        });
        let fields = BTreeMap::from(keys.map(|key| (field_of(key.as_bytes()), key.to_owned())));
        let fields = BTreeMap::from([(Database::ZERO, fields)]);
        let mut queues = WrittenQueues { fields, ..WrittenQueues::default() };
        queues.note_retry(&lost);
        queues.note_retry(&written);
        queues.note_present(&left, false);
        queues.note_present(&lost, false);
        let value =
            |key: &str| queues.fields[&Database::ZERO].get(&field_of(key.as_bytes())).cloned();
        assert_eq!(keys.map(value), [None, Some("?".to_owned()), Some("written".to_owned())]);
        assert_eq!(queues.left, BTreeSet::from([place_of(b"left")]));
    }

    #[test]
    fn an_old_record_proves_no_repetition() {
        let saved = SavedValue::Small("packed".into());
        assert!(is_recently_finished(&finished(&saved), &saved));
        assert!(!is_recently_finished(&format!("{} at 1", digest_of(&saved)), &saved));
    }
}
