//! The names, defaults and files of earlier releases.

use std::collections::BTreeSet;

use super::*;
use crate::config::keys::flat;
use crate::config::names::RENAMED;

#[test]
fn old_names_work_with_one_warning_each_and_keep_their_precedence() {
    let toml =
        file("[raft]\nheartbeat_ms = 50\nelection_min = \"2s\"\n[wal]\nreserve_bytes = 100\n");
    let mut environment = lone_node();
    environment.extend(env(&[
        ("RAFTCACHE_RAFT__ELECTION_MS_MIN", "1000"),
        ("RAFTCACHE_CLUSTER__SHARD_SIZE_MAX", "1GiB"),
    ]));
    let flag = SHARD_BYTES_FLAG.0.to_owned();
    let old_flag = Override { flag, ..set("cluster.shard_bytes_max", "67108864") };
    let flags = vec![old_flag, set("raft.heartbeat", "20ms")];
    let Loaded { config, warnings, .. } =
        load(&Sources { file: Some(toml.path), env: environment, flags }).unwrap();
    assert_eq!(config.raft.heartbeat, Duration::from_millis(20));
    assert_eq!(config.raft.election_min, Duration::from_secs(1));
    assert_eq!((config.cluster.shard_size_max, config.wal.reserve), (64 << 20, 100));
    let expected = [
        "--shard-bytes-max is deprecated; use --shard-size-max 64MiB",
        "RAFTCACHE_RAFT__ELECTION_MS_MIN is deprecated; use RAFTCACHE_RAFT__ELECTION_MIN=\"1s\"",
        "raft.heartbeat_ms is deprecated; use raft.heartbeat=\"50ms\"",
        "wal.reserve_bytes is deprecated; use wal.reserve=\"100B\"",
    ];
    assert_eq!(warnings, expected);
}

#[test]
fn both_names_in_one_source_must_agree() {
    assert_eq!(told("[raft]\nheartbeat_ms = 50\nheartbeat = \"0.05s\"\n", &[], vec![]), [""; 0]);
    let problem = "raft.heartbeat_ms is 50ms, but raft.heartbeat (from node.toml) is the same setting \
                   and is 60ms: keep only raft.heartbeat (from node.toml)";
    assert_eq!(told("[raft]\nheartbeat_ms = 50\nheartbeat = \"60ms\"\n", &[], vec![]), [problem]);
    let bad = told("[wal]\nreserve_bytes = \"much\"\n", &[], vec![]);
    assert!(bad.len() == 1 && bad[0].starts_with("wal.reserve_bytes is \"much\""), "{bad:?}");
}

#[test]
fn the_printed_configuration_of_the_first_release_loads() {
    let toml = file(include_str!("first_release.toml"));
    let Loaded { config, warnings, .. } =
        load(&Sources { file: Some(toml.path), ..Sources::default() }).unwrap();
    assert_eq!((config.cluster.shards, config.cluster.shard_size_max), (16, 64 << 20));
    assert_eq!(config.raft.election_max, Duration::from_millis(1500));
    assert_eq!(warnings.len(), RENAMED.len() + 1, "{warnings:?}");
    assert!(warnings.iter().any(|line| line.starts_with("raft.lease_reads has no effect")));
}

#[test]
fn values_that_only_the_old_rules_allowed_are_fitted() {
    let Loaded { config, warnings, .. } = loaded(vec![
        set("raft.election_ms_min", "1300"),
        set("cluster.shard_bytes_max", &i64::MAX.to_string()),
        set("limits.replies_bytes_max", "1048576"),
        set("limits.connection_replies_bytes_max", "1048576"),
    ]);
    assert_eq!(config.raft.election_max, Duration::from_millis(1500));
    assert_eq!((config.cluster.shard_size_max, config.resp.output_size_max), (1 << 40, 1 << 20));
    assert_eq!(warnings.iter().filter(|line| line.contains("to fit")).count(), 3, "{warnings:?}");
}

/// Keys that have no old name.
const KEYS_ADDED_SINCE: &[&str] = &[
    "admission.address_burst",
    "admission.address_rate",
    "admission.burst",
    "admission.cpu_threshold",
    "admission.cpu_window",
    "admission.rate",
    "admission.user_burst",
    "admission.user_rate",
    "advertise.resp_cluster",
    "advertise.resp_sentinel",
    "advertise.sentinel",
    "auth.acl_file",
    "auth.open_metrics",
    "auth.password",
    "auth.password_file",
    "auth.protected_mode",
    "auth.required",
    "cache.compression",
    "cache.compression_size_min",
    "cache.default_ttl",
    "clients.grpc_reply_max",
    "cluster.entries_max",
    "cluster.eviction",
    "cluster.linearizable_reads",
    "cluster.maxmemory",
    "cluster.notify_keyspace_events",
    "cluster.pop_delivery",
    "cluster.on_majority_loss",
    "cluster.replace_after",
    "cluster.secret",
    "cluster.secret_file",
    "cluster.secret_required",
    "cluster.shard_memory_max",
    "cluster.split_after",
    "cluster.split_size",
    "cluster.spread_by_load",
    "debug.profiling",
    "feed.buffers_size_max",
    "feed.watchers_max",
    "http.allowed_hosts",
    "limits.request_max",
    "limits.script_memory_max",
    "limits.script_size_max",
    "limits.script_time_max",
    "limits.script_writes_max",
    "limits.scripts_cached_max",
    "limits.scripts_cached_size_max",
    "listen.resp_cluster",
    "listen.resp_sentinel",
    "listen.sentinel",
    "listen.unix_socket",
    "listen.unix_socket_mode",
    "memory.process_max",
    "memory.verify_every",
    "metrics.legacy_names",
    "raft.feed_ring_size",
    "raft.snapshot_rate_max",
    "shutdown.heal_timeout",
    "shutdown.quiet",
    "resp.pubsub_size_max",
    "resp.cross_shard",
    "resp.standalone",
    "sentinel.master_names",
    "sentinel.password",
    "sentinel.password_file",
    "slowlog.entries_max",
    "slowlog.threshold",
    "tier.dir",
    "tier.memory_max",
    "tier.size_max",
    "tls.ca",
    "tls.cert",
    "tls.grpc",
    "tls.http",
    "tls.key",
    "tls.peer",
    "tls.resp",
    "tracing.endpoint",
    "tracing.headers",
    "tracing.sample_ratio",
    "tracing.service_name",
];

/// Every key that had its unit in its name still has its value, and its name leads to the present one.
#[test]
fn old_defaults_are_the_present_ones() {
    let old = flat(include_str!("../old_defaults.toml").parse().unwrap());
    let now = Config::default().values();
    let kept = old.iter().filter(|(key, _)| now.contains_key(*key));
    for (key, value) in kept.clone() {
        let is_raised = key == "limits.transaction_operations_max";
        assert_eq!(now[key] != *value, is_raised, "{key}");
    }
    let renamed: BTreeSet<&str> = RENAMED.iter().map(|(name, _)| *name).collect();
    assert_eq!(renamed.len(), RENAMED.len(), "each once");
    assert_eq!(kept.count() + renamed.len(), old.len());
    let since = KEYS_ADDED_SINCE;
    assert_eq!(old.len() + since.len(), now.len(), "a key that is new since stands here");
    for (name, new) in RENAMED {
        let loaded = loaded(vec![set(name, &old[name].to_string())]);
        // For gRPC and HTTP, "auto" is the old default.
        let clients = Config::default().clients;
        let auto = |timeout| raftcache_core::text::units::time::print(timeout).into();
        let value: toml::Value = match new {
            "clients.handshake_timeout" => auto(clients.handshake_timeout.duration()),
            "clients.idle_timeout" => auto(clients.idle_timeout.duration()),
            // The default follows the memory.
            "cluster.shard_size_max" => "160MiB".into(),
            // The default is higher, and allows all that the old one did.
            "limits.ttl_max" => "3650d".into(),
            "limits.value_max" => "1MiB".into(),
            "limits.key_max" => "4KiB".into(),
            "limits.transaction_size_max" => "1536KiB".into(),
            "limits.reads_reply_size_max" => "64MiB".into(),
            "clients.message_max" | "resp.command.bulk_max" => "4MiB".into(),
            "resp.command.request_max" => "16MiB".into(),
            "resp.command.arguments_max" => 65_536.into(),
            _ => now[new].clone(),
        };
        assert_eq!(loaded.config.values()[new], value, "{name}");
        assert_eq!(loaded.warnings, [format!("{name} is deprecated; use {new}={value}")]);
    }
}
