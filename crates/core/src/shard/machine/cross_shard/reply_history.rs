//! Guesses the reply of a step from those of similar steps. A bad guess costs a round trip, and changes no result.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::overlay_message::{OverlayAnswer, OverlayTask, TaskResult};
use crate::redis::command_table::row_of;
use crate::redis::pops::is_pop;
use crate::shard::digest::fold;
use crate::shard::machine::scripts::keys::ShardRules;
use crate::types::reply::reply_record::{get_reply, put_reply};
use crate::types::{
    Answer, Command, PackedResp, Query, Reply, RespValue, TransactionStep, Version,
};

/// The history starts again after so many replies. It keeps none that is larger than `REPLY_BYTES_MAX`.
const REPLIES_MAX: usize = 1_024;
const REPLY_BYTES_MAX: usize = 1_024;
/// So much of a key's end decides whether two keys are similar.
const KEY_END_BYTES: usize = 64;

/// What a coordinator keeps from batch to batch, to guess the answers of remote overlays.
#[derive(Default)]
pub struct ReplyHistory {
    /// By signature, with whether the step has popped. Encoded, so that a reply does not keep its whole frame.
    replies: BTreeMap<u64, (Bytes, bool)>,
    /// Those of any shard.
    pub(super) rules: Option<ShardRules>,
    /// Set if the last batch ran out of passes: the requests that a pass may run after its first guess.
    pub(super) lookahead: Option<usize>,
}

/// Steps are similar only within one script and its user's rights. So no script sees a value that it may not read.
pub(super) fn scope_of(command: &Command) -> u64 {
    command.scripts().next().map_or(0, |script| {
        let rights = script.user.as_ref().map_or(0, |user| xxh3_64(&user.rules));
        xxh3_64_with_seed(&script.source.sha.0, rights)
    })
}

impl ReplyHistory {
    pub(super) fn learn(&mut self, scope: u64, task: &OverlayTask, answer: &OverlayAnswer) {
        match (task, &answer.result) {
            (_, Ok(TaskResult::Opened { rules, .. })) => self.rules = Some(*rules),
            (
                OverlayTask::Steps { transaction, .. },
                Ok(TaskResult::Replied { reply: Reply::Transaction(replies), has_popped }),
            ) => {
                for (step, reply) in transaction.steps.iter().zip(replies) {
                    self.insert(signatures(scope, step), reply, *has_popped);
                }
            }
            _ => {}
        }
    }

    fn insert(&mut self, signatures: [u64; 2], reply: &Reply, has_popped: bool) {
        if reply.payload_bytes() > REPLY_BYTES_MAX {
            return;
        }
        if self.replies.len() >= REPLIES_MAX {
            self.replies.clear();
        }
        let mut out = BytesMut::new();
        put_reply(&mut out, reply);
        let known = (out.freeze(), has_popped);
        self.replies.extend(signatures.map(|signature| (signature, known.clone())));
    }

    pub(super) fn guess(&self, scope: u64, steps: &[TransactionStep]) -> TaskResult {
        let mut has_popped = false;
        let replies = Vec::from_iter(steps.iter().map(|step| {
            let known = signatures(scope, step).iter().find_map(|one| self.replies.get(one));
            has_popped |= step.write().is_some_and(is_pop) && known.is_none_or(|known| known.1);
            let reply = known.and_then(|(encoded, _)| get_reply(&mut encoded.clone()).ok());
            reply.unwrap_or_else(|| usual_reply(step))
        }));
        TaskResult::Replied { reply: Reply::Transaction(replies), has_popped }
    }
}

/// That of the command on a key that differs only in its digits, and that of the command on any key.
fn signatures(scope: u64, step: &TransactionStep) -> [u64; 2] {
    let command = match (step.call(), step) {
        (Some(call), _) => fold(&[scope, call.id.into(), call.args.len() as u64]),
        (None, TransactionStep::Write(write)) => xxh3_64_with_seed(write.name().as_bytes(), scope),
        (None, TransactionStep::Read(read)) => xxh3_64_with_seed(read.name().as_bytes(), scope),
    };
    let key = step.key().into_iter().flat_map(|key| key.iter().rev());
    let mut end = [0; KEY_END_BYTES];
    for (place, byte) in end.iter_mut().zip(key.filter(|byte| !byte.is_ascii_digit())) {
        *place = *byte;
    }
    [xxh3_64_with_seed(&end, command), command]
}

/// A reply with which most scripts go on.
fn usual_reply(step: &TransactionStep) -> Reply {
    use TransactionStep::{Read, Write};
    let version = Version(1);
    let read = |answer| Reply::Read(Box::new(answer));
    match step {
        Read(Query::Call(call)) => read(Answer::Resp(usual_value(call.id), true)),
        Read(Query::Inspect(_) | Query::Length(_) | Query::IdleTime(_)) => read(Answer::Meta(None)),
        Read(_) => read(Answer::Value(None)),
        Write(Command::Call(call)) => Reply::Resp(usual_value(call.id)),
        Write(Command::Set(_)) => Reply::Set { version, created: true },
        Write(Command::GetSet(_)) => Reply::Swapped { version, old: None },
        Write(Command::Delete(_)) => Reply::Deleted { version },
        Write(Command::Increment(_)) => Reply::Integer { version, value: 1 },
        Write(Command::IncrementFloat(_)) => Reply::Float { version, text: "1".into() },
        Write(Command::Append(_) | Command::SetRange(_)) => {
            Reply::Length { version, value_bytes: 1 }
        }
        Write(_) => Reply::NotFound,
    }
}

fn usual_value(row: u16) -> PackedResp {
    PackedResp::new(&match row_of(row).map_or("", |row| row.name) {
        "hget" | "lindex" | "lpop" | "rpop" | "lmove" | "rpoplpush" | "zscore" | "xadd" => {
            RespValue::Bulk(Bytes::from_static(b"1"))
        }
        "hmget" | "hgetall" | "hkeys" | "hvals" | "lrange" | "smembers" | "xrange" | "zrange"
        | "zrangebyscore" | "zrevrange" | "zpopmin" | "zpopmax" => RespValue::Array(Vec::new()),
        "hmset" | "ltrim" => RespValue::OK,
        "hexists" | "sismember" => RespValue::Integer(0),
        _ => RespValue::Integer(1),
    })
}
