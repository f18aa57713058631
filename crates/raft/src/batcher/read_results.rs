//! Keeps the results of scripts that have only read out of the log (docs/adr/0014-transactions.md).
//!
//! The leader passes a read barrier after the run, in the same term, because a deposed leader may have shown an old
//! state (INV-1). If a script has met an expired key, the leader first logs the overlay's time, because the next
//! leader's clock may be behind (INV-4).
//!
//! A request that could write, but has not, needs no remembered reply if it is a node's first attempt. A retry is
//! logged, because a late first attempt could still write (INV-6). So is a caller's request id.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use raftcache_base::runtime::clock::Instant;
use raftcache_base::trace::{self, RunShare, Stage};
use raftcache_core::codec::forward_timing::RunTimes;
use raftcache_core::types::limits::BATCH_BYTES_MAX;
use raftcache_core::types::{Command, Postponed, Refusal, Reply, ScriptResult, Write};

use super::{Batcher, Callers, UnitResult};
use crate::reads::term_check::{TermCheck, may_forget_reply};

/// Stands in the log for a reply that the leader keeps.
const WITHHELD: Reply = Reply::Done;

/// The result of a script that has written nothing, and whose reply nobody will look up. See `may_forget_reply`.
fn read_result(write: &Write, may_repeat: bool) -> Option<&ScriptResult> {
    let Command::ScriptResult(result) = &write.command else { return None };
    let is_known = matches!(result.reply, Reply::Refused(Refusal::Postponed(Postponed::KnownId)));
    let is_read = result.writes.is_empty() && !is_known;
    (is_read && may_forget_reply(write.request_id, may_repeat)).then_some(&**result)
}

/// Whether an entry would change the shard: its keys, its remembered replies, or the clock of `TIME`.
pub(super) fn has_effect(writes: &[Write], may_repeat: bool) -> bool {
    writes
        .iter()
        .any(|write| read_result(write, may_repeat).is_none_or(|read| read.time_us.is_some()))
}

/// The replies that the leader keeps while their entry is logged, with their places in it.
#[derive(Default)]
pub(super) struct WithheldReplies(Vec<(usize, Reply)>);

impl WithheldReplies {
    /// Takes the replies and the request ids out of the results that have only read.
    pub(super) fn take(writes: &mut [Write], may_repeat: bool) -> Self {
        let mut withheld = Vec::new();
        for (at, write) in writes.iter_mut().enumerate() {
            if read_result(write, may_repeat).is_some()
                && let Command::ScriptResult(result) = &mut write.command
                && !matches!(result.reply, Reply::Refused(_))
            {
                write.request_id = None;
                withheld.push((at, std::mem::replace(&mut result.reply, WITHHELD)));
            }
        }
        WithheldReplies(withheld)
    }

    /// Puts them back, unless apply has refused the scripts.
    pub(super) fn restore(self, applied: &mut [Reply]) {
        for (at, reply) in self.0 {
            if let Some(place) = applied.get_mut(at).filter(|place| **place == WITHHELD) {
                *place = reply;
            }
        }
    }
}

/// The replies of a unit whose scripts have needed no entry.
pub(super) struct UnloggedReplies {
    pub(super) replies: Vec<Reply>,
    pub(super) share: RunShare,
    pub(super) check: TermCheck,
}

impl UnloggedReplies {
    /// Returns the replies once the check has passed. Boxed: every write would carry its size.
    pub(super) fn confirm(
        self,
        queued_at: Instant,
        deadline: Instant,
    ) -> BoxFuture<'static, UnitResult> {
        let UnloggedReplies { replies, share, check } = self;
        share.report();
        trace::report_stage(queued_at, Stage::Script);
        Box::pin(async move { check.pass(deadline).await.map(|()| replies) })
    }
}

impl Batcher {
    /// Answers scripts that need no entry. Their callers wait for the barrier, so that the batcher can go on.
    pub(super) async fn answer_unlogged(
        &mut self,
        term: u64,
        results: Vec<Write>,
        mut callers: Callers,
    ) {
        self.gate.on_dropped();
        let replies = Vec::from_iter(results.into_iter().map(|write| match write.command {
            Command::ScriptResult(result) => result.reply,
            _ => unreachable!("any other write needs an entry"),
        }));
        let is_large = replies.iter().map(Reply::payload_bytes).sum::<usize>() >= BATCH_BYTES_MAX;
        let waits_until = callers.scripts_deadline.filter(|_| is_large);
        let (replica, barrier) = (self.replica.clone(), Arc::clone(&self.barrier));
        callers.unconfirmed = Some(Box::new(TermCheck { replica, barrier, term }));
        callers.reply(term, replies, None, RunTimes::default());
        // INV-8: no budget counts these replies yet, so they must not pile up behind a slow barrier. Its callers get any error.
        if let Some(deadline) = waits_until {
            _ = self.barrier.pass(deadline).await;
        }
    }
}
