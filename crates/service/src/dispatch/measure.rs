//! The service's metrics. The front ends measure durations.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use prometheus::{IntCounter, IntCounterVec};
use raftcache_base::metrics::Metrics;
use raftcache_base::metrics::client_waits::ClientWaits;
use raftcache_base::reply_budget::is_over_budget;
use raftcache_base::runtime::interruptions::Interruptions;
use raftcache_core::types::{
    Answer, Error, FillAnswer, OperationKind, Reason, Reply, Resource, ShardAnswer, TransactionStep,
};

use crate::metrics::ServiceMetrics;
use crate::request::Operation;

/// All threads share a counter, so even adding 0 is costly.
fn add(counter: &IntCounter, count: usize) {
    if count > 0 {
        counter.inc_by(count as u64);
    }
}

#[derive(Debug)]
struct KindCounters {
    /// A batch is one request of the kind `multi`.
    requests: IntCounter,
    operations: IntCounter,
}

/// Handles resolved once, so that counting costs no look-up of labels.
#[derive(Debug)]
pub(crate) struct Measures {
    hits: IntCounter,
    misses: IntCounter,
    sets: IntCounter,
    deletes: IntCounter,
    /// By `OperationKind`; `None` for the kinds that no client sends.
    operations: Vec<Option<KindCounters>>,
    pub(crate) retried: IntCounter,
    coordinated: IntCounter,
    coordinated_requests: IntCounter,
    coordinated_writes: IntCounter,
    pub(crate) waits: ClientWaits,
    pub(crate) interruptions: Arc<Interruptions>,
    pub(crate) abandoned_writes: IntCounter,
    refused: IntCounterVec,
    /// The queue of a shard or a peer has refused an attempt for its delay. `execute::protocol_turns` resets it.
    pub(crate) met_standing_queue: AtomicBool,
}

impl Measures {
    pub(crate) fn new(metrics: &Metrics) -> Self {
        let own = metrics.of::<ServiceMetrics>();
        Measures {
            hits: own.hits.clone(),
            misses: own.misses.clone(),
            sets: own.sets.clone(),
            deletes: own.deletes.clone(),
            operations: OperationKind::ALL
                .iter()
                .map(|kind| {
                    kind.is_client_operation().then(|| KindCounters {
                        requests: own.operations.with_label_values(&[kind.name()]),
                        operations: own.client_operations.with_label_values(&[kind.name()]),
                    })
                })
                .collect(),
            retried: own.retried.clone(),
            coordinated: own.balance.coordinated.clone(),
            coordinated_requests: own.balance.coordinated_requests.clone(),
            coordinated_writes: own.balance.coordinated_writes.clone(),
            waits: metrics.waits.clone(),
            interruptions: Arc::clone(&metrics.interruptions),
            abandoned_writes: metrics.abandoned_writes.clone(),
            refused: metrics.refused.clone(),
            met_standing_queue: AtomicBool::new(false),
        }
    }

    pub(crate) fn on_failed_attempt(&self, error: &Error) {
        use Resource::{ForwardDelay, ShardDelay};
        if let Reason::ResourceExhausted { what: ForwardDelay | ShardDelay, .. } = error.reason {
            self.met_standing_queue.store(true, Ordering::Relaxed);
        }
    }

    /// Counts the error if it is a refusal by a limit.
    pub(crate) fn refused(&self, error: Error) -> Error {
        // The reply budget counts its own refusals.
        if !is_over_budget(&error)
            && let Reason::ResourceExhausted { what, .. } = &error.reason
        {
            self.refused.with_label_values(&[what.label()]).inc();
        }
        error
    }

    /// Counts a refusal by a limit whose error does not tell which it was.
    pub(crate) fn limited(&self, limit: &str) {
        self.refused.with_label_values(&[limit]).inc();
    }

    /// Counts a request that goes to the coordinator. Each of its shards logs `Prepare` and `Finish`. A script that has
    /// declared the keys of only one shard uses at least one more.
    pub(crate) fn on_coordinated(&self, operations: u64, declared_shards: u64) {
        self.coordinated.inc_by(operations);
        self.coordinated_requests.inc();
        self.coordinated_writes.inc_by(operations.max(2 * declared_shards.max(2)));
    }

    /// Counts an operation that passed validation.
    pub(crate) fn asked(&self, operation: &Operation) {
        let kind = operation.kind();
        let Some(counters) = &self.operations[kind as usize] else {
            return debug_assert!(false, "{} passed the checks", kind.name());
        };
        counters.requests.inc();
        match operation {
            Operation::Multi(multi) => self.count_steps(&multi.steps),
            _ => counters.operations.inc(),
        }
    }

    /// Adds once to the counter of each kind that occurs.
    fn count_steps(&self, steps: &[TransactionStep]) {
        let mut counts = [0; OperationKind::ALL.len()];
        for step in steps {
            let kind = match step {
                TransactionStep::Write(command) => command.kind(),
                TransactionStep::Read(query) => query.kind(),
            };
            counts[kind as usize] += 1;
        }
        for (counters, count) in self.operations.iter().zip(&counts) {
            if let Some(counters) = counters {
                add(&counters.operations, *count);
            }
        }
    }

    /// Counts an answer of a local group.
    pub(crate) fn answered(&self, answer: &ShardAnswer) {
        match answer {
            ShardAnswer::Written(reply) => self.wrote(std::slice::from_ref(reply)),
            ShardAnswer::Read { answer, .. } => self.read(std::slice::from_ref(answer)),
            ShardAnswer::Fill(fill_answer) => self.fill_answer(fill_answer),
        }
    }

    /// Counts writes that a local leader applied.
    pub(crate) fn wrote(&self, replies: &[Reply]) {
        let (mut sets, mut deletes) = (0, 0);
        for reply in replies {
            match reply {
                Reply::Set { .. }
                | Reply::Swapped { .. }
                | Reply::Integer { .. }
                | Reply::Float { .. }
                | Reply::Length { .. } => sets += 1,
                Reply::Deleted { .. } | Reply::DeletedWithValue(_) => deletes += 1,
                Reply::Transaction(replies) => self.wrote(replies),
                Reply::Read(answer) => self.read(std::slice::from_ref(answer)),
                Reply::NotFound
                | Reply::ConditionFailed { .. }
                | Reply::Done
                | Reply::NotSwapped { .. }
                | Reply::ExpiresWithValue(_)
                | Reply::Expires { .. }
                | Reply::Aborted { .. }
                | Reply::Undone { .. }
                | Reply::Locked { .. }
                | Reply::LockHeld { .. }
                | Reply::NotHeld { .. }
                | Reply::Vote(_)
                | Reply::Spanning { .. }
                | Reply::Resp(_)
                | Reply::Refused(_) => {}
            }
        }
        add(&self.sets, sets);
        add(&self.deletes, deletes);
    }

    /// Counts a `GetOrFill` that a local group answered.
    pub(crate) fn fill_answer(&self, fill_answer: &FillAnswer) {
        match fill_answer {
            FillAnswer::Hit(_)
            | FillAnswer::Stale { .. }
            | FillAnswer::Fill { found: Some(_), .. } => {
                self.hits.inc();
            }
            FillAnswer::Fill { found: None, .. } | FillAnswer::Busy => self.misses.inc(),
            FillAnswer::Released => {}
        }
    }

    /// Counts reads that a local group answered.
    pub(crate) fn read(&self, answers: &[Answer]) {
        let count = |wanted| answers.iter().filter(|answer| answer.hit() == Some(wanted)).count();
        add(&self.hits, count(true));
        add(&self.misses, count(false));
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::Resource;

    #[test]
    fn each_limit_has_a_short_word_and_is_documented() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operate/shed-load.md");
        let text = std::fs::read_to_string(path).unwrap();
        for what in Resource::ALL {
            let label = what.label();
            assert!(text.contains(&format!("`{label}`")), "{what}: {label} is not in {path}");
        }
    }
}
