//! Writes one batch of keys. Each key appears whole, in one step, or not at all. A key that exists is compared.

use std::collections::VecDeque;
use std::sync::LazyLock;

use anyhow::{bail, ensure};
use bytes::Bytes;
use raftcache_base::runtime::task::spawn_blocking;
use raftcache_client::pb;
use raftcache_client::pb::error_detail::Outcome;
use raftcache_core::types::SLOTS;
use raftcache_core::types::limits::{BATCH_BYTES_MAX, ORDINARY_ENTRY_STEPS_MAX};
use raftcache_core::types::slot::slot_of;

use super::import_session::{ImportSession, NO_WALL_TIME};
use super::imported_key::{ImportRules, ImportedKey, PreparedKey};
use crate::cluster_clock;
use crate::existing_keys::saved_value::SavedValue;
use crate::existing_keys::{Comparison, KeyAction, KeyComparer, KeyDifference, ValueSummary};
use crate::exit::Error;

/// Refusals that concern a key, and not the cluster.
const OF_ONE_KEY: [&str; 3] = ["invalid_argument", "too_large", "wrong_kind"];
/// A replacing piece is restored, renamed and cleaned up.
const STEPS_OF_STAGED: usize = 3;
/// How often a key is sent that exists at the write, and is gone at the comparison.
const WRITES_MAX: usize = 3;

/// For each slot, a number that is a hash tag of it.
static SLOT_TAGS: LazyLock<Vec<u32>> = LazyLock::new(|| {
    let (mut tags, mut missing, mut number) = (vec![0; usize::from(SLOTS)], SLOTS, 0_u32);
    while missing > 0 {
        number += 1;
        let tag = &mut tags[usize::from(slot_of(number.to_string().as_bytes()).0)];
        missing -= u16::from(std::mem::replace(tag, number) == 0);
    }
    tags
});

/// Each key of a batch is in one field, except that a dry run also lists the `copied` ones.
#[derive(Debug, Default)]
pub(super) struct UploadReport {
    pub copied: u64,
    pub present: u64,
    pub gone: u64,
    pub listed: Vec<KeyDifference>,
    /// The database, the name and the reason.
    pub failed: Vec<(u32, Bytes, String)>,
}

#[derive(Debug)]
pub(super) struct BatchUpload {
    pub session: ImportSession,
    pub rules: ImportRules,
    pub replace: bool,
    pub is_dry_run: bool,
    pub comparer: KeyComparer,
    /// A shard does not know the wall time.
    pub is_relative: bool,
    /// The keys that exist, and wait for their comparison.
    pub present: Vec<PreparedKey>,
    pub report: UploadReport,
}

impl BatchUpload {
    /// # Errors
    /// If the import cannot go on. A problem of one key goes into the report.
    pub async fn run(&mut self, keys: Vec<ImportedKey>) -> anyhow::Result<()> {
        let rules = self.rules;
        let mut prepared;
        (prepared, self.report) = spawn_blocking(move || prepare_all(keys, &rules)).await?;
        if self.is_dry_run {
            return self.preview(prepared).await;
        }
        for _ in 0..WRITES_MAX {
            self.write(prepared).await?;
            prepared = self.compare_present().await?;
        }
        for key in prepared {
            self.fail(key, "a client of the cluster keeps creating and deleting it".to_owned());
        }
        Ok(())
    }

    /// Returns the keys that have expired or were deleted since the write, so that they need another.
    async fn compare_present(&mut self) -> anyhow::Result<Vec<PreparedKey>> {
        let (keys, mut absent) = (std::mem::take(&mut self.present), Vec::new());
        let entries = Vec::from_iter(keys.iter().map(PreparedKey::exported));
        let comparisons = self.comparer.compare(&entries).await?;
        for (key, comparison) in keys.into_iter().zip(comparisons) {
            match comparison {
                Comparison::Equal => self.report.present += 1,
                Comparison::Different(difference) => self.report.listed.push(*difference),
                Comparison::Absent if key.pieces.is_some() => {
                    absent.extend(self.with_piece(key, 0))
                }
                Comparison::Absent => absent.push(key),
            }
        }
        Ok(absent)
    }

    /// Reports what `write` would do.
    async fn preview(&mut self, keys: Vec<PreparedKey>) -> anyhow::Result<()> {
        let entries = Vec::from_iter(keys.iter().map(PreparedKey::exported));
        let comparisons = self.comparer.compare(&entries).await?;
        for ((mut key, entry), comparison) in keys.into_iter().zip(&entries).zip(comparisons) {
            if let Some(loss) = key.loss.take() {
                self.fail(key, loss);
                continue;
            }
            let (mut listed, action) = match comparison {
                Comparison::Equal => {
                    self.report.present += 1;
                    continue;
                }
                Comparison::Different(listed) if self.replace => (*listed, KeyAction::Replaced),
                Comparison::Different(listed) => (*listed, KeyAction::Left),
                Comparison::Absent => {
                    let (saved, live) =
                        (SavedValue::decode(entry)?.summary(), ValueSummary::ABSENT);
                    (KeyDifference::new(&entry.key, saved, live, String::new()), KeyAction::Written)
                }
            };
            listed.action = action;
            self.report.copied += u64::from(action != KeyAction::Left);
            self.report.listed.push(listed);
        }
        Ok(())
    }

    async fn write(&mut self, keys: Vec<PreparedKey>) -> anyhow::Result<()> {
        let mut requests = into_requests(keys);
        while let Some(keys) = requests.pop_front() {
            let message = pb::ImportKeysRequest {
                entries: keys.iter().map(|key| key.entry.clone()).collect(),
                replace_strings: self.replace,
                request_id: None,
                now_unix_ms: if self.is_relative { cluster_clock::now_ms() } else { 0 },
            };
            let results = self.session.send(message, self.rules.source_policy).await?;
            // At the front, so that one upload ends before the next begins: a shard keeps only a few.
            for request in self.record_all(keys, results)? {
                requests.push_front(request);
            }
        }
        Ok(())
    }

    /// Returns the requests for the keys that are not finished.
    fn record_all(
        &mut self,
        keys: Vec<PreparedKey>,
        results: Vec<pb::ImportKeyResult>,
    ) -> anyhow::Result<VecDeque<Vec<PreparedKey>>> {
        let (count, was_relative) = (keys.len(), self.is_relative);
        let (mut unfinished, mut refused) = (Vec::new(), Vec::new());
        for (key, result) in keys.into_iter().zip(results) {
            let Some(pb::Failure { message, detail, .. }) = result.failure else {
                unfinished.extend(self.record(key, &result));
                continue;
            };
            let detail = detail.unwrap_or_default();
            let unknown =
                || Error::Unavailable(format!("{message} (some keys may have been written)"));
            ensure!(detail.outcome() == Outcome::Rejected, unknown());
            match detail.reason.as_str() {
                NO_WALL_TIME if !was_relative => {
                    self.is_relative = true;
                    unfinished.push(key);
                }
                "out_of_memory" => {
                    bail!("{message}; enlarge the cluster with raftcache eviction set")
                }
                reason if !OF_ONE_KEY.contains(&reason) => bail!(Error::Unavailable(message)),
                // A shard refuses all keys of a request for the sake of one.
                _ if count > 1 => refused.push(key),
                _ => self.fail(key, format!("the cluster answers {message}")),
            }
        }
        let (mut requests, second) =
            (into_requests(unfinished), refused.split_off(refused.len() / 2));
        requests.extend([refused, second].into_iter().filter(|half| !half.is_empty()));
        Ok(requests)
    }

    /// Returns the key if it needs another request.
    fn record(
        &mut self,
        mut key: PreparedKey,
        result: &pb::ImportKeyResult,
    ) -> Option<PreparedKey> {
        if result.incomplete {
            return self.with_piece(key, result.next_piece);
        }
        if result.present && self.replace && key.entry.staging_key.is_empty() {
            let tag = SLOT_TAGS[usize::from(slot_of(&key.entry.key).0)];
            key.entry.staging_key =
                format!("raftcache-import:{{{tag}}}:{:016x}", rand::random::<u64>()).into();
            return Some(key);
        }
        match key.loss.take() {
            // Also for a key that is kept: it may come from an earlier run.
            Some(loss) => self.fail(key, loss),
            None if !result.present => self.report.copied += 1,
            None => self.present.push(key),
        }
        None
    }

    fn with_piece(&mut self, mut key: PreparedKey, number: u64) -> Option<PreparedKey> {
        match key.pieces.as_mut().map(|pieces| pieces.piece(number)) {
            Some(Ok(piece)) => {
                key.entry.value = piece;
                return Some(key);
            }
            Some(Err(error)) => self.fail(key, error.to_string()),
            None => self.fail(key, "the shard found the value damaged".to_owned()),
        }
        None
    }

    fn fail(&mut self, key: PreparedKey, why: String) {
        self.report.failed.push((key.entry.database, key.entry.key, why));
    }
}

fn prepare_all(keys: Vec<ImportedKey>, rules: &ImportRules) -> (Vec<PreparedKey>, UploadReport) {
    let (mut prepared, mut report) = (Vec::with_capacity(keys.len()), UploadReport::default());
    let now_ms = cluster_clock::now_ms();
    for imported in keys {
        let (database, key) = (imported.database, imported.key.clone());
        match rules.prepare(imported, now_ms) {
            Ok(Some(key)) => prepared.push(key),
            Ok(None) => report.gone += 1,
            Err(error) => report.failed.push((database, key, format!("{error:#}"))),
        }
    }
    (prepared, report)
}

/// A value of several pieces, or above the size of a log entry, goes alone.
fn into_requests(keys: Vec<PreparedKey>) -> VecDeque<Vec<PreparedKey>> {
    let (mut requests, mut steps, mut bytes) = (VecDeque::<Vec<_>>::new(), 0, 0);
    for key in keys {
        let pb::ImportKeyEntry { key: name, value, staging_key, .. } = &key.entry;
        let own_steps = if staging_key.is_empty() { 1 } else { STEPS_OF_STAGED };
        let own_bytes =
            if key.pieces.is_some() { BATCH_BYTES_MAX } else { name.len() + value.len() };
        (steps, bytes) = (steps + own_steps, bytes + own_bytes);
        match requests.back_mut() {
            Some(last) if steps <= ORDINARY_ENTRY_STEPS_MAX && bytes <= BATCH_BYTES_MAX => {
                last.push(key)
            }
            _ => {
                requests.push_back(vec![key]);
                (steps, bytes) = (own_steps, own_bytes);
            }
        }
    }
    requests
}
