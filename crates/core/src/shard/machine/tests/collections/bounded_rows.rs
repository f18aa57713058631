//! Transactions of bounded rows skip their trial, and still take effect as a whole or not at all (INV-9).

use std::collections::BTreeSet;

use super::collection_limits::{step, together};
use crate::redis::command_table::call_row;
use crate::shard::machine::tests::config;
use crate::shard::machine::{Machine, MachineConfig};
use crate::types::{CallOrigin, Level, Refusal, Reply};

/// A transaction for each type. `$` stands for a text that is new each time.
const SAMPLES: [&str; 4] = [
    "hset k a$ $,hmset k b$ $,hsetnx k c$ $,hincrby k d$ 9,hdel k a$,hexists k b$,hstrlen k b$,hlen k",
    "lpush k $ $,rpush k $,lpushx k $,rpushx k $,llen k,sadd k wrongtype,get k",
    "incr n,sadd k $ a$ b$,srem k a$,scard k,sismember k $,expire k 100",
    "set s v,zadd k 1 $ 2 a$,zincrby k 0.1 b$,zrem k a$,zcard k,zscore k $,zadd k nx gt 1 m,del s",
];

fn skips_trial(machine: &Machine, lines: &[&str]) -> bool {
    machine.calls_surely_fit(&Vec::from_iter(lines.iter().map(|line| step(line))))
}

#[test]
fn each_bounded_row_has_a_sample() {
    let lines = SAMPLES.iter().flat_map(|sample| sample.split(','));
    let sampled = BTreeSet::from_iter(lines.filter_map(|line| Some(step(line).call()?.id)));
    let is_bounded = |id: &u16| call_row(*id).is_some_and(|row| row.bounded_from.is_some());
    assert_eq!(sampled, BTreeSet::from_iter((0..=u16::MAX).filter(is_bounded)));
}

#[test]
fn only_bounded_rows_skip_the_trial_and_only_from_level_4() {
    for level in [Level::TWO, Level::THREE, Level::FOUR] {
        let machine = Machine::new(MachineConfig { level, ..config(1 << 20) });
        for sample in SAMPLES {
            let mut lines = Vec::from_iter(sample.split(','));
            assert_eq!(skips_trial(&machine, &lines), level == Level::FOUR, "{sample}");
            lines.push("lrange k 0 -1");
            assert!(!skips_trial(&machine, &lines));
        }
    }
}

/// Repeats a sample until its collection is full.
fn fill(sample: &str, shard_bytes: u64, width: usize) {
    let mut machine = Machine::new(config(shard_bytes));
    for n in 0..shard_bytes {
        let text = sample.replace('$', &format!("{n:0width$}"));
        let lines = Vec::from_iter(text.split(','));
        let before = machine.content_digest;
        match together(&mut machine, &lines, CallOrigin::Request) {
            Reply::Transaction(replies) => {
                assert!(!replies.iter().any(|reply| matches!(reply, Reply::Refused(_))), "{text}");
                assert_eq!((machine.budget.request_work, machine.budget.request_memory), (0, 0));
            }
            reply => {
                assert!(matches!(reply, Reply::Refused(Refusal::TooLarge { .. })), "{reply:?}");
                assert_eq!(machine.content_digest, before);
                return;
            }
        }
    }
    panic!("{sample} never fills its collection");
}

#[test]
fn no_bounded_transaction_meets_a_limit_half_way() {
    for sample in SAMPLES {
        for shard_bytes in [6_000, 12_000, 40_000] {
            for width in [1, 60, 255, 1_000] {
                fill(sample, shard_bytes, width);
            }
        }
    }
}
