//! The steps that the passes of one script have given each shard, and their replies (docs/adr/0054-bulk-steps.md).
//!
//! A shard's replies depend only on its own steps. So a pass that repeats them may use the recorded replies.

use std::collections::{BTreeMap, VecDeque};
use std::mem::discriminant;

use bytes::Bytes;

use crate::types::{Keys, Reply, RespValue, Scan, ShardId, TransactionStep};

/// Speculation ends when the journal has taken so many bytes, over all passes.
pub(super) const JOURNAL_BYTES_MAX: usize = 16 << 20;
/// Counted for each step and its reply, besides their payloads.
const STEP_BYTES: usize = 256;
/// Counted for each page of a listing, besides its keys.
const PAGE_BYTES: usize = 4_096;
/// After its first guess, a pass may take so many steps, and `GUESSES_PER_EXACT_STEP` for each step before that.
const GUESSED_STEPS_MIN: usize = 256;
const GUESSES_PER_EXACT_STEP: usize = 8;
/// The search for a similar step looks at so many.
const SEARCHED_STEPS_MAX: usize = 16;

#[derive(Default)]
pub(super) struct ShardJournal {
    pub(super) steps: Vec<TransactionStep>,
    /// Invariant: unless the journal has failed, the overlay has run exactly the first `replies.len()` steps.
    pub(super) replies: Vec<Reply>,
    /// Invariant: the current pass has taken exactly `steps[..taken]`.
    pub(super) taken: usize,
    pub(super) has_popped: bool,
}

/// The state of one run of the script.
#[derive(Default)]
pub(super) struct ScriptPass {
    /// Its steps on all shards.
    pub(super) taken: usize,
    /// Set once the pass may differ from a serial run: its steps until then.
    pub(super) exact_steps: Option<usize>,
    /// The last error only says that a reply is missing.
    pub(super) lacks_reply: bool,
    /// Counts since the last step.
    pub(super) polls: usize,
    /// The steps that this pass has cut from the journal, by key.
    dropped: BTreeMap<Bytes, VecDeque<(TransactionStep, Reply)>>,
}

#[derive(Default)]
pub(super) struct StepJournal {
    pub(super) shards: BTreeMap<ShardId, ShardJournal>,
    /// The listings that came before the script's first step.
    pub(super) pages: Vec<(Scan, Keys)>,
    pub(super) pass: ScriptPass,
    pub(super) bytes: usize,
    /// The limit of the request.
    pub(super) reply_bytes_max: usize,
    /// When speculation ends, by the environment's clock.
    pub(super) ends_us: u64,
    /// Steps have met a limit or a failure. Only a serial run can tell whether the script meets it too.
    pub(super) has_failed: bool,
}

impl StepJournal {
    pub(super) fn begin_pass(&mut self) {
        self.pass = ScriptPass::default();
        self.shards.values_mut().for_each(|own| own.taken = 0);
    }

    pub(super) fn is_exact(&self) -> bool {
        self.pass.exact_steps.is_none()
    }

    pub(super) fn mark_inexact(&mut self) {
        self.pass.exact_steps.get_or_insert(self.pass.taken);
    }

    pub(super) fn fail(&mut self) {
        self.mark_inexact();
        self.has_failed = true;
    }

    /// Whether the pass may take these steps. The bound on guesses ends a loop that only a real reply would end.
    pub(super) fn has_room_for(&self, steps: &[(ShardId, TransactionStep)]) -> bool {
        let bytes: usize = steps.iter().map(|(_, step)| STEP_BYTES + step.payload_bytes()).sum();
        let may_guess = |exact: usize| {
            self.pass.taken - exact < GUESSED_STEPS_MIN + GUESSES_PER_EXACT_STEP * exact
        };
        !self.has_failed
            && self.bytes + bytes <= JOURNAL_BYTES_MAX
            && self.pass.exact_steps.is_none_or(may_guess)
    }

    /// Drops the steps of a shard that the pass has not taken. Returns whether its overlay must be rolled back.
    pub(super) fn cut(&mut self, shard: ShardId) -> bool {
        let own = self.shards.entry(shard).or_default();
        if own.taken == own.steps.len() {
            return false;
        }
        let replies = std::mem::take(&mut own.replies).into_iter().skip(own.taken);
        for (step, reply) in own.steps.split_off(own.taken).into_iter().zip(replies) {
            let key = step.key().cloned().unwrap_or_default();
            self.pass.dropped.entry(key).or_default().push_back((step, reply));
        }
        own.has_popped = false;
        // The remaining steps run again, and get other versions than the pass has seen.
        if own.taken > 0 {
            self.mark_inexact();
        }
        true
    }

    /// Makes `step` the next one of the pass. Returns whether the shard's overlay must be rolled back.
    pub(super) fn take_step(&mut self, shard: ShardId, step: TransactionStep) -> bool {
        let own = self.shards.entry(shard).or_default();
        let is_new = own.steps.get(own.taken) != Some(&step);
        let is_cut = is_new && self.cut(shard);
        let own = self.shards.entry(shard).or_default();
        if is_new {
            self.bytes += STEP_BYTES + step.payload_bytes();
            own.steps.push(step);
        }
        own.taken += 1;
        self.pass.taken += 1;
        self.pass.polls = 0;
        is_cut
    }

    /// The reply of the step that the pass has just taken. If the shard has not run it, guesses that of a similar step.
    pub(super) fn last_reply(&mut self, shard: ShardId) -> Option<Reply> {
        let at = self.shards[&shard].taken - 1;
        if let Some(reply) = self.shards[&shard].replies.get(at) {
            return Some(reply.clone());
        }
        self.mark_inexact();
        let own = &self.shards[&shard];
        let step = &own.steps[at];
        if let Some(dropped) = self.pass.dropped.get_mut(step.key()?)
            && let Some(place) =
                dropped.iter().take(SEARCHED_STEPS_MAX).position(|(earlier, _)| earlier == step)
        {
            return dropped.drain(..=place).next_back().map(|(_, reply)| reply);
        }
        let mut latest = own.steps.iter().zip(&own.replies).rev().take(SEARCHED_STEPS_MAX);
        latest.find(|(earlier, _)| is_same_command(earlier, step)).map(|(_, reply)| reply.clone())
    }

    pub(super) fn page(&self, scan: &Scan) -> Option<Keys> {
        let found = self.pages.iter().find(|(earlier, _)| earlier == scan);
        found.filter(|_| self.pass.taken == 0).map(|(_, page)| page.clone())
    }

    pub(super) fn add_page(&mut self, scan: &Scan, page: &Keys) {
        if self.shards.is_empty() && self.bytes <= JOURNAL_BYTES_MAX {
            let keys = page.keys.iter().map(|key| size_of::<Bytes>() + key.len());
            self.bytes += PAGE_BYTES + keys.sum::<usize>();
            self.pages.push((scan.clone(), page.clone()));
        }
    }
}

fn is_same_command(first: &TransactionStep, second: &TransactionStep) -> bool {
    use TransactionStep::{Read, Write};
    let is_same_kind = match (first, second) {
        (Write(first), Write(second)) => discriminant(first) == discriminant(second),
        (Read(first), Read(second)) => discriminant(first) == discriminant(second),
        _ => false,
    };
    is_same_kind && first.call().map(|call| call.id) == second.call().map(|call| call.id)
}

/// A reply with which most scripts go on. A bad guess costs a round trip, and changes no result.
pub(super) fn usual_reply(command: &str) -> RespValue {
    match command {
        "get" | "getdel" | "hget" | "lindex" | "lpop" | "rpop" | "lmove" | "rpoplpush"
        | "zscore" | "xadd" => RespValue::Bulk(Bytes::from_static(b"1")),
        "mget" | "hmget" | "hgetall" | "hkeys" | "hvals" | "lrange" | "smembers" | "xrange"
        | "zrange" | "zrangebyscore" | "zrevrange" | "zpopmin" | "zpopmax" => {
            RespValue::Array(Vec::new())
        }
        "set" | "mset" | "hmset" | "ltrim" | "type" => RespValue::OK,
        "hexists" | "sismember" => RespValue::Integer(0),
        _ => RespValue::Integer(1),
    }
}
