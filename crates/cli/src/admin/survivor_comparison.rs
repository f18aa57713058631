//! Compares the keys that a recovery has found in an open shard with those of the set-aside replica.

use std::time::Duration;

use anyhow::{Context as _, bail};
use raftcache_admin_model::{PresentKeys, ShardRecovery};
use raftcache_base::runtime::clock::now;
use raftcache_client::pb;
use raftcache_client::pb::survivor_value::Part;
use raftcache_client::shared::error_detail::detail_of;
use raftcache_core::collection::Large;
use raftcache_core::shard::machine::{ExportedEntry, ExportedForm};
use raftcache_core::types::{Value, ValueKind};
use serde::Serialize;
use tonic::{Request, Streaming};

use crate::connection::target::Admin;
use crate::existing_keys::saved_value::SavedValue;
use crate::existing_keys::{
    Comparison, DifferenceReport, Differences, KeyComparer, KeyDifference, ValueSummary,
};
use crate::poll::poll_until;

const RETRY_PAUSE: Duration = Duration::from_millis(200);
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// The node reads its replica again if it was not asked for a while.
const LOAD_TIME_MAX: Duration = Duration::from_secs(300);
const ADVICE: &str =
    "to get the replica's value of a key, RENAME the live key and repeat the command\n";

/// The keys that existed, and are not known to be equal. Also as JSON.
#[derive(Debug, Serialize)]
pub(super) struct UnequalKeys {
    #[serde(flatten)]
    differences: Differences,
    uncompared: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    uncompared_because: Option<String>,
}

impl UnequalKeys {
    pub fn is_empty(&self) -> bool {
        self.differences.different + self.uncompared == 0
    }

    pub fn text(&self) -> String {
        let mut text = self.differences.text();
        if let Some(why) = &self.uncompared_because {
            text += &format!("{} keys existed and were NOT COMPARED: {why}\n", self.uncompared);
        }
        if self.is_empty() { text } else { text + ADVICE }
    }
}

pub(super) struct SurvivorComparison {
    comparer: KeyComparer,
    report: DifferenceReport,
    uncompared: u64,
    /// After a failure nothing more is compared, so that the other keys come back without delay.
    failure: Option<String>,
}

impl SurvivorComparison {
    pub fn new(comparer: KeyComparer, report: DifferenceReport) -> Self {
        SurvivorComparison { comparer, report, uncompared: 0, failure: None }
    }

    /// Compares the present keys of one answer. Only the equal ones stay counted in it.
    pub async fn add(&mut self, admin: &mut Admin, part: &mut ShardRecovery) {
        let mut unchecked = std::mem::take(&mut part.present);
        for keys in std::mem::take(&mut part.present_keys) {
            if self.failure.is_some() {
                break;
            }
            let count = keys.key_hashes.len() as u64;
            match Box::pin(self.compare(admin, part, keys)).await {
                Ok(different) => {
                    unchecked = unchecked.saturating_sub(count);
                    part.present += count.saturating_sub(different);
                }
                Err(error) => self.failure = Some(format!("{error:#}")),
            }
        }
        if unchecked > 0 {
            self.uncompared += unchecked;
            self.failure.get_or_insert_with(|| "the node runs an older release".to_owned());
        }
    }

    pub fn finish(self) -> anyhow::Result<UnequalKeys> {
        let SurvivorComparison { report, uncompared, failure, .. } = self;
        Ok(UnequalKeys { differences: report.finish()?, uncompared, uncompared_because: failure })
    }

    /// Returns how many keys differ.
    async fn compare(
        &mut self,
        admin: &mut Admin,
        part: &ShardRecovery,
        PresentKeys { next, key_hashes }: PresentKeys,
    ) -> anyhow::Result<u64> {
        let (shard_id, replica_id) = (part.shard.0.into(), part.replica.0);
        let message = pb::ShardRecoverReadRequest { shard_id, replica_id, next, key_hashes };
        let began = now();
        let values = poll_until(RETRY_PAUSE, async |_| {
            let mut request = Request::new(message.clone());
            request.set_timeout(READ_TIMEOUT);
            match admin.shard_recover_read(request).await {
                Ok(values) => Ok(Some(values.into_inner())),
                Err(status)
                    if detail_of(&status).is_some_and(|detail| detail.retryable)
                        && began.elapsed() < LOAD_TIME_MAX =>
                {
                    Ok(None)
                }
                Err(status) => bail!("{}", status.message()),
            }
        });
        let entries = read_entries(values.await?).await?;
        let mut different = 0;
        for (entry, comparison) in entries.iter().zip(self.comparer.compare(&entries).await?) {
            let difference = match comparison {
                Comparison::Equal => continue,
                Comparison::Different(difference) => *difference,
                // Such as a queue whose one new job a worker has taken.
                Comparison::Absent => {
                    let why = "it existed during the recovery, so repeat that".to_owned();
                    let saved = SavedValue::decode(entry)?.summary();
                    KeyDifference::new(&entry.key, saved, ValueSummary::ABSENT, why)
                }
            };
            self.report.add(&difference)?;
            different += 1;
        }
        Ok(different)
    }
}

/// One batch of the recovery: small values, or a single large one.
async fn read_entries(
    mut values: Streaming<pb::SurvivorValue>,
) -> anyhow::Result<Vec<ExportedEntry>> {
    let (mut entries, mut unfinished) = (Vec::new(), None);
    loop {
        let value = tokio::time::timeout(READ_TIMEOUT, values.message()).await;
        let value = value.context("the node is silent")??.context("the node has stopped")?;
        let pb::SurvivorValue { stored_key, expire_at_ms, kind, part } = value;
        let (data, form) = match part {
            None => return Ok(entries),
            Some(Part::Flat(data)) => (data, ExportedForm::String),
            Some(Part::Piece(data)) => (data, ExportedForm::Piece),
            Some(Part::Page(page)) => {
                let mut tree = unfinished.take().map_or_else(|| Large::for_page(&page, 0), Ok)?;
                if !tree.absorb(&page)? {
                    unfinished = Some(tree);
                    continue;
                }
                (Default::default(), ExportedForm::Tree(tree))
            }
        };
        let kind = u8::try_from(kind).ok().and_then(ValueKind::from_tag);
        entries.push(ExportedEntry {
            key: stored_key,
            value: Value { data, kind: kind.context("the node sends an unknown kind of value")? },
            form,
            expire_at_ms: (expire_at_ms != 0).then_some(expire_at_ms),
            stale_at_ms: None,
            cost_ms: 0,
            is_kept: false,
        });
    }
}
