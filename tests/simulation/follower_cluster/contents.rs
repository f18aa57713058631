//! Keys of every type: random changes to them, and their comparison between two clusters through ordinary reads.

use std::collections::BTreeMap;
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_core::types::{
    Answer, Deadline, Inspect, Query, RespValue, ShardAnswer, TransactionStep,
};
use raftcache_service::{Operation, Response};
use tokio::time::sleep;

use super::PATIENCE;
use crate::client::{Client, Tried};
use crate::intent::atomic;
use crate::scripts::{numbers, redis_step, redis_steps, reply};

/// Of each type.
const KEYS: u64 = 8;

/// `K` stands for the key, `M` for one of a few members, and `V` for a new value.
struct KeyFamily {
    name: &'static str,
    add: &'static str,
    change: &'static str,
    read: &'static str,
    is_ordered: bool,
}

#[rustfmt::skip]
const FAMILIES: [KeyFamily; 5] = [
    KeyFamily { name: "string", add: "append K V", change: "set K V", read: "get K", is_ordered: true },
    KeyFamily { name: "list", add: "rpush K M V", change: "lpop K", read: "lrange K 0 -1", is_ordered: true },
    KeyFamily { name: "hash", add: "hset K M V V M", change: "hdel K M", read: "hgetall K", is_ordered: false },
    KeyFamily { name: "set", add: "sadd K M V", change: "srem K M", read: "smembers K", is_ordered: false },
    KeyFamily { name: "zset", add: "zadd K M V", change: "zpopmin K", read: "zrange K 0 -1", is_ordered: true },
];

/// The shortest TTL. No other one ends within a run, and they differ by minutes.
pub const SHORT_TTL: Duration = Duration::from_millis(700);

/// One random change, with any outcome: the source is the reference.
pub async fn change(client: &mut Client) {
    let (family, number) =
        (&FAMILIES[client.below(FAMILIES.len() as u64) as usize], client.below(KEYS));
    let template = match client.below(24) {
        0 => "del K".to_owned(),
        1 => "persist K".to_owned(),
        2 => format!("pexpire K {}", SHORT_TTL.as_millis()),
        3..=5 => format!("expire K {}", 86_400 + 600 * client.below(1_000)),
        6..=9 => family.change.to_owned(),
        _ => family.add.to_owned(),
    };
    client.writes += 1;
    // Wide elements give a collection its large form, and several pages.
    let width = [1, 60, 3_000][number as usize % 3];
    let value = format!("{:0width$}", u64::from(client.id) * 1_000_000 + client.writes);
    let line = template.replace('K', &format!("copied-{}-{number}", family.name));
    let line = line.replace('M', &client.below(4).to_string()).replace('V', &value);
    Box::pin(client.execute(atomic(redis_steps(&line), Vec::new()), None)).await;
}

/// Repeats an operation until it is answered.
pub async fn answer(client: &mut Client, operation: impl Fn() -> Operation) -> Response {
    let until = now() + PATIENCE;
    loop {
        match Box::pin(client.execute(operation(), None)).await {
            Tried::Answered(_, response) => return response,
            Tried::Failed(error) => assert!(now() < until, "liveness: {error}"),
            Tried::Gone => {}
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// The value and the deadline of each key that exists.
pub type Contents = BTreeMap<String, (String, Deadline)>;

pub async fn contents(client: &mut Client) -> Contents {
    let mut contents = Contents::new();
    for (family, number) in FAMILIES.iter().flat_map(|family| (0..KEYS).map(move |at| (family, at)))
    {
        let key = format!("copied-{}-{number}", family.name);
        let inspect = TransactionStep::Read(Query::Inspect(Inspect { key: key.clone().into() }));
        let steps = vec![inspect, redis_step(&family.read.replace('K', &key))];
        let response = answer(client, || atomic(steps.clone(), Vec::new())).await;
        let Response::Multi(answers) = &response else { panic!("{response:?}") };
        let [Ok(ShardAnswer::Read { answer: Answer::Meta(meta), .. }), Ok(read)] = &answers[..]
        else {
            panic!("{key}: {answers:?}")
        };
        let Some(meta) = meta else { continue };
        let value = match read {
            ShardAnswer::Read { answer: Answer::Value(Some(found)), .. } => {
                format!("{:?}", found.value)
            }
            _ => elements(reply(&response), family.is_ordered),
        };
        contents.insert(key, (value, meta.deadline));
    }
    contents
}

fn elements(reply: RespValue, is_ordered: bool) -> String {
    let mut elements: Vec<Vec<i64>> = match reply.expanded() {
        RespValue::Map(pairs) => pairs
            .into_iter()
            .map(|(field, value)| [numbers(field), numbers(value)].concat())
            .collect(),
        RespValue::Array(items) | RespValue::Set(items) => items.into_iter().map(numbers).collect(),
        other => panic!("no collection: {other:?}"),
    };
    if !is_ordered {
        elements.sort();
    }
    format!("{elements:?}")
}

/// How `copy` differs. Deadlines are compared by wall time where both clusters know it.
pub fn differences(source: &Contents, copy: &Contents, tolerance_ms: u64) -> Vec<String> {
    let extra = copy.keys().filter(|key| !source.contains_key(*key));
    let wrong = source.iter().filter_map(|(key, (value, deadline))| {
        let Some((copied, its_deadline)) = copy.get(key) else {
            return Some(format!("{key} is missing"));
        };
        let is_close = match deadline.wall_ms().zip(its_deadline.wall_ms()) {
            Some((one, other)) => one.abs_diff(other) <= tolerance_ms,
            None => deadline.is_never() == its_deadline.is_never(),
        };
        (value != copied || !is_close).then(|| {
            format!("{key}: {value:.200} {deadline:?} became {copied:.200} {its_deadline:?}")
        })
    });
    wrong.chain(extra.map(|key| format!("{key} is left over"))).collect()
}
