//! Sends a script's steps to remote overlays in bulk (docs/adr/0054-bulk-steps.md).
//!
//! While the links have a journal, a step of a remote shard is only recorded, and the script gets a guess. A pass counts
//! only if `end_speculation` succeeds. After any error of this file, it fails for the rest of the pass.

use super::overlay_links::{OverlayLinks, Sharing};
use super::overlay_message::{BROKEN, OverlayTask, TaskResult};
use super::step_journal::{JOURNAL_BYTES_MAX, StepJournal, usual_reply};
use crate::redis::command_table::row_of;
use crate::types::limits::{BATCH_BYTES_MAX, BATCH_WRITES_MAX};
use crate::types::{Refusal, Reply, RespValue, ShardId, Transaction, TransactionStep};

/// After a guess, a pass ends if it polls so often without a step.
const GUESSED_POLLS_MAX: usize = 4_096;

/// A rollback would draw again, and favour the members that agree with a guess.
fn is_random(step: &TransactionStep) -> bool {
    let row = step.call().and_then(|call| row_of(call.id));
    row.is_some_and(|row| matches!(row.name, "spop" | "srandmember" | "hrandfield" | "zrandmember"))
}

/// The first steps, up to the size of an ordinary log entry.
fn first_message(steps: &[TransactionStep]) -> Transaction {
    let mut bytes = 0;
    let fitting = steps.iter().take(BATCH_WRITES_MAX).take_while(|step| {
        let has_room = bytes < BATCH_BYTES_MAX;
        bytes += step.payload_bytes();
        has_room
    });
    Transaction::new(Vec::new(), fitting.cloned().collect())
}

impl OverlayLinks<'_> {
    /// Makes the current pass the script's serial run: it has seen only real replies, and each overlay has run exactly
    /// its steps. This cannot fail before the first step of a pass.
    ///
    /// # Errors
    /// The pass must be discarded.
    pub(super) fn end_speculation(&mut self) -> Result<(), Refusal> {
        let Some(mut journal) = self.journal.take() else { return Ok(()) };
        if journal.is_exact() {
            let shards = Vec::from_iter(journal.shards.keys().copied());
            for shard in shards {
                if journal.cut(shard) {
                    self.roll_back(shard);
                }
            }
        }
        if !journal.is_exact() {
            self.journal = Some(journal);
            return Err(BROKEN);
        }
        self.current.has_popped |= journal.shards.values().any(|own| own.has_popped);
        Ok(())
    }

    /// Ends speculation before tasks that could see or change what the journal's steps have written.
    pub(super) fn before_tasks(&mut self, tasks: &[(ShardId, OverlayTask)]) -> Result<(), Refusal> {
        let Some(journal) = &self.journal else { return Ok(()) };
        let are_independent = tasks.iter().all(|(_, task)| match task {
            OverlayTask::Open { .. } | OverlayTask::OwnedSlots => journal.is_exact(),
            OverlayTask::Scan(_) => journal.shards.is_empty(),
            _ => false,
        });
        if are_independent { Ok(()) } else { self.end_speculation() }
    }

    /// Ends speculation if its time is over, or the script seems to loop on a guess.
    pub(super) fn poll_speculation(&mut self) -> Result<(), Refusal> {
        let Some(journal) = &mut self.journal else { return Ok(()) };
        journal.pass.polls += 1;
        let is_over = journal.has_failed
            || self.env.now_us() >= journal.ends_us
            || (!journal.is_exact() && journal.pass.polls > GUESSED_POLLS_MAX);
        if is_over { self.end_speculation() } else { Ok(()) }
    }

    /// A guess for the command that has just failed, if it only lacks a reply.
    pub(super) fn guess(&mut self, command: &str) -> Option<RespValue> {
        let journal = self.journal.as_mut()?;
        std::mem::take(&mut journal.pass.lacks_reply).then(|| usual_reply(command))
    }

    /// Takes the steps of one command out of `steps`, and returns their real or guessed replies. With `None`, the
    /// script does not speculate, and the caller sends the steps.
    pub(super) fn speculate(
        &mut self,
        steps: &mut Vec<(ShardId, TransactionStep)>,
        reply_bytes: &mut usize,
    ) -> Result<Option<Vec<Reply>>, Refusal> {
        let Some(mut journal) = self.journal.take_if(|journal| {
            journal.has_room_for(steps) && !steps.iter().any(|(_, step)| is_random(step))
        }) else {
            return self.end_speculation().map(|()| None);
        };
        let result = self.record(&mut journal, std::mem::take(steps), reply_bytes);
        self.journal = Some(journal);
        result.map(Some)
    }

    fn record(
        &mut self,
        journal: &mut StepJournal,
        steps: Vec<(ShardId, TransactionStep)>,
        reply_bytes: &mut usize,
    ) -> Result<Vec<Reply>, Refusal> {
        let (count, was_exact) = (steps.len(), journal.is_exact());
        let mut replies = Vec::with_capacity(count);
        for (shard, step) in steps {
            let is_held = self.is_held(shard) || self.env.is_held(shard);
            // A guessed key must not stop another shard, or wait for a dead one.
            if !is_held && !was_exact {
                return Err(BROKEN);
            }
            if journal.take_step(shard, step) {
                self.roll_back(shard);
            }
            // Only its hold says where a shard's overlay is.
            if !is_held || self.env.is_local(shard) {
                self.send_steps(journal, &[shard]);
            }
            if journal.has_failed {
                return Err(BROKEN);
            }
            replies.extend(journal.last_reply(shard));
        }
        *reply_bytes += replies.iter().map(Reply::payload_bytes).sum::<usize>();
        if *reply_bytes > journal.reply_bytes_max {
            journal.fail();
            return Err(BROKEN);
        }
        journal.pass.lacks_reply = replies.len() < count;
        if journal.pass.lacks_reply { Err(BROKEN) } else { Ok(replies) }
    }

    /// Runs the steps that a discarded pass has recorded, and begins the next pass.
    pub(super) fn next_pass(&mut self) {
        let Some(mut journal) = self.journal.take() else { return };
        let shards = Vec::from_iter(journal.shards.keys().copied());
        self.send_steps(&mut journal, &shards);
        journal.begin_pass();
        self.journal = Some(journal);
    }

    /// Gets the replies that the journal lacks of these shards, or marks it as failed.
    fn send_steps(&mut self, journal: &mut StepJournal, shards: &[ShardId]) {
        while !journal.has_failed {
            // INV-8: the shards share the journal's room. The rest of the request's limit counts as used.
            let share = JOURNAL_BYTES_MAX.saturating_sub(journal.bytes) / shards.len().max(1);
            let reply_bytes = journal.reply_bytes_max.saturating_sub(share);
            let mut tasks = Vec::new();
            for shard in shards {
                let own = &journal.shards[shard];
                if own.replies.len() < own.steps.len() {
                    let transaction = first_message(&own.steps[own.replies.len()..]);
                    tasks.push((*shard, OverlayTask::Steps { transaction, reply_bytes }));
                }
            }
            if tasks.is_empty() {
                return;
            }
            if self.env.now_us() >= journal.ends_us || self.exchange(journal, tasks).is_err() {
                // If the script needs the step that has failed, its serial run gets the same error.
                self.current.silent = None;
                journal.fail();
            }
        }
    }

    fn exchange(
        &mut self,
        journal: &mut StepJournal,
        tasks: Vec<(ShardId, OverlayTask)>,
    ) -> Result<(), Refusal> {
        let sharing = std::mem::replace(&mut self.current.sharing, Sharing::Equal);
        let results = self.ask(tasks);
        self.current.sharing = sharing;
        for (shard, result) in results? {
            let TaskResult::Replied { reply: Reply::Transaction(replies), has_popped } = result
            else {
                return Err(BROKEN);
            };
            journal.bytes += replies.iter().map(Reply::payload_bytes).sum::<usize>();
            let own = journal.shards.entry(shard).or_default();
            if replies.is_empty() || own.replies.len() + replies.len() > own.steps.len() {
                return Err(BROKEN);
            }
            own.replies.extend(replies);
            own.has_popped |= has_popped;
        }
        Ok(())
    }
}
