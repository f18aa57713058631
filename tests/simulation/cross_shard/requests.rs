//! Operations from Redis commands, and the numbers in their responses. "; " separates commands.

use raftcache_core::types::{Answer, Consistency, Reply, RespValue, ShardAnswer, TransactionStep};
use raftcache_service::{Multi, Operation, Response};

use crate::intent::atomic;
use crate::record::{found, sum_of};
use crate::scripts::{eval, numbers, redis_step, redis_steps};

pub fn steps(lines: &str) -> Vec<TransactionStep> {
    lines.split("; ").flat_map(redis_steps).collect()
}

pub fn command(line: &str) -> Operation {
    match redis_step(line) {
        TransactionStep::Write(command) => command.into(),
        TransactionStep::Read(query) => Operation::read(query, Consistency::Linearizable),
    }
}

pub fn transaction(lines: &str) -> Operation {
    atomic(steps(lines), Vec::new())
}

pub fn pipeline(lines: &str) -> Operation {
    Operation::Multi(Multi { steps: steps(lines), ..Multi::default() })
}

pub fn script(text: &str, keys: &[String], args: &[String]) -> Operation {
    let keys = Vec::from_iter(keys.iter().map(String::as_str));
    eval("eval", text, &keys, &Vec::from_iter(args.iter().map(String::as_bytes))).into()
}

fn integers(reply: RespValue) -> Vec<i64> {
    match reply.expanded() {
        RespValue::Array(items) => items.into_iter().flat_map(integers).collect(),
        RespValue::Integer(number) => vec![number],
        other => numbers(other),
    }
}

/// The numbers of each step. `GET` of an absent key gives 0, and `SET` none.
pub fn values(response: &Response) -> Vec<Vec<i64>> {
    let of_step = |answer: &ShardAnswer| match answer {
        ShardAnswer::Written(Reply::Resp(packed))
        | ShardAnswer::Read { answer: Answer::Resp(packed, _), .. } => integers(packed.unpack()),
        ShardAnswer::Written(Reply::Integer { value, .. }) => vec![*value],
        ShardAnswer::Written(Reply::Set { .. }) => Vec::new(),
        ShardAnswer::Read { .. } => vec![sum_of(found(answer))],
        other => panic!("no answer with numbers: {other:?}"),
    };
    match response {
        Response::Shard(answer) => vec![of_step(answer)],
        Response::Multi(steps) => {
            steps.iter().map(|step| of_step(step.as_ref().unwrap())).collect()
        }
        other => panic!("no response with numbers: {other:?}"),
    }
}
