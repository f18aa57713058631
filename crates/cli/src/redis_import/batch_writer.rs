//! Gathers keys into batches, keeps several in flight, and counts their results.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use raftcache_admin_model::{ImportCheck, StatusPage};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::task::spawn;
use raftcache_client::{Client, pb};
use raftcache_core::cluster::quota_policy::CacheLimit;
use raftcache_core::types::limits::{BATCH_BYTES_MAX, ORDINARY_ENTRY_STEPS_MAX, UPLOADS_MAX};
use raftcache_core::types::{Generation, ShardId};
use tokio_util::task::AbortOnDropHandle;

use super::batch_upload::{BatchUpload, UploadReport};
use super::import_session::{ImportNode, ImportSession};
use super::imported_key::ImportRules;
pub(crate) use super::imported_key::{ImportedKey, ImportedValue};
use super::replication::delete_existing;
use super::totals::ImportTotals;
use super::{ImportOptions, RETRY_PAUSE, RETRY_TIME_MAX};
use crate::cluster_clock;
use crate::connection::target::{Target, json, refused};
use crate::data::keys::connect;
use crate::existing_keys::{DifferenceReport, KeyAction, KeyComparer};
use crate::exit;
use crate::key_report::name_key;

const BATCHES_IN_FLIGHT: usize = 6;
const _: () = assert!(BATCHES_IN_FLIGHT <= UPLOADS_MAX);
/// A larger batch is finished before the next key is read, so the command holds one huge value at a time.
const HUGE_BYTES: usize = 8 << 20;
const EVICTION_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Clocks that differ by less count as equal, and deadlines are copied unchanged.
const CLOCK_TOLERANCE_MS: u64 = 1_000;

type UploadTask = AbortOnDropHandle<Option<(BatchUpload, anyhow::Result<()>)>>;

/// Keys are written in any order until `flush`.
pub(crate) struct BatchWriter {
    pub client: Client,
    pub totals: ImportTotals,
    pub(super) replace: bool,
    pub(super) rules: ImportRules,
    pub(super) comparer: KeyComparer,
    differences: DifferenceReport,
    allow_eviction: bool,
    /// Has the addresses of all nodes.
    target: Target,
    /// The eviction counters at the start.
    before: ImportCheck,
    /// The generation of each shard when it was first seen.
    generations: BTreeMap<ShardId, Generation>,
    checked_at: Instant,
    batch: Vec<ImportedKey>,
    batch_bytes: usize,
    idle: Vec<ImportSession>,
    /// Awaited in order. So while one is retried, few others push its reply out of the shard's memory.
    in_flight: VecDeque<UploadTask>,
}

impl BatchWriter {
    pub(super) async fn connect(target: &Target, options: &ImportOptions) -> anyhow::Result<Self> {
        let differences = DifferenceReport::new(&options.differences, "source")?;
        let page = Box::pin(target.diagnosed_page()).await?;
        crate::admin::shard_recovery::refuse_closed(&page.table, "imported")?;
        cluster_clock::synchronize(target).await?;
        let mut nodes = ImportNode::find_all(target, &page).await?;
        let addrs = nodes.iter().map(|node| node.addr.clone()).collect();
        let target = Target { addrs, ..target.clone() };
        let (before, _) = usage(&target).await?;
        let value_bytes_max = nodes[0].value_bytes_max;
        let session = |_| {
            nodes.rotate_left(1);
            ImportSession::new(nodes.clone(), target.timeout)
        };
        Ok(BatchWriter {
            idle: (0..BATCHES_IN_FLIGHT).map(session).collect(),
            client: Box::pin(connect(&target)).await?,
            totals: ImportTotals { dry_run: options.is_dry_run, ..ImportTotals::default() },
            replace: options.replace,
            comparer: KeyComparer::new(&target).with_exact_ttls(),
            differences,
            rules: ImportRules {
                value_bytes_max,
                collection_bytes_max: before.collection_bytes_max,
                shift_ms: 0,
                source_policy: Default::default(),
            },
            allow_eviction: options.allow_eviction || options.is_dry_run,
            target,
            before,
            generations: page.table.shards.iter().map(|of| (of.shard, of.generation)).collect(),
            checked_at: now(),
            batch: Vec::new(),
            batch_bytes: 0,
            in_flight: VecDeque::new(),
        })
    }

    /// Deletes the keys that `--delete-existing` selects. Without that flag, counts all: an earlier import may have left some that
    /// the source has deleted since.
    pub(super) async fn prepare_cluster(
        &mut self,
        options: &ImportOptions,
        database: Option<u32>,
    ) -> anyhow::Result<()> {
        if options.deletes_existing {
            return Box::pin(delete_existing(&self.target, options, database)).await;
        }
        self.totals.keys_before =
            Some(self.before.usage.held(CacheLimit::Entries).into_values().sum());
        Ok(())
    }

    /// # Errors
    /// If the list of the keys that differ cannot be written.
    pub(super) fn finish(self) -> anyhow::Result<ImportTotals> {
        let replaced = self.differences.count(KeyAction::Replaced);
        Ok(ImportTotals { replaced, differences: self.differences.finish()?, ..self.totals })
    }

    /// Later keys keep their remaining times, although the source's clock is `offset_ms` ahead of the cluster's.
    pub(super) async fn set_source_clock(&mut self, offset_ms: i64) -> anyhow::Result<()> {
        self.send_batch().await?;
        let shift_ms = offset_ms.saturating_neg();
        self.rules.shift_ms =
            if shift_ms.unsigned_abs() < CLOCK_TOLERANCE_MS { 0 } else { shift_ms };
        Ok(())
    }

    /// Waits while too many keys are in flight.
    ///
    /// # Errors
    /// If the import cannot go on. A key that the cluster cannot hold is named and counted instead.
    pub async fn push(&mut self, key: ImportedKey) -> anyhow::Result<()> {
        self.batch_bytes += key.bytes();
        self.batch.push(key);
        if self.batch_bytes > HUGE_BYTES {
            Box::pin(self.flush()).await?;
        } else if self.batch_bytes >= BATCH_BYTES_MAX
            || self.batch.len() == ORDINARY_ENTRY_STEPS_MAX
        {
            Box::pin(self.send_batch()).await?;
            if now() - self.checked_at >= EVICTION_CHECK_INTERVAL {
                self.check_eviction().await?;
            }
        }
        Ok(())
    }

    /// Waits until all keys are written and counted, and checks for evictions.
    pub async fn flush(&mut self) -> anyhow::Result<()> {
        self.send_batch().await?;
        while !self.in_flight.is_empty() {
            self.finish_oldest().await?;
        }
        self.check_eviction().await
    }

    /// Names a key that is not copied whole, and counts it.
    pub fn fail(&mut self, database: u32, key: &[u8], why: &str) -> anyhow::Result<()> {
        self.totals.failed += 1;
        Ok(name_key(database, key, why)?)
    }

    /// Fails if the cluster has lost a shard's keys since the start (INV-7), or has evicted one without permission.
    pub async fn check_eviction(&mut self) -> anyhow::Result<()> {
        let (after, page) = Box::pin(usage(&self.target)).await?;
        for of in &page.table.shards {
            ensure!(
                of.generation <= *self.generations.entry(of.shard).or_insert(of.generation),
                "shard {} lost its keys meanwhile; run the import again",
                of.shard.0
            );
        }
        let evicted = after.usage.evicted_since(&self.before.usage);
        self.totals.evicted = self.totals.evicted.max(evicted.into_values().sum());
        self.checked_at = now();
        ensure!(
            self.allow_eviction || self.totals.evicted == 0,
            "the cluster is full; enlarge it with raftcache eviction set, or pass --allow-eviction"
        );
        Ok(())
    }

    async fn send_batch(&mut self) -> anyhow::Result<()> {
        if self.batch.is_empty() {
            return Ok(());
        }
        if self.idle.is_empty() {
            self.finish_oldest().await?;
        }
        let mut upload = BatchUpload {
            session: self.idle.pop().context("an earlier batch has failed")?,
            rules: self.rules,
            replace: self.replace,
            is_dry_run: self.totals.dry_run,
            comparer: self.comparer.clone(),
            is_relative: false,
            present: Vec::new(),
            report: UploadReport::default(),
        };
        let keys = std::mem::take(&mut self.batch);
        self.batch_bytes = 0;
        self.in_flight.push_back(AbortOnDropHandle::new(spawn("import batch", async move {
            let result = upload.run(keys).await;
            (upload, result)
        })));
        Ok(())
    }

    async fn finish_oldest(&mut self) -> anyhow::Result<()> {
        let Some(task) = self.in_flight.front_mut() else { return Ok(()) };
        let ended = task.await;
        self.in_flight.pop_front();
        let (BatchUpload { session, report, .. }, result) =
            ended?.context("a batch has panicked")?;
        self.idle.push(session);
        self.totals.copied += report.copied;
        self.totals.present += report.present;
        self.totals.gone += report.gone;
        for key in &report.listed {
            self.totals.differences.different += u64::from(key.action == KeyAction::Left);
            self.differences.add(key)?;
        }
        for (database, key, why) in report.failed {
            self.fail(database, &key, &why)?;
        }
        result
    }
}

async fn usage(target: &Target) -> anyhow::Result<(ImportCheck, StatusPage)> {
    let began = now();
    loop {
        let attempt = async {
            let request = target.request(pb::RestoreCheckRequest::default());
            let (mut admin, page) = target.first_node(&|_| Ok(())).await?;
            let answer =
                admin.restore_check(request).await.map_err(|status| refused(&status, "checked"))?;
            anyhow::Ok((json(&answer.into_inner().json)?, page))
        };
        match attempt.await {
            Err(error)
                if exit::code(&error) == exit::UNAVAILABLE && now() - began < RETRY_TIME_MAX =>
            {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            result => return result,
        }
    }
}
