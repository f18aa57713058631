//! Random commands as one long pipeline of plain commands, transactions and scripts.

use super::comparison::{Comparison, Wrapping, ends_batch};
use super::sorted_families::{SORTED_SETS, STREAMS};
use super::templates::Templates;
use super::unsorted_families::{HASHES, LISTS, SETS};
use super::{BATCH_MAX, Family, SIZES, can_run};
use crate::resp::nodes::Nodes;
use crate::resp_differential::client::Words;
use crate::resp_differential::generate::Generator;
use crate::resp_differential::redis::Redis;
use crate::resp_differential::{COMMANDS_DEFAULT, ROUND, variable};

/// Passes over a family's templates in one long pipeline.
const PASSES: usize = 5;

/// Leaves out the commands whose check asks the servers again.
async fn run_mixed(both: &mut Comparison, templates: &mut Templates, commands: Vec<Words>) {
    let wrappings = [Wrapping::Pipeline, Wrapping::Transaction, Wrapping::Script];
    let mut commands = commands.into_iter().filter(|command| !ends_batch(command)).peekable();
    let mut batches = Vec::new();
    while commands.peek().is_some() {
        let wrapping = wrappings[templates.below(wrappings.len())];
        let batch = commands.by_ref().take(1 + templates.below(BATCH_MAX));
        let batch = Vec::from_iter(batch.filter(|command| can_run(command, wrapping)));
        batches.push((batch, wrapping));
    }
    both.run_together(&batches).await;
}

/// Sends several passes over the templates as one pipeline, and then compares the keys.
pub async fn round(both: &mut Comparison, templates: &mut Templates, size: usize, passes: usize) {
    let family = templates.family;
    both.reset(&family.setup(size)).await;
    let commands = Vec::from_iter((0..passes).flat_map(|_| templates.pass()));
    run_mixed(both, templates, commands).await;
    both.run(&family.dumps(), Wrapping::Pipeline).await;
}

/// The sums of `INCRBYFLOAT` may differ, which would change later replies. `OBJECT FREQ` fails in scripts.
fn string_commands(seed: u64) -> Vec<Words> {
    let left_out = ["multi", "exec", "incrbyfloat", "object"];
    let mut commands = Generator::new(seed).of_own_keys("", ROUND);
    commands.retain(|command| !left_out.iter().any(|name| command[0] == name.as_bytes()));
    commands
}

async fn differences(ours: u16, theirs: u16, seed: u64) -> String {
    let mut both = Comparison::connect(ours, theirs, ["2", "3"][seed as usize % 2]).await;
    both.allows_other_layout = true;
    run_mixed(&mut both, &mut Templates::new(&Family::DEFAULT, seed), string_commands(seed)).await;
    for family in [&HASHES, &LISTS, &SETS, &SORTED_SETS, &STREAMS] {
        both.normalize = family.normalize;
        round(&mut both, &mut Templates::new(family, seed), SIZES[0], PASSES).await;
    }
    both.finish()
}

/// Asks each of three nodes in turn, so both leaders and followers.
async fn compare_on(shards: u16) {
    let Some(redis) = Redis::start().await else { return };
    let nodes = Nodes::start(3, |config| {
        (config.cluster.shards, config.cluster.shard_size_max) = (shards, 64 << 20);
    })
    .await;
    let seed = variable("RAFTCACHE_SEED").unwrap_or_else(rand::random);
    println!("RAFTCACHE_SEED={seed}");
    let commands = variable("RAFTCACHE_DIFFERENTIAL").map_or(COMMANDS_DEFAULT, |n| n as usize);
    for turn in 0..3 * commands.div_ceil(COMMANDS_DEFAULT) {
        let port = nodes.resp_port(turn % 3);
        let found = differences(port, redis.port, seed.wrapping_add(turn as u64)).await;
        assert!(found.is_empty(), "RAFTCACHE_SEED={seed}, turn {turn}:\n{found}");
    }
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_shard_matches_redis() {
    compare_on(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn six_shards_match_redis() {
    compare_on(6).await;
}
