//! `INFO`: the fields of Redis 7.0 in their order, except those that would need a made-up value.
//!
//! Key statistics cover the whole cluster. Only the cluster port has those of the shards that this node leads, because
//! its clients sum them over the nodes. All other figures are this node's.

/// The `Fields` with these names and values.
macro_rules! fields {
    ($($name:ident: $value:expr),* $(,)?) => {
        vec![$($crate::resp::server::info::field(stringify!($name), &$value)),*]
    };
}

mod memory_section;
mod persistence;
mod stats;

use std::env::consts::{ARCH, OS};
use std::fmt::Display;
use std::path::PathBuf;
use std::sync::LazyLock;

use bytes::Bytes;
use raftcache_base::metrics::process;
use raftcache_core::redis::modules::{MODULE_VERSION, module_names};
use raftcache_core::redis::parse::is;
use raftcache_core::types::RespValue;
use raftcache_core::types::limits::EXPIRY_CHECKS_PER_SECOND;
use raftcache_service::NodeStatus;
use raftcache_service::key_census::{KeyCount, KeyStatistics};

pub(super) use self::persistence::last_save;
pub(in crate::resp) use self::stats::reset_statistics;
use super::hello::REDIS_VERSION;
use super::replication_role;
use crate::resp::shared::{Resp, RespPortKind};
use crate::resp::statistics::usage::Calls;

pub(in crate::resp) type Fields = Vec<(String, String)>;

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
pub(in crate::resp) async fn info(resp: &Resp, args: &[Bytes]) -> RespValue {
    let asked = args.get(1..).unwrap_or_default();
    let is_asked = |names: &[&str]| asked.iter().any(|arg| names.iter().any(|name| is(arg, name)));
    let all = is_asked(&["all", "everything"]);
    let default = asked.is_empty() || is_asked(&["default"]);
    let is_shown = |section: &str| {
        all || (default && !NOT_BY_DEFAULT.contains(&section)) || is_asked(&[section])
    };
    let status = resp.front.service.status();
    let keys = match shows_whole_cluster(resp) && (is_shown("keyspace") || is_shown("stats")) {
        true => resp.front.service.key_statistics().await,
        false => KeyStatistics::of_leaders(&status.replicas, &resp.metrics),
    };
    let shown = SECTIONS.into_iter().filter(|section| is_shown(section));
    RespValue::verbatim(render(
        shown.map(|section| (section, fields(resp, section, &status, &keys))).collect(),
    ))
}

pub(in crate::resp) fn render(sections: Vec<(&str, Fields)>) -> String {
    let mut text = String::new();
    for (section, fields) in sections {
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
        for (name, value) in fields {
            text.push_str(&format!("{name}:{value}\r\n"));
        }
    }
    text
}

fn shows_whole_cluster(resp: &Resp) -> bool {
    resp.kind != RespPortKind::Cluster
}

pub(in crate::resp) fn field(name: &str, value: &dyn Display) -> (String, String) {
    (name.to_owned(), value.to_string())
}

fn fields(resp: &Resp, section: &str, status: &NodeStatus, keys: &KeyStatistics) -> Fields {
    match section {
        "server" => server(resp, status),
        "clients" => clients(resp, status),
        "memory" => memory_section::memory(resp, status),
        "persistence" => persistence::persistence(resp, status),
        "stats" => stats::stats(resp, keys.events),
        "replication" => replication(resp, status),
        "cpu" => cpu(),
        "commandstats" => command_stats(resp),
        "modules" => module_names().map(module).collect(),
        "errorstats" => error_stats(resp),
        "latencystats" => latency_stats(resp),
        "cluster" => fields! { cluster_enabled: u8::from(!resp.is_standalone()) },
        _ => keyspace(keys),
    }
}

fn module(name: &str) -> (String, String) {
    let rest = "api=1,filters=0,usedby=[],using=[],options=[]";
    field("module", &format_args!("name={name},ver={MODULE_VERSION},{rest}"))
}

fn server(resp: &Resp, status: &NodeStatus) -> Fields {
    static KERNEL: LazyLock<String> =
        LazyLock::new(|| sysinfo::System::kernel_long_version().unwrap_or_default());
    static PROGRAM: LazyLock<Option<PathBuf>> = LazyLock::new(|| std::env::current_exe().ok());
    let path = |path: Option<&PathBuf>| path.map(|it| it.display().to_string()).unwrap_or_default();
    let build = fields! {
        redis_version: REDIS_VERSION,
        // Redis has these zeros if it was built outside its repository, and those of `gcc_version` without GCC.
        redis_git_sha1: "00000000",
        redis_git_dirty: 0,
        redis_build_id: status.build.as_deref().unwrap_or_default(),
        redis_mode: resp.mode(),
        raftcache_version: status.version,
        os: format!("{} {ARCH}", *KERNEL),
        arch_bits: usize::BITS,
        monotonic_clock: "POSIX clock_gettime",
        multiplexing_api: if OS == "linux" { "epoll" } else { "kqueue" },
        atomicvar_api: "rust-std",
        gcc_version: "0.0.0",
    };
    let settings = fields! {
        hz: EXPIRY_CHECKS_PER_SECOND,
        configured_hz: EXPIRY_CHECKS_PER_SECOND,
        // Redis defines it as the low 24 bits of the Unix time.
        lru_clock: resp.clock.wall_ms() / 1_000 % (1 << 24),
        executable: path(PROGRAM.as_ref()),
        config_file: path(process::CONFIG_FILE.get()),
        io_threads_active: 0,
        node_id: status.node.0,
    };
    [build, process_fields(resp), settings].into_iter().flatten().collect()
}

/// The part of `INFO server` that a Sentinel has too.
pub(in crate::resp) fn process_fields(resp: &Resp) -> Fields {
    let uptime_s = resp.clients.uptime_ms() / 1_000;
    fields! {
        process_id: std::process::id(),
        run_id: resp.clients.run_id,
        tcp_port: resp.port,
        server_time_usec: resp.clock.wall_us(),
        uptime_in_seconds: uptime_s,
        uptime_in_days: uptime_s / 86_400,
    }
}

fn clients(resp: &Resp, status: &NodeStatus) -> Fields {
    let survey = resp.clients.survey();
    let [input, output] = resp.clients.samples.lock().largest_buffers(survey.largest_buffers);
    let [tracking, ..] = resp.relay.tracked.lock().counts();
    fields! {
        connected_clients: resp.clients.count(),
        cluster_connections: status.peers_connected,
        maxclients: resp.front.limits.clients.connections_max,
        client_recent_max_input_buffer: input,
        client_recent_max_output_buffer: output,
        blocked_clients: resp.clients.blocked(),
        tracking_clients: tracking,
        pubsub_clients: survey.subscribers,
        watching_clients: survey.watching,
    }
}

pub(in crate::resp) fn cpu() -> Fields {
    let used = process::cpu_used();
    fields! {
        used_cpu_sys: format!("{:.6}", used.system_seconds),
        used_cpu_user: format!("{:.6}", used.user_seconds),
        // A node starts no process.
        used_cpu_sys_children: "0.000000",
        used_cpu_user_children: "0.000000",
    }
}

/// A node sends no replication stream of Redis, so it has no offset and no backlog.
fn replication(resp: &Resp, status: &NodeStatus) -> Fields {
    let copies = resp.front.table().shards.values().map(|shard| shard.replicas.len()).min();
    let mut role = replication_role::info_fields(resp, status);
    role.extend(fields! {
        // Of the shard that has the fewest; a majority of them has a write before its answer.
        raftcache_replicas: copies.unwrap_or(0),
        master_failover_state: "no-failover",
        master_replid: format!("{:040x}", resp.front.table().cluster_id),
        master_replid2: "0".repeat(40),
        master_repl_offset: 0,
        second_repl_offset: -1,
        repl_backlog_active: 0,
        repl_backlog_size: 0,
        repl_backlog_first_byte_offset: 0,
        repl_backlog_histlen: 0,
    });
    role
}

/// Formats a size as Redis does for people, for example `1.50M`.
pub(super) fn human(bytes: u64) -> String {
    let units = [(1 << 40, "T"), (1 << 30, "G"), (1 << 20, "M"), (1 << 10, "K")];
    let unit = units.into_iter().find(|(unit, _)| bytes >= *unit);
    unit.map_or(format!("{bytes}B"), |(unit, name)| {
        format!("{:.2}{name}", bytes as f64 / unit as f64)
    })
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

fn keyspace(statistics: &KeyStatistics) -> Fields {
    let lines = statistics.databases.iter().map(|(database, count)| {
        let KeyCount { keys, keys_with_ttl, ttl_average_ms } = count;
        let value = format!("keys={keys},expires={keys_with_ttl},avg_ttl={ttl_average_ms}");
        (format!("db{database}"), value)
    });
    lines.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_written_as_redis_does() {
        let texts = [0, 1_023, 1_024, 1_868_760, 25_276_178_432].map(human);
        assert_eq!(texts, ["0B", "1023B", "1.00K", "1.78M", "23.54G"]);
    }
}
