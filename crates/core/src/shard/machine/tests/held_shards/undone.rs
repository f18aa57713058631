//! Transactions that are all or nothing, over three shards.

use super::*;
use crate::shard::machine::tests::put;
use crate::shard::machine::tests::undone_batches::{all_or_nothing, increment, not_integer};

/// INV-9.
#[test]
fn a_failed_step_undoes_its_own_request_on_every_shard() {
    for text in ["a", "b", "c"] {
        let mut three = ThreeShards::new();
        let [first, second] = ["a", "b", "c"]
            .into_iter()
            .filter(|key| *key != text)
            .collect::<Vec<_>>()
            .try_into()
            .unwrap();
        let counts = || all_or_nothing(vec![increment(first), increment(second)]);
        let fails = all_or_nothing(vec![increment(first), increment(text), increment(second)]);
        let run = three.run(vec![put(text, "abc"), counts(), fails, counts()]);
        assert_eq!(run.outcomes[2], CrossOutcome::Replied(not_integer(1)));
        for key in [first, second] {
            let machine = &three.machines[shard_of(slot_of(key.as_bytes()))];
            assert_eq!(machine.entry(key.as_bytes()).unwrap().value(), "2", "{key} beside {text}");
        }
    }
}
