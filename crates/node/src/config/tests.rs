//! Golden output, precedence, environment and bad input of the configuration.

mod buffer_rules;
mod reference;
mod secrets;
pub(crate) mod spellings;
mod tier_rules;

use std::path::PathBuf;
use std::time::Duration;

use super::*;

pub(super) fn set(key: &str, value: &str) -> Override {
    Override { flag: "--set".to_owned(), key: key.to_owned(), value: value.to_owned() }
}

pub(super) fn env(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

/// The least a cluster of one node needs.
pub(super) fn lone_node() -> Vec<(String, String)> {
    env(&[
        ("RAFTCACHE_NODE__ID", "7"),
        ("RAFTCACHE_CLUSTER__EXPECTED_NODES", "1"),
        ("RAFTCACHE_CLUSTER__REPLICAS", "1"),
    ])
}

struct File {
    _dir: tempfile::TempDir,
    path: PathBuf,
}

fn file(content: &str) -> File {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    std::fs::write(&path, content).unwrap();
    File { _dir: dir, path }
}

/// What is said of a lone node with this file, variables and flags; the file is called `node.toml`.
pub(super) fn told(toml: &str, variables: &[(&str, &str)], flags: Vec<Override>) -> Vec<String> {
    let file = file(toml);
    let mut environment = lone_node();
    environment.extend(env(variables));
    let sources = Sources { file: Some(file.path.clone()), env: environment, flags };
    match load(&sources) {
        Ok(_) => Vec::new(),
        Err(Error(problems)) => {
            let path = file.path.display().to_string();
            problems.iter().map(|problem| problem.to_string().replace(&path, "node.toml")).collect()
        }
    }
}

pub(super) fn loaded(flags: Vec<Override>) -> Loaded {
    load(&Sources { env: lone_node(), flags, ..Sources::default() }).unwrap()
}

#[test]
fn flags_win_over_environment_over_file_over_defaults() {
    let toml = file("[node]\nid = 1\nzone = \"file\"\n[raft]\nheartbeat = \"20ms\"\n");
    let mut environment = lone_node();
    environment.extend(env(&[("RAFTCACHE_NODE__ZONE", "environment")]));
    let mut sources = Sources { file: Some(toml.path.clone()), env: environment, flags: vec![] };
    let loaded = load(&sources).unwrap();
    assert_eq!(loaded.config.raft.heartbeat, Duration::from_millis(20), "file over default");
    assert_eq!(loaded.config.node.id, 7, "environment over file");
    assert_eq!(loaded.config.node.zone, "environment");
    assert_eq!(loaded.config.raft.election_min, Duration::from_millis(750), "default");

    sources.flags = vec![set("node.zone", "flag"), set("node.zone", "last")];
    let loaded = load(&sources).unwrap();
    assert_eq!(loaded.config.node.zone, "last", "flags over environment, the last flag wins");
    assert_eq!(loaded.origin("node.zone"), "flag --set");
    assert_eq!(loaded.origin("node.id"), "environment RAFTCACHE_NODE__ID");
    assert_eq!(loaded.origin("raft.heartbeat"), toml.path.display().to_string());
    assert_eq!(loaded.origin("raft.election_min"), "default");
}

#[test]
fn printed_configuration_is_golden_and_reads_back() {
    let toml = file("durability = \"wal-async\"\n[node]\nzone = \"q\\\"b\\\\\"\n");
    let path = toml.path.display().to_string();
    let mut environment = lone_node();
    environment.extend(env(&[("RAFTCACHE_CLUSTER__SEEDS", "127.0.0.1:9001, b:9001")]));
    let flags = vec![set("listen.grpc", "127.0.0.1:7000")];
    let sources = Sources { file: Some(toml.path), env: environment, flags };
    let loaded = load(&sources).unwrap();
    let printed = loaded.render().replace(&path, "node.toml");
    assert_eq!(printed, include_str!("golden.toml"));

    let again = file(&printed);
    let sources = Sources { file: Some(again.path), ..Sources::default() };
    let mut read = load(&sources).unwrap().config;
    read.cluster.allows_gathering = loaded.config.cluster.allows_gathering;
    read.cluster.sets_reads = loaded.config.cluster.sets_reads;
    read.resp.sets_standalone = loaded.config.resp.sets_standalone;
    read.limits.given = loaded.config.limits.given;
    assert_eq!(read, loaded.config);
}

#[test]
fn environment_takes_numbers_for_text_lists_and_our_names_only() {
    let mut environment = lone_node();
    environment.extend(env(&[
        ("RAFTCACHE_NODE__ZONE", "1"),
        ("RAFTCACHE_DURABILITY", "memory"),
        ("RAFTCACHE_CLUSTER__SEEDS", "[\"a:1\", \"[::1]:2\"]"),
        ("RAFTCACHE_RAFT__PRE_VOTE", "false"),
        ("RAFTCACHE_RAFT__FILLS__TOKEN_TTL", "5s"),
        ("RAFTCACHE_LIMITS__VALUE_MAX", "64KiB"),
        // Set by Kubernetes for services of these names; not ours.
        ("RAFTCACHE_PORT", "tcp://10.0.0.1:8080"),
        ("RAFTCACHE_PORT_8080_TCP_ADDR", "10.0.0.1"),
        ("RAFTCACHE_SERVICE_HOST", "10.0.0.1"),
        ("RAFTCACHE_SERVICE_PORT_GRPC", "8080"),
        ("RAFTCACHE_PEER_SERVICE_HOST", "10.0.0.1"),
        ("RAFTCACHE_PEER_PORT", "tcp://10.0.0.1:9001"),
        // Those of the command line.
        ("RAFTCACHE_CONFIG", "node.toml"),
        ("RAFTCACHE_ADDR", "127.0.0.1:8080"),
        ("HOME", "/root"),
        // They count only where RAFTCACHE_SHORT_ENV is true.
        ("ADDR", "nowhere"),
        ("TTL", "soon"),
    ]));
    let config = load(&Sources { env: environment, ..Sources::default() }).unwrap().config;
    assert_eq!(config.node.zone, "1");
    assert_eq!((config.durability, Durability::default()), (Durability::Memory, Durability::Wal));
    assert_eq!(config.cluster.seeds, ["a:1", "[::1]:2"]);
    assert!(!config.raft.pre_vote);
    assert_eq!(config.raft.fills.token_ttl, Duration::from_secs(5));
    assert_eq!(config.limits.value_max, 64 * 1024);
}

#[test]
fn all_that_is_wrong_is_told_at_once_with_key_source_and_what_is_allowed() {
    let toml = "durability = \"tape\"\n\
        [raft]\nheartbeat = 100\nelection_min = \"2s\"\nbatches_in_flight = \"many\"\npre_vote = 2\n\
        [limits]\nkey_max = \"17KiB\"\nvalue_max = \"1 floppy\"\n\
        [listen]\ngrpc = \"here\"\n\
        [node]\nzone = 1.5\n";
    let variables = [
        ("RAFTCACHE_CLUSTER__SHARDS", "several"),
        ("RAFTCACHE_CLUSTER__REPLICAS", "70000"),
        ("RAFTCACHE_WAL__RESERVE", "100"),
    ];
    let flags = vec![set("log.filter", "a=b=c"), set("peer.backoff_min", "1s")];
    let told = told(toml, &variables, flags);
    let expected = [
        "durability is \"tape\", not one of memory, wal, wal-async (from node.toml)",
        "limits.value_max is \"1 floppy\", which is not a size such as 64MiB, 512mb or 1G; \
         1B to 512MiB is allowed (from node.toml)",
        "listen.grpc is \"here\", not an address such as \"127.0.0.1:8080\" (from node.toml)",
        "node.zone is 1.5, not a string (from node.toml)",
        "raft.batches_in_flight is \"many\", not a whole number; 1 to 64 is allowed (from node.toml)",
        "raft.heartbeat is 100, which needs a unit, for example \"100ms\"; 10ms to 10s is allowed \
         (from node.toml)",
        "raft.pre_vote is 2, not true or false (from node.toml)",
        "cluster.shards is \"several\", not a whole number; auto or 1 to 1024 is allowed (from environment \
         RAFTCACHE_CLUSTER__SHARDS)",
        "cluster.replicas is \"70000\", which is out of range; 1 to 5 is allowed (from environment \
         RAFTCACHE_CLUSTER__REPLICAS)",
        "wal.reserve is \"100\", which needs a unit, for example \"100MiB\"; 0B to 1TiB is allowed (from \
         environment RAFTCACHE_WAL__RESERVE)",
        "log.filter is a=b=c, error parsing level filter: expected one of \"off\", \"error\", \"warn\", \
         \"info\", \"debug\", \"trace\", or a number 0-5 (from flag --set)",
        "limits.key_max is 17KiB, but 1B to 16KiB is allowed (from node.toml)",
        "raft.election_max is 1200ms, not above raft.election_min (2s) (from default)",
        "peer.backoff_min is 1s, more than peer.backoff_max (500ms) (from flag --set)",
    ];
    assert_eq!(told, expected);
    for word in ["`", "u16", "u64", "usize", "integer", "Duration"] {
        assert!(!told.concat().contains(word), "{word}");
    }
}

#[test]
fn what_cannot_be_read_breaks_no_rule() {
    // By the default heartbeat the time-out would be too short.
    let toml = "[raft]\nheartbeat = 100\nelection_min = \"300ms\"\n";
    assert_eq!(told(toml, &[], vec![]).len(), 1);
}

#[test]
fn unknown_names_are_refused_with_what_was_probably_meant() {
    let toml = "[raft]\nheart_beat = \"1s\"\nidle_timeout = \"1s\"\nqwertz = 1\n[rfat]\nheartbeat = \"1s\"\n\
        [wall]\n[wal]\n";
    let variables = [
        ("RAFTCACHE_RAFT__HARTBEAT", "1s"),
        ("RAFTCACHE_NODE_ID", "1"),
        ("RAFTCACHE_DURABILTY", "wal"),
        ("RAFTCACHE_SHORTENV", "true"),
    ];
    let expected = [
        "raft.heart_beat is no setting; did you mean raft.heartbeat? (from node.toml)",
        "raft.idle_timeout is no setting; did you mean clients.idle_timeout? (from node.toml)",
        "raft.qwertz is no setting (from node.toml)",
        "rfat.heartbeat is no setting; did you mean raft.heartbeat? (from node.toml)",
        "wall is no setting (from node.toml)",
        "RAFTCACHE_RAFT__HARTBEAT is no setting; did you mean RAFTCACHE_RAFT__HEARTBEAT?",
        "RAFTCACHE_NODE_ID is no setting; did you mean RAFTCACHE_NODE__ID?",
        "RAFTCACHE_DURABILTY is no setting; did you mean RAFTCACHE_DURABILITY?",
        "RAFTCACHE_SHORTENV is no setting; did you mean RAFTCACHE_SHORT_ENV?",
    ];
    assert_eq!(told(toml, &variables, vec![]), expected);
    let flags = vec![set("raft", "1"), set("raft.hartbeat", "1s")];
    let expected = [
        "raft is a section, not a key (from flag --set)",
        "raft.hartbeat is no setting; did you mean raft.heartbeat? (from flag --set)",
    ];
    assert_eq!(told("", &[], flags), expected);
}

/// A key that is ignored would fall back to its default.
#[test]
fn an_unknown_key_stops_the_start_from_every_source() {
    let toml = "[cluster]\nshard_bytes_max = 67108864\n";
    let variables = [("RAFTCACHE_WAL__FLUSH_INTERVAL_MS", "10")];
    let told = told(toml, &variables, vec![set("raft.heartbeat_ms", "50")]);
    let expected = [
        "cluster.shard_bytes_max is no setting; did you mean cluster.shard_size_max? (from node.toml)",
        "RAFTCACHE_WAL__FLUSH_INTERVAL_MS is no setting; did you mean RAFTCACHE_WAL__FLUSH_INTERVAL?",
        "raft.heartbeat_ms is no setting; did you mean raft.heartbeat? (from flag --set)",
    ];
    assert_eq!(told, expected);
}

#[test]
fn names_of_other_caches_are_taken_where_that_is_asked_for() {
    let mut environment = lone_node();
    environment.extend(env(&[
        ("RAFTCACHE_SHORT_ENV", "true"),
        ("RAFTCACHE_ADVERTISE__GRPC", "here:50051"),
        ("ADDR", ":50051"),
        ("PEERS", "a:9001,b:9001"),
        ("NUM_SHARDS", "8"),
        ("CAPACITY", "32MiB"),
        ("TTL", "5m"),
        ("MAX_RECV_MSG_SIZE", "5242880"),
        ("RPC_TIMEOUT", "2s"),
        ("RATE_LIMIT", "100"),
        ("RATE_LIMIT_BURST", "20"),
        ("RAFTCACHE_CLUSTER__SHARDS", "4"),
    ]));
    let loaded = load(&Sources { env: environment, ..Sources::default() }).unwrap();
    let config = &loaded.config;
    assert_eq!(config.listen.grpc.to_string(), "0.0.0.0:50051");
    assert_eq!(config.cluster.seeds, ["a:9001", "b:9001"]);
    assert_eq!(config.cluster.shards, 4, "the full name wins");
    assert_eq!(config.cluster.shard_size_max, 32 << 20);
    assert_eq!(config.cache.default_ttl, Duration::from_secs(300));
    assert_eq!(config.clients.message_max, 5 << 20);
    assert_eq!((config.admission.rate, config.admission.burst), (100, 20));
    assert_eq!(config.clients.deadline_default, Duration::from_secs(2));
    assert_eq!(loaded.origin("cache.default_ttl"), "environment TTL");
}

#[test]
fn names_of_other_caches_with_unclear_values_are_refused() {
    let on = ("RAFTCACHE_SHORT_ENV", "true");
    let expected = [
        "CAPACITY is 1M; give entries such as 1000, or the size of a shard such as 64MiB",
        "cache.default_ttl is \"soon\", which is not a duration such as 150ms, 10s, 5m, 1h30m or 7d; 0ms to \
         9223372036854775807ms is allowed (from environment TTL)",
    ];
    let variables = [on, ("CAPACITY", "1M"), ("TTL", "soon")];
    assert_eq!(told("", &variables, vec![]), expected);
    let problem = "RAFTCACHE_SHORT_ENV is \"maybe\", not true or false";
    assert_eq!(told("", &[("RAFTCACHE_SHORT_ENV", "maybe")], vec![]), [problem]);
}

#[test]
fn a_file_that_cannot_be_read_is_told_beside_the_rest() {
    let sources = |path: PathBuf| Sources {
        file: Some(path),
        env: env(&[("RAFTCACHE_NODE__ID", "seven")]),
        ..Sources::default()
    };
    let Err(Error(problems)) = load(&sources(PathBuf::from("/nowhere/node.toml"))) else {
        panic!("there is no such file")
    };
    assert_eq!(problems.len(), 2, "and nothing that follows from the defaults: {problems:?}");
    assert_eq!(problems[0].key, "/nowhere/node.toml");
    assert_eq!(problems[1].key, "node.id");

    let file = file("[node]\nthis is not toml");
    let error = load(&sources(file.path)).unwrap_err().to_string();
    assert!(error.contains("is not TOML") && error.contains("line 2"), "{error}");
}

/// Each line breaks one rule of a configuration that is valid otherwise.
const RULES: &[(&str, &str)] = &[
    ("node.id", "0"),
    ("node.zone", "\"\""),
    ("node.data_dir", "\"\""),
    ("advertise.grpc", "nocolon"),
    ("advertise.http", "host:0"),
    ("advertise.peer", "host:70000"),
    ("cluster.replicas", "4"),
    ("cluster.replicas", "3"),
    ("cluster.seeds", "[\"a:1\", \"a:1\"]"),
    ("cluster.seeds", "[\"a b:1\"]"),
    ("raft.election_min", "449ms"),
    ("raft.election_max", "750ms"),
    ("raft.fills.waiters_per_key_max", "16385"),
    ("raft.queue_size_max", "262143B"),
    ("raft.snapshot_log_size", "1023KiB"),
    ("peer.backoff_min", "501ms"),
    ("clients.message_max", "1052672B"),
    ("clients.http_bodies_size_max", "4194303B"),
    ("clients.replies_size_max", "67108863B"),
    ("clients.pipeline_in_flight_max", "8193"),
    ("clients.deadline_default", "60001ms"),
    ("resp.command.bulk_max", "1MiB"),
    ("resp.command.request_max", "4194303B"),
    ("resp.buffers_size_max", "16777215B"),
    ("runtime.watchdog_abort", "4999ms"),
    ("log.filter", "a=b=c"),
];

#[test]
fn every_rule_is_enforced() {
    for (key, value) in RULES {
        let told = told("", &[], vec![set(key, value)]);
        assert!(told.iter().any(|line| line.starts_with(key)), "{key} = {value}: {told:?}");
    }
}

#[test]
fn what_lives_by_default_must_be_allowed_to() {
    let told = told("", &[], vec![set("limits.ttl_max", "1h"), set("cache.default_ttl", "2h")]);
    assert_eq!(told, ["cache.default_ttl is 2h, more than limits.ttl_max (1h) (from flag --set)"]);
}

/// INV-8: whatever is counted or measured has an upper bound, and is refused beyond it.
#[test]
fn every_number_is_bounded() {
    let mut ranges = Config::ranges();
    for (key, value) in Config::default().values() {
        let text = value.as_str().unwrap_or_default();
        let is_auto = text == "auto" && key.ends_with("_timeout");
        if !value.is_integer() && !is_auto && !text.starts_with(|c: char| c.is_ascii_digit()) {
            continue;
        }
        if key == "node.id" || key.starts_with("listen.") {
            continue;
        }
        let range = ranges.remove(&key).unwrap_or_else(|| panic!("{key} has no bounds"));
        let (least, most) = range.trim_start_matches("auto or ").split_once(" to ").unwrap();
        // One less than the least, one more than the most.
        let end = |text: &str| text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
        let (number, unit) = most.split_at(end(most));
        let above = format!("{}{unit}", number.parse::<u64>().unwrap() + 1);
        let (number, unit) = least.split_at(end(least));
        let below = number.parse::<u64>().unwrap().checked_sub(1);
        let below = below.map(|below| format!("{below}{unit}"));
        for value in below.into_iter().chain([above]) {
            let told = told("", &[], vec![set(&key, &value)]);
            assert!(told.iter().any(|line| line.contains(&range)), "{key} = {value}: {told:?}");
        }
    }
    assert!(ranges.is_empty(), "{ranges:?}");
}

#[test]
fn the_engine_of_the_log_is_printed_as_it_is_read() {
    let loaded = loaded(vec![set("wal.engine", "raft-engine")]);
    assert_eq!(loaded.config.wal.engine, WalEngine::RaftEngine);
    assert!(loaded.render().contains("engine = \"raft-engine\""), "{}", loaded.render());
}

#[test]
fn front_ends_must_not_share_a_port_and_wildcards_must_be_advertised() {
    for (key, value, blamed) in [
        ("listen.http", "127.0.0.1:8080", "listen.http"),
        ("listen.resp", "127.0.0.1:8080", "listen.resp"),
        ("listen.peer", "0.0.0.0:9001", "advertise.peer"),
    ] {
        let told = told("", &[], vec![set(key, value)]);
        assert!(told.len() == 1 && told[0].starts_with(blamed), "{told:?}");
    }
    let flags =
        vec![set("listen.peer", "0.0.0.0:9001"), set("advertise.peer", "cache-0.cache:9001")];
    let advertised = loaded(flags).config.advertised();
    assert_eq!(advertised.peer, "cache-0.cache:9001");
    assert_eq!(advertised.grpc, "127.0.0.1:8080");
}

#[test]
fn seeds_without_oneself_are_a_warning() {
    let warnings = loaded(vec![set("cluster.seeds", "a:9001,b:9001")]).warnings;
    assert!(warnings.iter().any(|w| w.contains("127.0.0.1:9001")), "{warnings:?}");
    assert_eq!(loaded(vec![]).warnings, [""; 0]);
}

#[test]
fn the_configuration_for_tests_and_of_dev_are_valid() {
    Config::for_tests().validate().unwrap();
    let configs = dev_cluster::DevOptions::new(PathBuf::from("/tmp/x")).configs().unwrap();
    let fronts: Vec<(u16, u16, u16)> = configs
        .iter()
        .map(|c| (c.listen.grpc.port(), c.listen.http.port(), c.listen.peer.port()))
        .collect();
    assert_eq!(fronts, [(8080, 8081, 9001), (8082, 8083, 9002), (8084, 8085, 9003)]);
    assert!(configs.iter().all(|c| c.warnings().is_empty()));
    assert_eq!(configs[1].node.id, 2);
    assert_eq!(configs[1].advertised().resp_cluster, "127.0.0.1:7102");
    assert_eq!(configs[1].advertised().sentinel, "127.0.0.1:27002");
    assert_eq!(configs[1].cluster.seeds.len(), 3);
    assert_ne!(configs[0].node.data_dir, configs[1].node.data_dir);
}

#[test]
fn dev_refuses_shapes_that_cannot_be() {
    let new = || dev_cluster::DevOptions::new(PathBuf::from("/tmp/x"));
    let sentinel = |options: dev_cluster::DevOptions| {
        options.configs().unwrap()[0].listen.sentinel.map(|address| address.port())
    };
    assert_eq!(sentinel(dev_cluster::DevOptions { resp_port: 7201, ..new() }), Some(27_201));
    assert_eq!(sentinel(dev_cluster::DevOptions { resp_port: 17_001, ..new() }), None);
    assert_eq!(sentinel(dev_cluster::DevOptions { peer_port: 27_003, ..new() }), None);
    assert!(dev_cluster::DevOptions { sentinel_port: Some(7003), ..new() }.configs().is_err());
    assert!(dev_cluster::DevOptions { nodes: 0, ..new() }.configs().is_err());
    assert!(dev_cluster::DevOptions { nodes: 65, ..new() }.configs().is_err());
    assert!(dev_cluster::DevOptions { grpc_port: 65_534, ..new() }.configs().is_err());
    assert!(dev_cluster::DevOptions { http_port: 8080, ..new() }.configs().is_err());
    assert!(dev_cluster::DevOptions { resp_cluster_port: Some(7003), ..new() }.configs().is_err());
    assert!(dev_cluster::DevOptions { shards: Some(1_025), ..new() }.configs().is_err());
    assert!(shard_count::parse("0").is_err());
    let auto = dev_cluster::DevOptions { shards: shard_count::parse("auto").ok(), ..new() };
    assert!(auto.configs().unwrap()[0].cluster.has_auto_shards());
    assert!(dev_cluster::DevOptions { nodes: 1, ..new() }.configs().is_ok());
}

#[test]
fn a_node_may_take_its_number_from_the_name_of_its_host() {
    use super::sections::id_of_host;
    let ids = ["raftcache-0", "raftcache-11.cache.prod.svc", "db2", "cache", "", "cache-1a"];
    assert_eq!(ids.map(id_of_host), [Some(1), Some(12), Some(3), None, None, None]);
    let told = told("", &[], vec![set("node.id", "from-host")]);
    assert!(told[0].contains("not a whole number"), "{told:?}");
}
