//! `INFO`: only those fields of Redis that have a meaning here.
//!
//! Monitoring sums these figures over the nodes, so each key statistic is reported only by the leader of its shard.
//! Memory and processor time are this node's.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use raftcache_base::metrics::{Metrics, process};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::redis::parse::is;
use raftcache_core::types::{Database, RespValue};
use raftcache_service::NodeStatus;
use raftcache_service::metrics::{RaftMetrics, ServiceMetrics};
use raftcache_service::replica_counts::connected_followers;

use super::hello::REDIS_VERSION;
use super::replication_role;
use crate::access::audit;
use crate::resp::action::Action;
use crate::resp::clients::Clients;
use crate::resp::shared::Resp;
use crate::resp::statistics::InfoTotals;
use crate::resp::statistics::usage::{Calls, Usage};

type Fields = Vec<(String, String)>;

/// Sections, in the order in which they are shown.
const SECTIONS: [&str; 13] = [
    "server",
    "clients",
    "memory",
    "persistence",
    "stats",
    "replication",
    "cpu",
    "modules",
    "commandstats",
    "errorstats",
    "latencystats",
    "cluster",
    "keyspace",
];
/// Shown only by name, or with `all`.
const NOT_BY_DEFAULT: [&str; 2] = ["commandstats", "latencystats"];

/// `INFO [section ...]`. The caller has awaited the earlier commands.
pub(in crate::resp) fn info(resp: &Resp, args: &[Bytes]) -> RespValue {
    let asked = args.get(1..).unwrap_or_default();
    let is_asked = |names: &[&str]| asked.iter().any(|arg| names.iter().any(|name| is(arg, name)));
    let all = is_asked(&["all", "everything"]);
    let default = asked.is_empty() || is_asked(&["default"]);
    let status = resp.front.service.status();
    let mut text = String::new();
    for section in SECTIONS {
        let included =
            all || (default && !NOT_BY_DEFAULT.contains(&section)) || is_asked(&[section]);
        if !included {
            continue;
        }
        if !text.is_empty() {
            text.push_str("\r\n");
        }
        let title = match section {
            "cpu" => "CPU".to_owned(),
            section => {
                let (first, rest) = section.split_at(1);
                format!("{}{rest}", first.to_ascii_uppercase())
            }
        };
        text.push_str(&format!("# {title}\r\n"));
        for (name, value) in fields(resp, section, &status) {
            text.push_str(&format!("{name}:{value}\r\n"));
        }
    }
    RespValue::verbatim(text)
}

fn fields(resp: &Resp, section: &str, status: &NodeStatus) -> Fields {
    match section {
        "server" => server(resp, status),
        "clients" => named([
            ("connected_clients", resp.clients.count().to_string()),
            ("maxclients", resp.front.limits.clients.connections_max.to_string()),
            ("blocked_clients", resp.clients.blocked().to_string()),
            ("tracking_clients", resp.relay.tracked.lock().counts()[0].to_string()),
        ]),
        "memory" => memory(status, &resp.front.table()),
        "persistence" => named([
            // ioredis sends no command while this is 1. A node that is not ready may still serve most keys,
            // and answers an error for the others.
            ("loading", u8::from(resp.front.table().slots.is_empty()).to_string()),
            ("aof_enabled", u8::from(status.durability.starts_with("wal")).to_string()),
            ("raftcache_durability", status.durability.clone()),
        ]),
        "stats" => stats(resp),
        "replication" => replication_role::with_sentinel_role(
            resp,
            replication(resp, status, &resp.front.table()),
        ),
        "cpu" => process::used().map_or_else(Vec::new, |used| {
            named([
                ("used_cpu_sys", format!("{:.6}", used.system_seconds)),
                ("used_cpu_user", format!("{:.6}", used.user_seconds)),
            ])
        }),
        "commandstats" => command_stats(resp),
        "modules" => Vec::new(),
        "errorstats" => error_stats(resp),
        "latencystats" => latency_stats(resp),
        "cluster" => named([("cluster_enabled", u8::from(!resp.is_standalone()).to_string())]),
        _ => keyspace(status),
    }
}

fn named<const N: usize>(fields: [(&str, String); N]) -> Fields {
    fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

fn server(resp: &Resp, status: &NodeStatus) -> Fields {
    let uptime_s = resp.clients.uptime_ms() / 1_000;
    named([
        ("redis_version", REDIS_VERSION.to_owned()),
        ("redis_mode", resp.mode().to_owned()),
        ("raftcache_version", status.version.clone()),
        ("os", std::env::consts::OS.to_owned()),
        ("arch_bits", usize::BITS.to_string()),
        ("process_id", std::process::id().to_string()),
        ("run_id", resp.clients.run_id.clone()),
        ("tcp_port", resp.port.to_string()),
        ("server_time_usec", (resp.clock.wall_ms() * 1_000).to_string()),
        ("uptime_in_seconds", uptime_s.to_string()),
        ("uptime_in_days", (uptime_s / 86_400).to_string()),
        ("node_id", status.node.0.to_string()),
    ])
}

/// Formats a size as Redis does for people, for example `1.50M`.
pub(super) fn human(bytes: u64) -> String {
    let units = [(1 << 40, "T"), (1 << 30, "G"), (1 << 20, "M"), (1 << 10, "K")];
    let unit = units.into_iter().find(|(unit, _)| bytes >= *unit);
    unit.map_or(format!("{bytes}B"), |(unit, name)| {
        format!("{:.2}{name}", bytes as f64 / unit as f64)
    })
}

/// Keys and values of all replicas here, and what the process takes with everything else.
fn memory(status: &NodeStatus, table: &RoutingTable) -> Fields {
    let used: u64 = status.replicas.iter().map(|replica| replica.bytes).sum();
    let max = table.budget_of(status.node);
    let mut fields = named([("used_memory", used.to_string()), ("used_memory_human", human(used))]);
    if let Some(resident) = process::used().map(|used| used.resident_bytes) {
        fields.extend(named([
            ("used_memory_rss", resident.to_string()),
            ("used_memory_rss_human", human(resident)),
        ]));
    }
    fields.extend(named([
        ("maxmemory", max.to_string()),
        ("maxmemory_human", human(max)),
        ("maxmemory_policy", table.eviction.policy.redis_name().to_owned()),
        ("raftcache_entries_max", table.eviction.entries_max.to_string()),
    ]));
    fields
}

fn replication(resp: &Resp, status: &NodeStatus, table: &RoutingTable) -> Fields {
    let followers = connected_followers(table, |node| resp.front.service.is_connected(node));
    let copies = table.shards.values().map(|shard| shard.replicas.len()).min();
    let mut fields = replication_role::info_fields(status, table);
    fields.extend([
        ("connected_slaves", followers.to_string()),
        // Of the shard that has the fewest; a majority of them has a write before its answer.
        ("raftcache_replicas", copies.unwrap_or(0).to_string()),
    ]);
    fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

fn totals(clients: &Clients, metrics: &Metrics) -> InfoTotals {
    [
        clients.total(),
        clients.commands.load(Ordering::Relaxed),
        metrics.of::<RaftMetrics>().leader_expirations.get(),
        metrics.of::<RaftMetrics>().leader_field_expirations.get(),
        metrics.of::<RaftMetrics>().leader_evictions.get(),
        metrics.of::<ServiceMetrics>().hits.get(),
        metrics.of::<ServiceMetrics>().misses.get(),
    ]
}

/// `CONFIG RESETSTAT`. It runs after the earlier commands of its pipeline, and is the first call that counts again.
pub(super) fn reset_statistics(resp: &Resp, name: &'static str) -> Action {
    let (clients, metrics) = (Arc::clone(&resp.clients), Arc::clone(&resp.metrics));
    Action::Switch(Box::new(move |session| {
        audit(
            &metrics.events,
            session.login.user(),
            session.login.requester(false),
            "CONFIG RESETSTAT",
        )
        .done("reset the node's statistics");
        session.publish_errors();
        clients.reset_statistics(totals(&clients, &metrics));
        session.usage = Usage::default();
        session.usage.of(name).calls = 1;
        RespValue::OK
    }))
}

fn stats(resp: &Resp) -> Fields {
    let (clients, metrics) = (&resp.clients, &resp.metrics);
    let [channels, patterns, sharded] = &metrics.pubsub.channels;
    let [_, tracked_keys, tracked_prefixes] = resp.relay.tracked.lock().counts();
    let (totals, statistics) = (totals(clients, metrics), clients.statistics.lock());
    let [connections, commands, expired, expired_fields, evicted, hits, misses]: InfoTotals =
        std::array::from_fn(|at| totals[at].saturating_sub(statistics.totals_at_reset[at]));
    named([
        ("total_connections_received", connections.to_string()),
        ("total_commands_processed", commands.to_string()),
        ("instantaneous_ops_per_sec", clients.rate.per_second(clients.uptime_ms()).to_string()),
        ("expired_keys", expired.to_string()),
        ("expired_subkeys", expired_fields.to_string()),
        ("evicted_keys", evicted.to_string()),
        ("keyspace_hits", hits.to_string()),
        ("keyspace_misses", misses.to_string()),
        ("pubsub_channels", channels.get().to_string()),
        ("pubsub_patterns", patterns.get().to_string()),
        ("pubsubshard_channels", sharded.get().to_string()),
        ("tracking_total_keys", tracked_keys.to_string()),
        ("tracking_total_prefixes", tracked_prefixes.to_string()),
        ("total_error_replies", statistics.errors.total.to_string()),
    ])
}

fn command_stats(resp: &Resp) -> Fields {
    let line = |(name, calls): (&str, Calls)| {
        let us = calls.time.as_micros();
        let each = us as f64 / calls.calls.max(1) as f64;
        let value = format!(
            "calls={},usec={us},usec_per_call={each:.2},rejected_calls={},failed_calls={}",
            calls.calls, calls.rejected, calls.failed
        );
        (format!("cmdstat_{name}"), value)
    };
    resp.clients.usage().sorted().into_iter().map(line).collect()
}

fn error_stats(resp: &Resp) -> Fields {
    let line = |(code, count)| (format!("errorstat_{code}"), format!("count={count}"));
    resp.clients.statistics.lock().errors.by_code.clone().into_iter().map(line).collect()
}

fn latency_stats(resp: &Resp) -> Fields {
    let line = |(name, calls): (&str, Calls)| {
        let [p50, p99, p999] = [500, 990, 999].map(|quantile| calls.quantile_us(quantile));
        let value = format!("p50={p50}.000,p99={p99}.000,p99.9={p999}.000");
        (format!("latency_percentiles_usec_{name}"), value)
    };
    resp.clients
        .usage()
        .sorted()
        .into_iter()
        .filter(|(_, calls)| calls.calls > 0)
        .map(line)
        .collect()
}

/// `LOLWUT`.
pub(super) fn version(resp: &Resp) -> RespValue {
    let own = resp.front.service.status().version;
    RespValue::verbatim(format!("raftcache {own}, as Redis ver. {REDIS_VERSION}\n"))
}

/// A line for each database that has keys in the shards that this node leads.
fn keyspace(status: &NodeStatus) -> Fields {
    let led = status.replicas.iter().filter(|replica| replica.role == "leader");
    let mut totals = BTreeMap::<Database, (u64, u64, u128)>::new();
    for stats in led.flat_map(|replica| &replica.databases) {
        let (keys, expires, all_ms) = totals.entry(stats.database).or_default();
        *keys += stats.keys;
        *expires += stats.keys_with_deadline;
        *all_ms += u128::from(stats.ttl_average_ms) * u128::from(stats.keys_with_deadline);
    }
    let lines = totals.into_iter().map(|(database, (keys, expires, all_ms))| {
        let ttl_ms = all_ms.checked_div(u128::from(expires)).unwrap_or_default();
        (format!("db{database}"), format!("keys={keys},expires={expires},avg_ttl={ttl_ms}"))
    });
    lines.collect()
}

#[cfg(test)]
mod tests {
    use raftcache_core::shard::machine::DatabaseStats;
    use raftcache_core::types::{GroupId, NodeId, ReplicaId, ShardId};
    use raftcache_service::ReplicaStatus;

    use super::*;

    fn replica(shard: u16, role: &str, keys: u64, expiring: (u64, u64)) -> ReplicaStatus {
        ReplicaStatus {
            group: GroupId::of_shard(ShardId(shard)),
            replica: ReplicaId(1),
            role: role.to_owned(),
            leader: Some(NodeId(1)),
            has_quorum: true,
            quorum_age_ms: Some(1),
            term: 1,
            last_index: 1,
            committed_index: 1,
            applied_index: 1,
            keys,
            keys_with_ttl: expiring.0,
            ttl_average_ms: expiring.1,
            databases: vec![DatabaseStats {
                database: Database::ZERO,
                keys,
                keys_with_deadline: expiring.0,
                ttl_average_ms: expiring.1,
            }],
            bytes: 100,
            bytes_max: 1_000,
            evictions: 7,
            expirations: 9,
            digest: String::new(),
            log_bytes: 0,
            snapshot_index: 0,
            follower_lag: None,
            voters: Vec::new(),
            unspillable_bytes: 0,
            locks: 0,
            saved_bytes: 0,
        }
    }

    /// A sum over the nodes has each key once.
    #[test]
    fn keys_are_told_by_who_leads_them() {
        let replicas = vec![
            replica(0, "leader", 10, (2, 1_000)),
            replica(1, "follower", 100, (50, 9_000)),
            replica(2, "leader", 5, (1, 4_000)),
        ];
        let status = NodeStatus { replicas, ..NodeStatus::default() };
        let [(name, value)] = &keyspace(&status)[..] else { panic!("one database") };
        assert_eq!((name.as_str(), value.as_str()), ("db0", "keys=15,expires=3,avg_ttl=2000"));
        assert_eq!(memory(&status, &RoutingTable::default())[0].1, "300", "memory is this node's");
        assert!(keyspace(&NodeStatus::default()).is_empty());
    }

    #[test]
    fn sizes_are_written_as_redis_does() {
        let texts = [0, 1_023, 1_024, 1_868_760, 25_276_178_432].map(human);
        assert_eq!(texts, ["0B", "1023B", "1.00K", "1.78M", "23.54G"]);
    }
}
