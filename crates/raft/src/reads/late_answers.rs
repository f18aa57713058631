//! Answers whose values are cold, compressed or large. They were decided under the machine's lock, and hold handles on
//! values that never change. So they are linearizable however late their bytes come (INV-1).

use std::collections::BTreeMap;

use raftcache_base::runtime::clock::Instant;
use raftcache_base::trace;
use raftcache_core::codec::forward_timing::RunTimes;
use raftcache_core::shard::machine::{LateAnswer, Machine};
use raftcache_core::shard::tiered::PinnedValue;
use raftcache_core::types::limits::FLAT_VALUE_BYTES_MAX;
use raftcache_core::types::{Answer, Error};

use crate::replica::Replica;
use crate::tier::replica_tier::unloaded;

/// Plain bytes that one read loads or decompresses, not counting the value that crosses the limit.
const WORK_BYTES_MAX: usize = 8 << 20;

/// The reply of a long call counts as this at most until it is built. A forwarded call then leaves the lane of short reads.
const LONG_CALL_BYTES: usize = 512 << 10;
/// A call's reply is a tree of values before it is packed.
const CALL_MEMORY_FACTOR: usize = 3;

/// The unfinished answers of one read. Their places hold placeholders until `finish`.
#[derive(Default)]
pub struct LateAnswers {
    /// In the order of the queries.
    pub(crate) list: Vec<LateAnswer>,
    /// Set if there are late answers.
    pub(crate) replica: Option<Replica<Machine>>,
    /// The read has `Consistency::NoTouch`.
    pub(crate) skips_touches: bool,
}

impl LateAnswers {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// Answers `Cold` where the disk would have to be read.
    pub fn skip_cold(&mut self, answers: &mut [Answer]) {
        self.list.retain(|late| {
            let is_loaded = late.pins().iter().all(PinnedValue::is_loaded);
            if !is_loaded {
                answers[late.index()] = Answer::Cold;
            }
            is_loaded
        });
    }

    /// Drops the answers whose size `check` refuses, and returns the errors by place. Their placeholders must not be
    /// used.
    pub fn refuse(&mut self, check: impl Fn(usize) -> Result<(), Error>) -> BTreeMap<usize, Error> {
        let mut refused = BTreeMap::new();
        self.list.retain(|late| {
            let Err(error) = check(expected_bytes(late)) else { return true };
            refused.insert(late.index(), error);
            false
        });
        refused
    }

    /// The place of each answer, and the bytes that `finish` will add to it.
    pub fn reply_bytes(&self) -> impl Iterator<Item = (usize, usize)> {
        self.list.iter().map(|late| (late.index(), expected_bytes(late)))
    }

    /// The place of the first answer beyond the work limit. Never 0.
    pub fn first_over_limit(&self) -> Option<usize> {
        let mut bytes = 0;
        let first = self.list.iter().find(|late| {
            let is_over = bytes >= WORK_BYTES_MAX;
            bytes += late.work_bytes();
            is_over
        });
        first.map(LateAnswer::index)
    }

    /// Completes `answers`, which may be a prefix of the read's. Those beyond the work limit become `Deferred`.
    ///
    /// # Errors
    /// The deadline has passed, or the replica stops. The answers must not be used.
    pub async fn finish(mut self, answers: &mut [Answer], deadline: Instant) -> Result<(), Error> {
        let end = self.first_over_limit().map_or(answers.len(), |at| at.min(answers.len()));
        answers[end..].fill(Answer::Deferred);
        self.list.retain(|late| late.index() < end);
        if let Some(replica) = &self.replica {
            let cold = unloaded(self.list.iter().flat_map(LateAnswer::pins));
            replica.tier().load_for_read(&cold, deadline).await?;
            if self
                .list
                .iter()
                .any(|late| late.is_long() || late.work_bytes() > FLAT_VALUE_BYTES_MAX)
            {
                return Box::pin(finish_large(replica, self.list, answers, deadline)).await;
            }
        }
        trace::report_batch(finish_all(self.list, answers, usize::MAX));
        Ok(())
    }
}

fn finish_all(list: Vec<LateAnswer>, answers: &mut [Answer], reply_bytes_max: usize) -> RunTimes {
    let finish = |late: LateAnswer| {
        let at = late.index();
        late.finish_within(answers, reply_bytes_max);
        trace::lap(at..at + 1);
    };
    trace::measure(|| list.into_iter().for_each(finish)).1
}

/// A long call knows only the size of its collections, of which it may return a small part.
fn expected_bytes(late: &LateAnswer) -> usize {
    if late.is_long() { late.reply_bytes().min(LONG_CALL_BYTES) } else { late.reply_bytes() }
}

/// Completes `answers` outside the runtime.
async fn finish_large(
    replica: &Replica<Machine>,
    list: Vec<LateAnswer>,
    answers: &mut [Answer],
    deadline: Instant,
) -> Result<(), Error> {
    let (mut bytes, mut has_call) = (0, false);
    for late in &list {
        bytes += late.reply_bytes() * if late.is_long() { CALL_MEMORY_FACTOR } else { 1 };
        has_call |= late.is_long();
    }
    let mut copy = answers.to_vec();
    let build = move |memory_bytes: usize| {
        let times = finish_all(list, &mut copy, memory_bytes / CALL_MEMORY_FACTOR);
        (copy, times)
    };
    let (mut built, times) = replica.build_reply(bytes, has_call, deadline, build).await?;
    trace::report_batch(times);
    answers.swap_with_slice(&mut built);
    Ok(())
}
