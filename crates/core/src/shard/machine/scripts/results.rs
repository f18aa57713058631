//! Applies the results of scripts, which the leader computed (`scripts::batch`).
//!
//! Each script may have read what those before it wrote. So an entry's scripts are applied all or none: only if nothing
//! but parts has followed the state that they ran on, and none of them was applied before.
//!
//! Eviction follows the last script, so that no key vanishes between commands. Apply gives a result no budget, because
//! a refusal would leave half a script.

use crate::redis::pops::is_pop;
use crate::shard::machine::Machine;
use crate::shard::machine::replies::anchored::reply_of_one_shard;
use crate::shard::replies::session::{RetryStatus, Slots};
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::{Command, Postponed, Refusal, Reply, ScriptResult, Write};

const RUN_AGAIN: Reply = Reply::Refused(Refusal::Postponed(Postponed::Unspecified));

fn result_of(write: &Write) -> Option<(&Write, &ScriptResult)> {
    match &write.command {
        Command::ScriptResult(result) => Some((write, result)),
        _ => None,
    }
}

/// Whether the result is only there to look up a request id, and to answer.
fn has_no_effect(result: &ScriptResult) -> bool {
    matches!(&result.reply, Reply::Refused(refusal) if refusal.is_transient())
}

impl Machine {
    /// Applies the results or the `Prepare` at the start of an entry's writes, and returns their number.
    #[inline]
    pub(in crate::shard::machine) fn apply_scripts(
        &mut self,
        index: u64,
        writes: &[Write],
        replies: &mut Vec<Reply>,
    ) -> usize {
        match writes.first().map(|write| &write.command) {
            Some(Command::CrossShard(record))
                if self.level.has_cross_shard_commits() && record.body().is_some() =>
            {
                replies.push(self.apply_record(record, Some(index)));
                1
            }
            Some(command @ Command::ScriptResult(_)) if command.level() <= self.level => {
                self.apply_results(index, writes, replies)
            }
            _ => 0,
        }
    }

    fn apply_results(&mut self, index: u64, writes: &[Write], replies: &mut Vec<Reply>) -> usize {
        let results = || writes.iter().map_while(result_of);
        let is_valid = results().all(|(write, result)| {
            let follows = self.assembly.fills(result.after_index, index);
            let is_new = |id| self.retries.is_new(id, &Slots::of(&write.command));
            (follows || is_disabled(Safeguard::ScriptIndex))
                && (has_no_effect(result)
                    || write.request_id.as_ref().is_none_or(is_new)
                    || is_disabled(Safeguard::ScriptIdsNew))
        });
        let count = results().count();
        let ran = writes[..count].iter().filter_map(result_of);
        let stored = self.spared_key(ran.flat_map(|(_, result)| &result.writes));
        self.evicting_others_after(stored.map(|key| &key[..]), |machine| {
            replies.extend(
                results().map(|(write, result)| machine.apply_result(write, result, is_valid)),
            );
        });
        count
    }

    fn apply_result(&mut self, write: &Write, result: &ScriptResult, is_valid: bool) -> Reply {
        let (version, slots) = (self.extra_version(), Slots::of(&write.command));
        let id = write.request_id.as_ref();
        let status = id.map_or(RetryStatus::New, |id| self.retries.lookup(id, &slots, version));
        if !is_valid || has_no_effect(result) {
            return match status {
                RetryStatus::Duplicate(reply) => reply_of_one_shard(reply, &slots),
                RetryStatus::Forgotten => Reply::Refused(Refusal::SessionExpired),
                RetryStatus::Refused(refusal) => Reply::Refused(refusal),
                RetryStatus::New if is_valid => result.reply.clone(),
                RetryStatus::New => RUN_AGAIN,
            };
        }
        if let Some(time_us) = result.time_us.filter(|_| self.level.has_script_clock()) {
            self.script_clock.advance(time_us);
        }
        self.feed_group();
        for command in &result.writes {
            // Its reply is the one that the script has seen.
            let version = self.extra_version();
            self.execute(command, version);
        }
        // The id was new before the first script. One of those may have pushed it out of its session since.
        let is_remembered =
            !(result.writes.is_empty() && is_disabled(Safeguard::ScriptReplyLogged));
        if let Some(id) = id.filter(|_| status == RetryStatus::New && is_remembered) {
            self.retries.remember_id(id, &slots, None);
            if self.is_large_reply(id.origin, &result.reply) {
                self.remember_large(id, slots, (&write.command, &result.reply), version);
            } else if is_pop(&write.command) {
                self.retries.remember_pinned(id, slots, &result.reply, version);
            } else {
                self.retries.remember(id, slots, &result.reply, version);
            }
        }
        result.reply.clone()
    }
}
