//! A cross-shard batch is recorded at its commit.

use super::*;
use crate::shard::machine::tests::prepared_batches::{batch_of, commit, prepare};

#[test]
fn each_request_of_a_batch_is_one_group() {
    let machine = Machine::new(config(1 << 20));
    let machine = &mut recording(machine, FeedMode::Changes);
    let (from, batch) = (end(machine), batch_of(machine, &["set a 1; set b 1", "set c 1"]));
    prepare(machine, &batch);
    must(machine, "set other 1");
    commit(machine);
    assert_eq!(since(machine, from), "set other; set a, set b; set c");
}
