//! Answers whose values are cold or compressed. They were decided under the machine's lock, and hold handles on values
//! that never change. So they are linearizable however late their bytes come (INV-1).

use std::collections::BTreeMap;

use raftcache_base::runtime::clock::Instant;
use raftcache_core::shard::machine::LateAnswer;
use raftcache_core::shard::tiered::PinnedValue;
use raftcache_core::types::{Answer, Error};

use crate::tier::replica_tier::{ReplicaTier, unloaded};

/// Plain bytes that one read loads or decompresses, not counting the value that crosses the limit.
const WORK_BYTES_MAX: usize = 8 << 20;

/// The unfinished answers of one read. Their places hold placeholders until `finish`.
#[derive(Default)]
pub struct LateAnswers {
    /// In the order of the queries.
    pub(crate) list: Vec<LateAnswer>,
    /// Set if the node has a tier and there are late answers.
    pub(crate) tier: Option<ReplicaTier>,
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
            let Err(error) = check(late.reply_bytes()) else { return true };
            refused.insert(late.index(), error);
            false
        });
        refused
    }

    /// The place of each answer, and the bytes that `finish` will add to it.
    pub fn reply_bytes(&self) -> impl Iterator<Item = (usize, usize)> {
        self.list.iter().map(|late| (late.index(), late.reply_bytes()))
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
        if let Some(tier) = &self.tier {
            let cold = unloaded(self.list.iter().flat_map(LateAnswer::pins));
            tier.load_for_read(&cold, deadline).await?;
        }
        self.list.into_iter().for_each(|late| late.finish(answers));
        Ok(())
    }
}
