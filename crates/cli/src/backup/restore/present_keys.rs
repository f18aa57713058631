//! Compares the keys that exist, and merges or names those that differ. A dry run passes all its keys here.

use anyhow::bail;
use bytes::Bytes;
use raftcache_client::CallReply;
use raftcache_core::shard::machine::ExportedEntry;
use raftcache_core::types::SlotSet;
use raftcache_core::types::slot::slot_of;

use super::checkpoint::EarlierWrite;
use super::journal::WrittenQueues;
use super::merger::{KeyOutcome, MergeEnd, Merger};
use super::totals::Restored;
use crate::backup::key_filter::JOURNAL_KEY;
use crate::backup::part_batches::Entries;
use crate::cluster_snapshot::library_name;
use crate::existing_keys::saved_value::SavedValue;
use crate::existing_keys::script_runner::{Refused, UNEXPECTED, items};
use crate::existing_keys::{
    Comparison, DifferenceReport, KeyAction, KeyComparer, KeyDifference, ValueSummary,
};
use crate::redis_server::connection::command;

/// The keys of one merge, which holds their shards meanwhile. A commit over shards costs as much as hundreds of keys.
const MERGED_KEYS_MAX: usize = 512;

pub(super) struct PresentKeys {
    pub comparer: KeyComparer,
    pub report: DifferenceReport,
    pub written_queues: WrittenQueues,
    /// Nobody can read their keys.
    pub closed_slots: SlotSet,
    pub merge: Option<MergeEnd>,
    pub replace: bool,
    pub is_dry_run: bool,
}

fn absent_key(entry: &ExportedEntry, why: &str) -> anyhow::Result<KeyDifference> {
    let saved = SavedValue::decode(entry)?.summary();
    Ok(KeyDifference::new(&entry.key, saved, ValueSummary::ABSENT, why.to_owned()))
}

impl PresentKeys {
    /// Counts some entries of one database. Returns those that are absent, and that the caller has to write.
    pub async fn settle(
        &mut self,
        mut entries: Entries,
        restored: &mut Restored,
    ) -> anyhow::Result<Entries> {
        let is_closed = |entry: &mut ExportedEntry| self.closed_slots.contains(slot_of(&entry.key));
        let mut absent = Vec::from_iter(entries.extract_if(.., is_closed));
        if !self.is_dry_run {
            restored.uncompared += std::mem::take(&mut absent).len() as u64;
        }
        for entries in entries.chunks(MERGED_KEYS_MAX) {
            let found = self.comparer.compare(entries).await?;
            let mut outcomes = Vec::from_iter(found.into_iter().map(KeyOutcome::from));
            if let Some(end) = self.merge {
                let merger = Merger { comparer: &self.comparer, end, is_dry_run: self.is_dry_run };
                Box::pin(merger.merge(entries, &mut outcomes)).await?;
            }
            for (entry, outcome) in entries.iter().zip(outcomes) {
                match outcome {
                    KeyOutcome::Equal => {
                        restored.present += 1;
                        self.written_queues.note_present(entry, true);
                    }
                    KeyOutcome::Absent => absent.push(entry.clone()),
                    KeyOutcome::Written => restored.written += 1,
                    KeyOutcome::Listed(key) => self.list(entry, *key, restored)?,
                }
            }
        }
        if !self.is_dry_run {
            return Ok(absent);
        }
        self.list_absent(absent, KeyAction::Written, "", restored)?;
        Ok(Vec::new())
    }

    /// Counts queues that an interrupted restore has sent, and writes none.
    pub async fn settle_sent(
        &mut self,
        entries: &[ExportedEntry],
        write: EarlierWrite,
        restored: &mut Restored,
    ) -> anyhow::Result<()> {
        for (entry, found) in entries.iter().zip(self.comparer.compare(entries).await?) {
            self.written_queues.add(entry)?;
            let mut key = match found {
                Comparison::Equal => {
                    restored.present += 1;
                    self.written_queues.note_present(entry, true);
                    continue;
                }
                Comparison::Absent => absent_key(entry, "")?,
                Comparison::Different(key) => *key,
            };
            match write {
                EarlierWrite::Certain => key.action = KeyAction::RestoredEarlier,
                EarlierWrite::Possible => {
                    key.why = format!(
                        "an interrupted restore may have written it; if no worker has taken its elements, delete {JOURNAL_KEY} and choose only this key with --match"
                    );
                    self.written_queues.note_retry(entry);
                }
            }
            self.count(entry, &key, restored)?;
        }
        Ok(())
    }

    pub fn list_absent(
        &mut self,
        entries: Entries,
        action: KeyAction,
        why: &str,
        restored: &mut Restored,
    ) -> anyhow::Result<()> {
        for entry in entries {
            let mut key = absent_key(&entry, why)?;
            key.action = action;
            self.list(&entry, key, restored)?;
        }
        Ok(())
    }

    fn list(
        &mut self,
        entry: &ExportedEntry,
        mut key: KeyDifference,
        restored: &mut Restored,
    ) -> anyhow::Result<()> {
        if self.is_dry_run && self.replace && key.action == KeyAction::Left && !key.is_lock() {
            key.action = KeyAction::Replaced;
        }
        self.count(entry, &key, restored)
    }

    fn count(
        &mut self,
        entry: &ExportedEntry,
        key: &KeyDifference,
        restored: &mut Restored,
    ) -> anyhow::Result<()> {
        match key.action {
            KeyAction::Written => restored.written += 1,
            KeyAction::Replaced => restored.replaced += 1,
            KeyAction::Merged => restored.merged += 1,
            KeyAction::RestoredEarlier => restored.restored_earlier += 1,
            KeyAction::Left => {
                restored.differences.different += 1;
                self.written_queues.note_present(entry, false);
            }
        }
        self.report.add(key)
    }

    /// Compares a library with the cluster's of its name, and counts it. Returns false if there is none.
    pub async fn settle_library(
        &self,
        code: &Bytes,
        restored: &mut Restored,
    ) -> anyhow::Result<bool> {
        let name = library_name(code);
        let why = match Refused::split(self.library_code(&name).await)? {
            Ok(None) => return Ok(false),
            Ok(Some(live)) if live == *code => {
                restored.libraries.get_or_insert_default().present += 1;
                return Ok(true);
            }
            Ok(Some(_)) => "has other code in the cluster".to_owned(),
            Err(refused) => format!("cannot be compared: {refused}"),
        };
        let line = format!("\"{}\" {why}", name.escape_ascii());
        restored.libraries.get_or_insert_default().different.push(line);
        Ok(true)
    }

    async fn library_code(&self, name: &Bytes) -> anyhow::Result<Option<Bytes>> {
        let list = command!["FUNCTION", "LIST", "LIBRARYNAME", name, "WITHCODE"];
        for library in items(self.comparer.scripts.call(list).await?)? {
            let CallReply::Map(fields) = library else { bail!(UNEXPECTED) };
            // The code is the last field, and the pattern ignores case.
            if let Some((_, CallReply::Value(code))) = fields.last()
                && library_name(code) == *name
            {
                return Ok(Some(code.clone()));
            }
        }
        Ok(None)
    }
}
