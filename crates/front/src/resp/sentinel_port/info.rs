//! `INFO` of a Sentinel. It says nothing about the keys or the clients of the data ports.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use raftcache_base::metrics::process;
use raftcache_core::redis::parse::is;
use raftcache_core::types::RespValue;

use crate::resp::sentinel::view::SentinelView;
use crate::resp::server::hello::REDIS_VERSION;
use crate::resp::shared::Resp;

pub(super) fn info(resp: &Resp, view: &SentinelView, asked: &[Bytes]) -> RespValue {
    let mut sections = Vec::new();
    for title in ["Server", "Clients", "Stats", "CPU", "Sentinel"] {
        let section = title.to_ascii_lowercase();
        let names = [section.as_str(), "all", "default", "everything"];
        if asked.is_empty() || asked.iter().any(|arg| names.iter().any(|name| is(arg, name))) {
            sections.push(format!("# {title}\r\n{}\r\n", lines(resp, view, title).join("\r\n")));
        }
    }
    // Unlike a data port, a Sentinel sends no verbatim string.
    RespValue::text(sections.join("\r\n"))
}

fn lines(resp: &Resp, view: &SentinelView, title: &str) -> Vec<String> {
    let (clients, uptime_ms) = (&resp.clients, resp.clients.uptime_ms());
    match title {
        "Server" => vec![
            format!("redis_version:{REDIS_VERSION}"),
            "redis_mode:sentinel".to_owned(),
            format!("os:{}", std::env::consts::OS),
            format!("arch_bits:{}", usize::BITS),
            format!("process_id:{}", std::process::id()),
            format!("run_id:{}", clients.run_id),
            format!("tcp_port:{}", resp.port),
            format!("server_time_usec:{}", resp.clock.wall_ms() * 1_000),
            format!("uptime_in_seconds:{}", uptime_ms / 1_000),
            format!("uptime_in_days:{}", uptime_ms / 86_400_000),
        ],
        "Clients" => vec![
            format!("connected_clients:{}", clients.count()),
            format!("maxclients:{}", resp.front.limits.clients.connections_max),
            "blocked_clients:0".to_owned(),
        ],
        "Stats" => vec![
            format!("total_connections_received:{}", clients.total()),
            format!("total_commands_processed:{}", clients.commands.load(Ordering::Relaxed)),
            format!("instantaneous_ops_per_sec:{}", clients.rate.per_second(uptime_ms)),
        ],
        "CPU" => process::used().map_or_else(Vec::new, |used| {
            vec![
                format!("used_cpu_sys:{:.6}", used.system_seconds),
                format!("used_cpu_user:{:.6}", used.user_seconds),
            ]
        }),
        _ => sentinel(resp, view),
    }
}

fn sentinel(resp: &Resp, view: &SentinelView) -> Vec<String> {
    let names = &resp.sentinel.listed_names;
    let mut lines = vec![
        format!("sentinel_masters:{}", names.len()),
        "sentinel_tilt:0".to_owned(),
        "sentinel_tilt_since_seconds:-1".to_owned(),
        "sentinel_running_scripts:0".to_owned(),
        "sentinel_scripts_queue_length:0".to_owned(),
        "sentinel_simulate_failure_flags:0".to_owned(),
    ];
    let status = if view.master().is_some_and(|master| master.is_up()) { "ok" } else { "sdown" };
    let (host, port) = view.master().map_or(("?".to_owned(), 0), |master| master.address());
    for (at, name) in names.iter().enumerate() {
        lines.push(format!(
            "master{at}:name={},status={status},address={host}:{port},slaves={},sentinels={}",
            String::from_utf8_lossy(name),
            view.replicas().count(),
            view.other_sentinels(resp.node).count() + 1,
        ));
    }
    lines
}
