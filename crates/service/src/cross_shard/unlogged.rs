//! Ends a batch that changes nothing without a log entry (docs/adr/0014-transactions.md).
//!
//! All holds were granted before the run ended, and each leader confirms afterwards that its hold and its term still last.
//! So the overlays have shown the latest state of all shards at one instant (INV-9).

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::redis::pubsub::has_messages;
use raftcache_core::shard::machine::ShardEffects;
use raftcache_core::types::{Error, Reply, ShardId};
use raftcache_raft::cross_shard::{Message, Response};
use raftcache_raft::reads::term_check::may_forget_reply;
use tokio::sync::oneshot;

use super::commit::{answer, fail};
use super::coordinator::QueuedRequest;
use super::holds::{BatchHolds, not_run};

/// Whether a batch has replies, but no write, no message, no `TIME` and no reply to remember.
pub(super) fn changes_nothing(
    holds: &BatchHolds,
    effects: &BTreeMap<ShardId, ShardEffects>,
    replies: &[(QueuedRequest, Reply)],
) -> bool {
    let is_unchanged =
        |of: &ShardEffects| of.body.writes().next().is_none() && of.body.script_time_us == 0;
    let may_forget = |(one, reply): &(QueuedRequest, Reply)| {
        may_forget_reply(one.request.write.request_id, now() < one.caller.deadline)
            && !has_messages(reply)
    };
    holds.table.level.has_unlogged_batches()
        && !replies.is_empty()
        && effects.values().all(is_unchanged)
        && replies.iter().all(may_forget)
}

/// Answers a batch that `changes_nothing`. Drops `_on_ended` at its end.
pub(super) async fn confirm(
    holds: BatchHolds,
    effects: BTreeMap<ShardId, ShardEffects>,
    replies: Vec<(QueuedRequest, Reply)>,
    _on_ended: oneshot::Sender<()>,
) {
    holds.release(|shard| !effects.contains_key(&shard));
    let deadline =
        replies.iter().map(|(one, _)| one.caller.deadline).fold(holds.timeout(), Ord::max);
    let mut calls = Vec::with_capacity(effects.len());
    for (shard, of) in effects {
        calls.push(confirm_shard(&holds, shard, of.touches, deadline));
    }
    match try_join_all(calls).await {
        Ok(_) => {
            holds.count("read");
            answer(replies);
        }
        Err(error) => {
            holds.release(|_| true);
            holds.count("not_run");
            fail(replies, &error);
        }
    }
}

async fn confirm_shard(
    holds: &BatchHolds,
    shard: ShardId,
    touches: Vec<u32>,
    deadline: Instant,
) -> Result<(), Error> {
    let (node, held) = holds.get(shard)?;
    let message = Message::ConfirmReads {
        generation: held.generation,
        batch: holds.batch,
        term: held.term,
        stamp_ms: held.stamp_ms,
        touches,
    };
    let result = holds.coordinator.leaders.send_to(node, shard, message, deadline).await;
    match result {
        Ok(Response::Done) => return Ok(()),
        Ok(_) => holds.on_late(),
        Err(_) => {}
    }
    holds.log_failure("confirm", Some(shard), &result);
    Err(not_run(result.err()))
}
