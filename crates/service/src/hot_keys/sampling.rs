//! Picks operations for the sketches. A request without a sample costs one atomic addition and one load.

use std::collections::BTreeMap;
use std::mem;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use raftcache_base::runtime::random::Random;
use raftcache_core::cluster::hot_key_config::HotKeyConfig;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::database::split_stored_key;
use raftcache_core::types::request::ShardSpan;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{ShardAnswer, ShardId, ShardOp, Slot, TransactionStep};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::load_report::{KeyAccess, LoadReport, Subject};
use super::node_load::OperationMix;
use super::sketch::Sketch;
use crate::request::{Operation, Response};

/// Samples per second of a key at the threshold.
const SAMPLES_AT_THRESHOLD: u64 = 16;
/// A high threshold raises the stride only this far, so that prefixes and large values are still seen.
const THRESHOLD_STRIDE_MAX: u64 = 64;
/// Above this many samples in a period, the stride grows with the load.
const PERIOD_SAMPLES_MAX: u64 = 4096;
const PREFIX_BYTES_MAX: usize = 64;

/// The mean distance between samples, after a period with so many operations.
fn stride(config: &HotKeyConfig, operations: u64) -> u64 {
    let wanted = u64::from(config.threshold_requests_per_second) / SAMPLES_AT_THRESHOLD;
    wanted.clamp(1, THRESHOLD_STRIDE_MAX).max(operations.div_ceil(PERIOD_SAMPLES_MAX))
}

pub(crate) struct KeySampler {
    /// Numbers the operations.
    seen: AtomicU64,
    /// The number of the next operation to sample. Written under the lock.
    next: AtomicU64,
    /// Taken only for samples, and never across an await.
    period: Mutex<Period>,
    seed: u64,
}

struct Period {
    /// The number of its first operation.
    first: u64,
    stride: u64,
    random: Random,
    /// By access, then for keys and for prefixes.
    sketches: [[Sketch; 2]; 2],
    /// Estimated operations.
    slots: BTreeMap<Slot, u64>,
    mix: OperationMix,
}

struct KeySample {
    key: Bytes,
    access: KeyAccess,
    bytes: usize,
    /// The step whose reply counts for this key.
    step: Option<usize>,
}

/// The samples of a running request. They count when it is dropped, so also for a refused or cancelled request.
pub(crate) struct SampledRequest<'a> {
    sampler: &'a KeySampler,
    stride: u64,
    samples: Vec<KeySample>,
}

impl KeySampler {
    pub(super) fn new(seed: u64) -> Self {
        let (stride, random) = (stride(&HotKeyConfig::default(), 0), Random::new(seed));
        let period = Mutex::new(Period {
            first: 0,
            stride,
            random,
            sketches: Default::default(),
            slots: BTreeMap::new(),
            mix: OperationMix::default(),
        });
        KeySampler { seen: AtomicU64::new(0), next: AtomicU64::new(0), period, seed }
    }

    #[inline]
    pub(crate) fn observe(
        &self,
        operation: &Operation,
        span: ShardSpan,
    ) -> Option<SampledRequest<'_>> {
        self.sample(operation).inspect(|sampled| sampled.classify(operation, span))
    }

    #[inline]
    pub(super) fn sample(&self, operation: &Operation) -> Option<SampledRequest<'_>> {
        let steps = operation.weight() as u64;
        let first = self.seen.fetch_add(steps, Ordering::Relaxed);
        let end = first + steps;
        (self.next.load(Ordering::Relaxed) < end).then(|| self.pick(operation, first, end))
    }

    #[cold]
    fn pick(&self, operation: &Operation, first: u64, end: u64) -> SampledRequest<'_> {
        let (mut period, mut samples) = (self.period.lock(), Vec::new());
        let (mut next, stride) = (self.next.load(Ordering::Relaxed), period.stride);
        while next < end {
            // A request that overtook another on the way to the lock takes its samples, spread over its own steps.
            push_samples(operation, (next.abs_diff(first) % (end - first)) as usize, &mut samples);
            // A fixed distance would always hit the same step of a repeated pipeline.
            next += 1 + period.random.bits() % (2 * stride - 1);
        }
        self.next.store(next, Ordering::Relaxed);
        SampledRequest { sampler: self, stride, samples }
    }

    pub(super) fn operations(&self) -> u64 {
        self.seen.load(Ordering::Relaxed)
    }

    /// Returns the counts since the last call.
    pub(super) fn end_period(&self, config: &HotKeyConfig) -> LoadReport {
        let mut period = self.period.lock();
        let seen = self.seen.load(Ordering::Relaxed);
        let requests = seen - mem::replace(&mut period.first, seen);
        period.stride = stride(config, requests);
        // A shorter stride applies at once.
        self.next.fetch_min(seen + 2 * (period.stride - 1), Ordering::Relaxed);
        let sketches = mem::take(&mut period.sketches);
        drop(period);
        LoadReport {
            requests,
            rows: sketches.into_iter().flatten().flat_map(Sketch::into_rows).collect(),
            shards: BTreeMap::new(),
        }
    }

    /// Returns the estimates since the last call.
    pub(super) fn take_mix(&self) -> OperationMix {
        mem::take(&mut self.period.lock().mix)
    }

    /// Returns each shard's estimated operations since the last call.
    pub(super) fn take_shard_counts(&self, table: &RoutingTable) -> BTreeMap<ShardId, u64> {
        let slots = mem::take(&mut self.period.lock().slots);
        let mut shards = BTreeMap::new();
        for (slot, count) in slots {
            if let Some(shard) = table.owner(slot) {
                *shards.entry(shard).or_default() += count;
            }
        }
        shards
    }
}

fn allows_followers(operation: &Operation) -> bool {
    let consistency = match operation {
        Operation::Multi(multi) => &multi.consistency,
        Operation::Shard(ShardOp::Read { consistency, .. }) => consistency,
        _ => return false,
    };
    consistency.any_replica()
}

fn is_atomic_over_slots(operation: &Operation, span: ShardSpan) -> bool {
    let Operation::Multi(multi) = operation else { return false };
    let others = multi.steps.iter().flat_map(|step| step.other_keys());
    let keys = multi.steps.iter().filter_map(|step| step.key()).chain(others);
    // One such command takes its whole pipeline to the coordinator.
    let spans = |step: &TransactionStep| !step.other_keys().is_empty() && spans_slots(step.keys());
    (!multi.is_pipeline() || span == ShardSpan::Whole || multi.steps.iter().any(spans))
        && spans_slots(keys.chain(multi.watches().iter().map(|watch| &watch.key)))
}

fn spans_slots<'a>(keys: impl Iterator<Item = &'a Bytes>) -> bool {
    let mut slots = keys.map(|key| slot_of(key));
    slots.next().is_some_and(|first| slots.any(|slot| slot != first))
}

/// Adds a sample for each key of a step. The first key gets all bytes.
fn push_samples(operation: &Operation, at: usize, samples: &mut Vec<KeySample>) {
    let (key, others, is_write, bytes) = match operation {
        Operation::Multi(multi) => {
            let Some(step) = multi.steps.get(at) else { return };
            (step.key(), step.other_keys(), step.write().is_some(), step.payload_bytes())
        }
        Operation::Shard(single) => {
            let (others, is_write) = match single {
                ShardOp::Write(write) => (write.command.other_keys(), true),
                ShardOp::Read { query, .. } => (query.other_keys(), false),
                ShardOp::GetOrFill(_) => (&[][..], false),
            };
            (operation.first_key(), others, is_write, single.payload_bytes())
        }
        Operation::Scan(_)
        | Operation::Keys(_)
        | Operation::Size { .. }
        | Operation::Flush { .. }
        | Operation::KillScripts => return,
    };
    let access = if is_write { KeyAccess::Write } else { KeyAccess::Read };
    let sample = |key: &Bytes, bytes, step| KeySample { key: key.clone(), access, bytes, step };
    samples.extend(key.map(|key| sample(key, bytes, Some(at))));
    samples.extend(others.iter().map(|key| sample(key, 0, None)));
}

impl SampledRequest<'_> {
    /// Adds the samples to the `OperationMix`.
    #[cold]
    pub(super) fn classify(&self, operation: &Operation, span: ShardSpan) {
        // The further keys of a step follow its first one.
        let steps = self.samples.chunk_by(|_, next| next.step.is_none());
        let spans =
            |step: &&[KeySample]| step.len() > 1 && spans_slots(step.iter().map(|of| &of.key));
        let spanning = match is_atomic_over_slots(operation, span) {
            true => self.samples.len(),
            false => steps.filter(spans).flatten().count(),
        };
        let mut period = self.sampler.period.lock();
        period.mix.spanning += self.stride * spanning as u64;
        if allows_followers(operation) {
            let reads = self.samples.iter().filter(|sample| sample.access == KeyAccess::Read);
            period.mix.follower_reads += self.stride * reads.count() as u64;
        }
    }

    /// Adds the bytes of the replies.
    #[cold]
    pub(crate) fn answered(mut self, response: &Response) {
        for sample in &mut self.samples {
            let answer = sample.step.and_then(|at| match response {
                Response::Shard(answer) => Some(answer),
                Response::Multi(answers) => answers.get(at)?.as_ref().ok(),
                Response::Scanned { .. } | Response::Size(_) => None,
            });
            sample.bytes += answer.map_or(0, ShardAnswer::payload_bytes);
        }
    }
}

impl Drop for SampledRequest<'_> {
    fn drop(&mut self) {
        let mut period = self.sampler.period.lock();
        for &KeySample { ref key, access, bytes, .. } in &self.samples {
            *period.slots.entry(slot_of(key)).or_default() += self.stride;
            let (database, key) = split_stored_key(key);
            let database = database.number();
            let mut add = |name: &[u8], is_prefix: bool| {
                let hash = xxh3_64_with_seed(name, self.sampler.seed).wrapping_add(database.into());
                let subject = || Subject { access, is_prefix, database, name: name.to_vec() };
                let sketch = &mut period.sketches[access as usize][usize::from(is_prefix)];
                sketch.add(hash, self.stride, bytes as u64, subject);
            };
            add(key, false);
            if let Some(colon) = key.iter().take(PREFIX_BYTES_MAX).position(|byte| *byte == b':') {
                add(&key[..=colon], true);
            }
        }
    }
}
