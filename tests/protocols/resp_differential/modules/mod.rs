//! `JSON.*` and `BF.*`, compared with Kvrocks. Where it differs from Redis's modules, a fixed case has Redis's reply.
//!
//! The text files are read when the test runs, so a new case needs no build.

mod fixed_cases;
mod random_commands;

use raftcache_core::redis::command_table;

use super::redis::Redis;
use super::{COMMANDS_DEFAULT, lua, variable};
use crate::resp::nodes::Nodes;

/// Rounds of random commands in each protocol, without `RAFTCACHE_DIFFERENTIAL`.
const ROUNDS_DEFAULT: u64 = 2;

fn read(name: &str) -> String {
    std::fs::read_to_string(format!("tests/protocols/resp_differential/modules/{name}")).unwrap()
}

fn cases() -> String {
    ["json_cases.txt", "bloom_cases.txt"].map(read).join("\n")
}

/// Our replies to the fixed cases are checked even without Kvrocks.
async fn differences(ours: u16) -> Vec<String> {
    let kvrocks = Redis::start_kvrocks().await;
    let first_seed = variable("RAFTCACHE_SEED").unwrap_or_else(rand::random);
    let scaled = |commands: u64| (ROUNDS_DEFAULT * commands).div_ceil(COMMANDS_DEFAULT as u64);
    let rounds = variable("RAFTCACHE_DIFFERENTIAL").map_or(ROUNDS_DEFAULT, scaled);
    println!("RAFTCACHE_SEED={first_seed}");
    let (cases, grammar) = (cases(), read("grammar.txt"));
    let mut differ = Vec::new();
    for protocol in ["2", "3"] {
        differ.extend(fixed_cases::run(&cases, ours, protocol, fixed_cases::Subject::Ours).await);
        let Some(Redis { port, .. }) = &kvrocks else { continue };
        differ
            .extend(fixed_cases::run(&cases, *port, protocol, fixed_cases::Subject::Kvrocks).await);
        for seed in (0..rounds).map(|round| first_seed.wrapping_add(round)) {
            differ.extend(random_commands::round(&grammar, [ours, *port], protocol, seed).await);
        }
    }
    differ
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documents_and_filters_match_on_one_shard() {
    let (_node, port) = lua::node().await;
    let differ = differences(port).await;
    assert!(differ.is_empty(), "{}", differ.join("\n"));
}

/// At a node that does not lead the lowest shard, and so is not the coordinator.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documents_and_filters_match_on_six_shards() {
    let (nodes, at) = Nodes::six_shards(3).await;
    let differ = differences(nodes.resp_port(at)).await;
    nodes.stop().await;
    assert!(differ.is_empty(), "{}", differ.join("\n"));
}

#[test]
fn every_command_has_a_fixed_case() {
    let cases = cases().to_lowercase();
    let rows = command_table::commands().iter().copied().chain(command_table::subcommands());
    let mut names = Vec::from_iter(rows.map(|row| row.name.replace('|', " ")));
    names.retain(|name| name.starts_with("json.") || name.starts_with("bf."));
    assert!(!names.is_empty());
    names.retain(|name| !cases.contains(&format!("\n{name} ")));
    assert!(names.is_empty(), "no case has {names:?}");
}
