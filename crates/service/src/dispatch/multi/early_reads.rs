//! Keeps large reads out of the logged reply of a transaction that writes (docs/adr/0014-transactions.md).
//!
//! The node reads them first, and sends the other steps with a watch on each key that it has read. Versions only grow. So if
//! the watches hold, the answers are those of the commit's point in time (INV-9). They stay at this node, which alone retries
//! the transaction (INV-6).

use std::collections::{BTreeMap, BTreeSet};

use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::commands::TransactionMode;
use raftcache_core::types::limits::REPLIES_FREE_BYTES;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{
    Answer, Command, Error, Inspect, Query, Reply, ShardAnswer, Transaction, TransactionStep, Watch,
};

use super::reads_one_key;
use crate::dispatch::baseline_reads::{ROUNDS_MAX, discard};
use crate::dispatch::dispatcher::Dispatcher;
use crate::dispatch::shard_reads::ReadOrder;
use crate::request::{Caller, Multi, MultiKind, Response, StepResult};
use crate::routing::local_group::LocalGroup;
use crate::safeguards::ServiceSafeguards as _;

/// A shorter answer stays in the transaction. Its key may change often, as a counter does.
const ANSWER_BYTES_MIN: usize = 1024;

/// The answers that the node has read ahead of their transaction.
#[derive(Default)]
struct EarlyReads {
    /// By the place of their step.
    results: BTreeMap<usize, StepResult>,
    watches: Vec<Watch>,
}

impl EarlyReads {
    fn remaining(&self, multi: &Multi) -> Transaction {
        let steps = multi.steps.iter().enumerate().filter(|(at, _)| !self.results.contains_key(at));
        let own = if is_disabled(Safeguard::EarlyReadsWatched) { &[] } else { &self.watches[..] };
        let watches = [multi.watches(), own].concat();
        let mode = if let MultiKind::Transaction { mode, .. } = multi.kind {
            mode
        } else {
            TransactionMode::Atomic
        };
        Transaction {
            mode,
            ..Transaction::new(watches, steps.map(|(_, step)| step.clone()).collect())
        }
    }

    /// The place in the request of this remaining step.
    fn place_of(&self, step: u32) -> u32 {
        self.results.keys().fold(step, |place, early| place + u32::from(*early <= place as usize))
    }

    /// The results of all steps, given those of the remaining ones.
    fn merge(mut self, remaining: Vec<StepResult>) -> Vec<StepResult> {
        let count = self.results.len() + remaining.len();
        let mut remaining = remaining.into_iter();
        (0..count).filter_map(|at| self.results.remove(&at).or_else(|| remaining.next())).collect()
    }

    fn discard(self, caller: &Caller) {
        discard(&mut self.results.into_values().collect(), caller);
    }
}

fn may_be_early(step: &TransactionStep) -> bool {
    reads_one_key(step) && step.returns_data()
}

impl<G: LocalGroup> Dispatcher<G> {
    /// The places of the reads that may be worth reading early, by the sizes of their keys.
    pub(super) fn large_reads(
        &self,
        table: &RoutingTable,
        multi: &Multi,
        caller: &Caller,
    ) -> Vec<usize> {
        if !multi.steps.iter().any(may_be_early) || !self.logs_reply(table, multi, caller) {
            return Vec::new();
        }
        let (mut written, mut places, mut total_bytes) = (BTreeSet::new(), Vec::new(), 0);
        for (at, step) in multi.steps.iter().enumerate() {
            match step.write().filter(|command| !command.only_reads()) {
                // It may write any key.
                Some(command) if command.has_script() => break,
                Some(_) => written.extend(step.keys()),
                None => {
                    let key = step.key().filter(|key| may_be_early(step) && !written.contains(key));
                    let stored = key.and_then(|key| self.coordinator.stored_bytes(table, key));
                    if let Some(bytes @ ANSWER_BYTES_MIN..) = stored {
                        places.push(at);
                        total_bytes += bytes;
                    }
                }
            }
        }
        let may_watch = multi.watches().len() + places.len() <= table.request_limits().steps;
        if total_bytes > REPLIES_FREE_BYTES && may_watch { places } else { Vec::new() }
    }

    /// Whether a transaction would log its reply, for the retries of this node only. Without a script, one shard logs the steps.
    fn logs_reply(&self, table: &RoutingTable, multi: &Multi, caller: &Caller) -> bool {
        let spans_shards = || {
            let watched = multi.watches().iter().map(|watch| &watch.key);
            let keys = watched.chain(multi.steps.iter().flat_map(TransactionStep::keys));
            let mut owners = keys.map(|key| table.owner(slot_of(key)));
            owners.next().is_some_and(|first| owners.any(|owner| owner != first))
        };
        matches!(multi.kind, MultiKind::Transaction { .. })
            && caller.request_id.is_none()
            && !multi.steps.iter().all(TransactionStep::only_reads)
            && (multi.steps.iter().filter_map(TransactionStep::write).any(Command::has_script)
                || !table.has_one_active_shard() && self.may_span(caller) && spans_shards())
    }

    /// The response to a transaction whose reads at `places` go first. `None` if it has had no effect, and must run whole:
    /// the answers are short, they meet a limit, or their keys keep changing.
    pub(super) async fn with_early_reads(
        &self,
        multi: &Multi,
        places: &[usize],
        caller: &mut Caller,
    ) -> Result<Option<Response>, Error> {
        for _ in 0..ROUNDS_MAX {
            let Some(early) = self.read_early(multi, places, caller).await? else { break };
            let response = match Box::pin(self.atomic(early.remaining(multi), caller.clone())).await
            {
                Ok(response) => response,
                Err(error) => {
                    early.discard(caller);
                    return Err(error);
                }
            };
            match response {
                Response::Multi(results) => return Ok(Some(Response::Multi(early.merge(results)))),
                Response::Shard(ShardAnswer::Written(Reply::Aborted { watch, .. }))
                    if watch as usize >= multi.watches().len() =>
                {
                    early.discard(caller);
                    self.measures.retried.inc();
                }
                mut aborted => {
                    if let Response::Shard(ShardAnswer::Written(Reply::Undone { step, .. })) =
                        &mut aborted
                    {
                        *step = early.place_of(*step);
                    }
                    early.discard(caller);
                    return Ok(Some(aborted));
                }
            }
        }
        Ok(None)
    }

    /// Reads the version of each key, and then its value.
    async fn read_early(
        &self,
        multi: &Multi,
        places: &[usize],
        caller: &mut Caller,
    ) -> Result<Option<EarlyReads>, Error> {
        let key_at = |at: usize| multi.steps[at].key().expect("an early read has a key").clone();
        let inspect = |at| TransactionStep::Read(Query::Inspect(Inspect { key: key_at(at) }));
        let steps = places.iter().flat_map(|at| [inspect(*at), multi.steps[*at].clone()]);
        let reads = Multi::transaction(Vec::new(), steps.collect());
        let read = Box::pin(self.read_only(&reads, ReadOrder::PerShard, caller)).await?;
        let Some(Response::Multi(results)) = read else { return Ok(None) };
        let (mut results, mut early) = (results.into_iter(), EarlyReads::default());
        let (mut short, mut total_bytes) = (Vec::new(), 0);
        for &at in places {
            let (Some(inspected), Some(result)) = (results.next(), results.next()) else { break };
            match (inspected, result.as_ref().map_or(0, ShardAnswer::payload_bytes)) {
                (
                    Ok(ShardAnswer::Read { answer: Answer::Meta(Some(meta)), .. }),
                    bytes @ ANSWER_BYTES_MIN..,
                ) => {
                    early.watches.push(Watch::of(key_at(at), Some(meta.version)));
                    early.results.insert(at, result);
                    total_bytes += bytes;
                }
                _ => short.push(result),
            }
        }
        discard(&mut short, caller);
        if total_bytes <= REPLIES_FREE_BYTES {
            early.discard(caller);
            return Ok(None);
        }
        Ok(Some(early))
    }
}
