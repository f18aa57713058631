//! `INFO`: sections and fields that both servers have.

use raftcache_test_support::one_shard as ours;

use crate::resp_differential::client::{Client, Words, words};
use crate::resp_differential::redis::Redis;

/// How fields begin that ours has alone, and those of single commands, which are compared by themselves.
const LEFT_OUT: [&str; 8] = [
    "module:",
    "expired_subkeys:",
    "pubsub_clients:",
    "watching_clients:",
    "latency_percentiles_",
    "raftcache_",
    "node_id:",
    "cmdstat_",
];
/// Fields that have the same value after the same commands.
const SAME: [&str; 10] = [
    "arch_bits",
    "connected_clients",
    "blocked_clients",
    "role",
    "connected_slaves",
    "expired_keys",
    "evicted_keys",
    "keyspace_hits",
    "keyspace_misses",
    "db0",
];

/// What a program that reads a value takes it for.
fn kind(value: &str) -> &'static str {
    match value {
        value if value.parse::<i64>().is_ok() => "a whole number",
        value if value.parse::<f64>().is_ok() => "a number",
        _ => "a text",
    }
}

/// Titles, and names of fields with the kinds of their values, in their order.
fn outline(info: &str) -> Vec<String> {
    let line = |line: &str| match line.split_once(':') {
        // A hexadecimal id can look like a number.
        Some((name @ ("redis_build_id" | "master_replid"), _)) => name.to_owned(),
        Some((name, value)) => format!("{name} is {}", kind(value)),
        None => line.to_owned(),
    };
    let compared = |line: &&str| !LEFT_OUT.iter().any(|begin| line.starts_with(begin));
    info.split("\r\n").filter(compared).map(line).collect()
}

fn titles(outline: &[String]) -> Vec<&str> {
    let lines = outline.iter().map(String::as_str);
    lines.filter(|line| line.starts_with('#')).collect()
}

pub fn value<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sections_and_fields_are_those_of_redis() {
    let Some(redis) = Redis::start().await else { return };
    let node = ours::serve().await;
    let mut ours = Client::fresh(node.port, "2").await;
    let mut theirs = Client::fresh(redis.port, "2").await;
    for line in ["SET k v", "GET k", "GET no", "MGET k no"] {
        assert_eq!(ours.ask(&words(line)).await, theirs.ask(&words(line)).await, "{line}");
    }
    let all = words("INFO everything");
    let (own, other) = (ours.ask(&all).await.text(), theirs.ask(&all).await.text());
    for name in SAME {
        assert!(value(&own, name).is_some(), "{name} is not in {own}");
        assert_eq!(value(&own, name), value(&other, name), "{name}");
    }
    let manual = raftcache_tidy::pages::read("docs/reference/redis.md");
    let absent = manual.split_once("| absent fields |").unwrap().1.split("\n\n").next().unwrap();
    let default = theirs.ask(&words("INFO")).await.text();
    for (name, _) in default.lines().filter_map(|line| line.split_once(':')) {
        let mut listed = absent.split('`').skip(1).step_by(2);
        let is_listed = listed.any(|start| name.starts_with(start.trim_end_matches('*')));
        assert_eq!(value(&own, name).is_none(), is_listed, "{name} is absent, or listed as absent");
    }
    let sections = "server clients memory persistence stats replication cpu modules commandstats errorstats \
                    latencystats cluster keyspace";
    let several = [
        "INFO",
        "INFO default",
        "INFO all",
        "INFO everything",
        "INFO all nosuch",
        "INFO default commandstats",
        "INFO keyspace server",
        "info CPU Memory nosuch",
    ];
    let each = sections.split(' ').map(|section| format!("INFO {section}"));
    for line in several.into_iter().map(str::to_owned).chain(each) {
        let own = outline(&ours.ask(&words(&line)).await.text());
        let other = outline(&theirs.ask(&words(&line)).await.text());
        assert_eq!(titles(&own), titles(&other), "{line}");
        let mut left = other.iter();
        let odd = own.iter().find(|field| !left.any(|other| other == *field));
        assert_eq!(odd, None, "{line}: Redis has it not, or elsewhere");
    }
}

/// What `commandstats` counts of a command, but for its time.
fn counted(info: &str, command: &str) -> String {
    let line = value(info, &format!("cmdstat_{command}"));
    let line = line.unwrap_or_else(|| panic!("{command} is not in {info}"));
    let fields = line.split(',').filter(|field| !field.starts_with("usec"));
    fields.collect::<Vec<_>>().join(",")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_are_counted_as_redis_does() {
    let Some(redis) = Redis::start().await else { return };
    // Only a real leader runs the transactions of a pipeline.
    let (_node, own_port) = super::lua::node().await;
    let script = "SET k v\nGET k\nGET k\nGET\nINCR k\nINCR n\nMULTI\nSET a 1\nINCR k\nGET a\nEXEC\n\
                  MULTI\nSET\nEXEC\nEXEC x\nOBJECT ENCODING k\nOBJECT ENCODING\nOBJECT nosuch k\nOBJECT";
    let commands: Vec<Words> = script.lines().map(words).collect();
    let mut told = Vec::new();
    for port in [own_port, redis.port] {
        let mut client = Client::fresh(port, "2").await;
        client.ask_all(&commands, commands.len()).await;
        told.push(client.ask(&words("INFO commandstats")).await.text());
    }
    for command in ["set", "get", "incr", "multi", "exec", "object", "object|encoding", "flushall"]
    {
        let [ours, theirs] = [0, 1].map(|at| counted(&told[at], command));
        assert_eq!(ours, theirs, "{command}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_are_counted_and_statistics_reset_as_in_redis() {
    let Some(redis) = Redis::start().await else { return };
    let node = ours::serve().await;
    let script = "SET k v\nGET k\nGET no\nHELLO 9\nCONFIG RESETSTAT\nGET k\nGET\nnosuch\nMULTI\nINCR k\nEXEC\nEXEC x";
    let commands: Vec<Words> = script.lines().map(words).collect();
    let mut seen = Vec::new();
    for port in [node.port, redis.port] {
        let (_idle, mut client) = (Client::fresh(port, "2").await, Client::fresh(port, "2").await);
        client.ask_all(&commands, commands.len()).await;
        let info = client.ask(&words("INFO all")).await.text();
        let kept =
            ["errorstat_", "total_error", "total_conn", "keyspace_", "cmdstat_", "latency_p"];
        let lines = info.lines().filter(|line| kept.iter().any(|start| line.starts_with(start)));
        let untimed =
            |line: &str| line.split(":p50").flat_map(|it| it.split(',')).take(1).collect();
        seen.push(lines.map(untimed).collect::<std::collections::BTreeSet<String>>());
    }
    assert_eq!(seen[0], seen[1]);
}
