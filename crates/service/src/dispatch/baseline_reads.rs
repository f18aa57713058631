//! Reads several shards at one point in time, usually without holding them (INV-9).
//!
//! A *baseline* is a log index that a shard had applied before a round of reads began. If no key has changed since its
//! shard's baseline, all had their values at that beginning. Half a batch cannot show: once one shard has finished it,
//! the others have prepared it, and the round waits for their locks.
//!
//! An expiry is a change only once the shard's log has passed the deadline, and a check does not make it do so. A round
//! that keeps earlier results therefore *probes* the keys that may be due by now. Otherwise a key or a hash field would
//! outlive those of other shards that have the same deadline.

use std::collections::BTreeMap;
use std::iter::repeat;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use raftcache_base::reply_budget::is_over_budget;
use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::shard::keyspace::hash_key;
use raftcache_core::shard::machine::version_epoch;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::commands::LastChange;
use raftcache_core::types::limits::ORDINARY_ENTRY_STEPS_MAX;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{
    Answer, CollectionType, Command, Consistency, Error, Freshness, GetRange, Inspect, Query,
    Reason, Reply, ShardAnswer, ShardId, Transaction, TransactionStep,
};

use crate::dispatch::dispatcher::{Dispatcher, ShardRequest};
use crate::dispatch::indexed::Indexed;
use crate::dispatch::multi::{is_too_much_work, queries_of, refuse_behind_first, result_of_step};
use crate::request::{Caller, ShardSpan, StepResult};
use crate::routing::local_group::LocalGroup;
use crate::routing::router::Route;
use crate::safeguards::ServiceSafeguards as _;

/// Rounds before the reads join a batch.
pub(super) const ROUNDS_MAX: usize = 3;
/// Keys of one `LastChange`.
const CHECKED_KEYS_MAX: usize = 4 * 1024;
/// More than the clocks of two leaders differ.
const TTL_MARGIN: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct ReadBaseline {
    /// A new generation has another log, and a higher version epoch.
    epoch: u32,
    index: u64,
}

impl ReadBaseline {
    pub(super) fn of(freshness: &Freshness) -> Self {
        ReadBaseline { epoch: version_epoch(freshness.version), index: freshness.index }
    }
}

/// The latest baseline of each shard. Held for moments.
#[derive(Debug, Default)]
pub(crate) struct ReadBaselines(Mutex<BTreeMap<ShardId, ReadBaseline>>);

impl ReadBaselines {
    pub(super) fn all(&self) -> BTreeMap<ShardId, ReadBaseline> {
        self.0.lock().clone()
    }

    pub(super) fn learn(&self, baselines: impl Iterator<Item = (ShardId, ReadBaseline)>) {
        self.0.lock().extend(baselines);
    }
}

/// Whether the read at a place is the first of its command. A pipeline may be cut there.
pub(super) type BeginsCommand<'a> = &'a (dyn Fn(usize) -> bool + Sync);

/// The queries for the last change of some keys of a shard.
pub(super) fn checks_of(table: &RoutingTable, shard: ShardId, keys: &[&Bytes]) -> Vec<Query> {
    let seed = table.shards.get(&shard).map_or(0, |placement| placement.hash_seed);
    Vec::from_iter(keys.chunks(CHECKED_KEYS_MAX).map(|keys| {
        let hashed = keys.iter().map(|key| (hash_key(key, seed), slot_of(key)));
        Query::LastChange(Arc::new(LastChange::new(keys[0].clone(), seed, hashed)))
    }))
}

/// The reads of one shard.
struct BaselinePart {
    shard: ShardId,
    reads: Indexed<Query>,
    checks: Vec<Query>,
    baseline: Option<ReadBaseline>,
    /// Empty until they are read, and once they are outdated.
    results: Vec<StepResult>,
    /// Its results are errors, which need no validation.
    has_failed: bool,
}

impl BaselinePart {
    fn new(table: &RoutingTable, shard: ShardId, reads: Indexed<Query>) -> Self {
        let keys = Vec::from_iter(reads.items.iter().flat_map(Query::keys));
        let checks = checks_of(table, shard, &keys);
        BaselinePart {
            shard,
            reads,
            checks,
            baseline: None,
            results: Vec::new(),
            has_failed: false,
        }
    }

    fn discard_results(&mut self, caller: &Caller) {
        discard(&mut self.results, caller);
    }

    /// Short reads that expire the due keys and fields of the results, which are at most `age` old.
    fn probes(&self, age: Duration) -> Vec<Query> {
        let empty_range = |key| Query::GetRange(GetRange { key, start: 1, end: 0 });
        let inspect = |key| Query::Inspect(Inspect { key });
        let shows_fields = |query: &Query| {
            matches!(query, Query::Call(_)) && !is_disabled(Safeguard::DueFieldsProbed)
        };
        let mut probes = Vec::new();
        for (query, result) in self.reads.items.iter().zip(&self.results) {
            match (may_be_due(result, age), query.is_use()) {
                // A read of a string does not look at the deadlines of fields.
                (true, true) if shows_fields(query) => {
                    probes.extend(query.keys().cloned().map(inspect));
                }
                (true, true) => probes.extend(query.keys().cloned().map(empty_range)),
                // The key must stay idle.
                (true, false) => probes.push(query.clone()),
                (false, _) => {}
            }
        }
        probes
    }

    /// Whether the results held at the baseline, by the answers to `checks`. Moves the baseline, and drops outdated
    /// results.
    fn validate(&mut self, checked: Vec<StepResult>, caller: &Caller) -> Result<bool, Error> {
        let (mut changed, mut until) = (None, ReadBaseline { epoch: u32::MAX, index: u64::MAX });
        for result in checked {
            let ShardAnswer::Read { answer: Answer::Size(index), freshness } = result? else {
                return Err(ShardAnswer::mismatch());
            };
            let at = ReadBaseline::of(&freshness);
            (changed, until) = (changed.max(Some(ReadBaseline { index, ..at })), until.min(at));
        }
        let is_unchanged = |at: ReadBaseline| changed <= Some(at) && at <= until;
        let baseline_holds = self.baseline.replace(until).is_some_and(is_unchanged)
            || is_disabled(Safeguard::BaselinesFirst);
        let is_current = self.results.iter().all(|result| match result {
            Ok(ShardAnswer::Read { freshness, .. }) => is_unchanged(ReadBaseline::of(freshness)),
            // An error such as `WrongKind` has no index, but it came between the baseline and the check.
            _ => baseline_holds,
        });
        if !is_current {
            self.discard_results(caller);
        }
        Ok(is_current && baseline_holds)
    }
}

/// Whether a result shows a key that may have reached its deadline within `age`. Not all results have a TTL.
fn may_be_due(result: &StepResult, age: Duration) -> bool {
    let ttl_ms = match result {
        Ok(ShardAnswer::Read { answer: Answer::Value(Some(found)), .. }) => found.ttl_ms,
        // A hash ends with its last field.
        Ok(ShardAnswer::Read { answer: Answer::Meta(Some(meta)), .. })
            if meta.collection.is_some_and(|value| value.of == CollectionType::Hash) =>
        {
            return true;
        }
        Ok(ShardAnswer::Read { answer: Answer::Meta(Some(meta)), .. }) => meta.ttl_ms,
        Ok(ShardAnswer::Read { answer, .. }) => return answer.hit() != Some(false),
        Ok(_) => None,
        Err(error) => return error.reason == Reason::WrongKind,
    };
    ttl_ms.is_some_and(|ttl_ms| Duration::from_millis(ttl_ms) <= age + TTL_MARGIN)
}

/// Drops results, and releases their reply budget.
pub(super) fn discard(results: &mut Vec<StepResult>, caller: &Caller) {
    let lengths = results.drain(..).flatten().map(|answer| answer.payload_bytes());
    lengths.filter(|bytes| *bytes > 0).for_each(|bytes| caller.budget.release(bytes));
}

impl<G: LocalGroup> Dispatcher<G> {
    /// Whether `read_commands_at_once` can serve reads that take several rounds.
    pub(super) fn may_read_at_once(&self, queries: &[Query], consistency: Consistency) -> bool {
        queries.len() > 1
            && !consistency.any_replica()
            && self.can_coordinate()
            && !is_disabled(Safeguard::CommandReadsAtOnce)
    }

    /// `reads_at_once` for whole commands on one shard.
    pub(super) async fn read_commands_at_once(
        &self,
        queries: Vec<Query>,
        consistency: Consistency,
        caller: &Caller,
    ) -> Vec<StepResult> {
        let steps = queries.into_iter().map(TransactionStep::Read).collect();
        self.read_steps_at_once(steps, &|_| false, consistency, caller).await
    }

    /// `reads_at_once` for steps that are not split yet.
    pub(super) async fn read_steps_at_once(
        &self,
        steps: Vec<TransactionStep>,
        begins_command: BeginsCommand<'_>,
        consistency: Consistency,
        caller: &Caller,
    ) -> Vec<StepResult> {
        let table = self.router.table();
        let owner = |step: &TransactionStep| {
            Some(step.key().and_then(|key| table.owner(slot_of(key))).unwrap_or_default())
        };
        let owners = Vec::from_iter(steps.iter().map(owner));
        let parts = Indexed::whole(steps).split(&owners);
        self.reads_at_once(&table, parts, begins_command, consistency, caller).await
    }

    /// The results of linearizable reads, by place. `parts` were split by `table`, and have no writes. A shard that fails
    /// fails only its own reads.
    pub(super) fn reads_at_once<'a>(
        &'a self,
        table: &'a Arc<RoutingTable>,
        parts: Vec<(ShardId, Indexed<TransactionStep>)>,
        begins_command: BeginsCommand<'a>,
        consistency: Consistency,
        caller: &'a Caller,
    ) -> BoxFuture<'a, Vec<StepResult>> {
        let mut parts =
            Vec::from_iter(parts.into_iter().map(|(shard, Indexed { indices, items })| {
                BaselinePart::new(table, shard, Indexed { indices, items: queries_of(items) })
            }));
        Box::pin(async move {
            let stands = self.read_by_baselines(table, &mut parts, consistency, caller).await;
            let (mut results, mut unread) = (Vec::with_capacity(parts.len()), Vec::new());
            for mut part in parts {
                if stands || part.has_failed {
                    results.push(Indexed { indices: part.reads.indices, items: part.results });
                } else {
                    part.discard_results(caller);
                    unread.extend(part.reads.indices.into_iter().zip(part.reads.items));
                }
            }
            if !unread.is_empty() {
                unread.sort_unstable_by_key(|(index, _)| *index);
                let (indices, items) = unread.into_iter().unzip();
                let renewed = (!results.is_empty()).then(|| caller.renewed());
                let caller = renewed.as_deref().unwrap_or(caller);
                let reads = Indexed { indices, items };
                results.push(Box::pin(self.read_in_batches(reads, begins_command, caller)).await);
            }
            Indexed::merge(results)
        })
    }

    /// Whether the parts have results of one point in time.
    async fn read_by_baselines(
        &self,
        table: &Arc<RoutingTable>,
        parts: &mut [BaselinePart],
        consistency: Consistency,
        caller: &Caller,
    ) -> bool {
        {
            let baselines = self.baselines.0.lock();
            parts.iter_mut().for_each(|part| part.baseline = baselines.get(&part.shard).copied());
        }
        let (began, spans_shards) = (now(), parts.len() > 1);
        for _ in 0..ROUNDS_MAX {
            let renewed = parts.iter().any(|part| part.has_failed).then(|| caller.renewed());
            let caller = renewed.as_deref().unwrap_or(caller);
            let mut rounds = Vec::with_capacity(parts.len());
            for part in parts.iter_mut().filter(|part| !part.has_failed) {
                let probes = if spans_shards { part.probes(now() - began) } else { Vec::new() };
                rounds.push(self.baseline_round(part, probes, consistency, caller));
            }
            let stands = !join_all(rounds).await.contains(&false);
            let newest = self.router.table();
            // A read that has followed its key to another shard shows an index of another log.
            if !Arc::ptr_eq(table, &newest)
                && (table.last_migration != newest.last_migration || table.slots != newest.slots)
            {
                return false;
            }
            let learned = parts.iter().filter_map(|part| Some((part.shard, part.baseline?)));
            self.baselines.learn(learned);
            if stands {
                return true;
            }
        }
        false
    }

    /// The results of `queries`, and of `checks` after them.
    async fn read_and_check(
        &self,
        shard: ShardId,
        queries: &[Query],
        checks: &[Query],
        consistency: Consistency,
        caller: &Caller,
    ) -> (Vec<StepResult>, Vec<StepResult>) {
        let all = [queries, checks].concat();
        let mut results = match all.len() > ORDINARY_ENTRY_STEPS_MAX {
            true => Box::pin(self.many_reads(shard, all, consistency, caller)).await,
            false => self.reads(shard, all, consistency, caller).await,
        };
        let checked = results.split_off(queries.len());
        (results, checked)
    }

    /// Reads the part unless it has results, and validates them.
    async fn baseline_round(
        &self,
        part: &mut BaselinePart,
        probes: Vec<Query>,
        consistency: Consistency,
        caller: &Caller,
    ) -> bool {
        let (count, mut checked) = (part.reads.items.len(), Vec::new());
        if part.results.is_empty() {
            let read = self
                .read_and_check(part.shard, &part.reads.items, &part.checks, consistency, caller)
                .await;
            (part.results, checked) = read;
            refuse_behind_first(&mut part.results, caller);
        } else if !probes.is_empty() {
            let (mut probed, after) =
                self.read_and_check(part.shard, &probes, &part.checks, consistency, caller).await;
            let has_failed = probed
                .iter()
                .any(|one| one.as_ref().is_err_and(|error| error.reason != Reason::WrongKind));
            discard(&mut probed, caller);
            if has_failed {
                part.discard_results(caller);
                return false;
            }
            checked = after;
        }
        if checked.is_empty() || checked.iter().any(|one| one.as_ref().is_err_and(is_over_budget)) {
            checked = self.reads(part.shard, part.checks.clone(), consistency, caller).await;
        }
        part.validate(checked, caller).unwrap_or_else(|error| {
            part.discard_results(caller);
            (part.results, part.has_failed) = (vec![Err(error); count], true);
            true
        })
    }

    /// Runs the reads as one transaction. Commands that together exceed its work limit run in halves, in their order.
    async fn read_in_batches(
        &self,
        reads: Indexed<Query>,
        begins_command: BeginsCommand<'_>,
        caller: &Caller,
    ) -> Indexed<StepResult> {
        let mut results = Indexed::with_capacity(reads.indices.len());
        let mut left = vec![reads];
        while let Some(mut reads) = left.pop() {
            let error = match self.read_in_batch(reads.items.clone(), caller).await {
                Ok(found) => {
                    results.extend(&reads.indices, found.into_iter());
                    continue;
                }
                Err(error) => error,
            };
            let count = reads.indices.len();
            let borders = (1..count).filter(|at| begins_command(reads.indices[*at]));
            match borders.min_by_key(|at| at.abs_diff(count / 2)) {
                Some(middle) if is_too_much_work(&error) => {
                    let second = reads.split_off(middle);
                    left.extend([second, reads]);
                }
                _ => results.extend(&reads.indices, repeat(Err(error))),
            }
        }
        results
    }

    async fn read_in_batch(
        &self,
        queries: Vec<Query>,
        caller: &Caller,
    ) -> Result<Vec<StepResult>, Error> {
        let first = queries.first().and_then(Query::key).ok_or_else(ShardAnswer::mismatch)?;
        let (route, count) = (Route::Slot(slot_of(first)), queries.len());
        let steps = queries.into_iter().map(TransactionStep::Read).collect();
        let operation =
            Command::Transaction(Transaction { steps, ..Transaction::default() }).into();
        let request = ShardRequest {
            operation,
            route,
            // A migration may part the slots of a cluster client's commands, which is no reason to refuse them.
            caller: Caller { request_id: None, span: ShardSpan::Whole, ..caller.clone() },
        };
        match self.run_spanning(&request).await? {
            ShardAnswer::Written(Reply::Transaction(replies)) if replies.len() == count => {
                // Each gets the overhead that a read is charged, and that `discard` releases.
                replies.iter().for_each(|_| caller.budget.force_reserve(0));
                Ok(replies.into_iter().map(result_of_step).collect())
            }
            _ => Err(ShardAnswer::mismatch()),
        }
    }
}
