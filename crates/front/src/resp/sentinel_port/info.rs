//! `INFO` of a Sentinel. It says nothing about the keys or the clients of the data ports.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use raftcache_core::redis::parse::is;
use raftcache_core::types::RespValue;

use crate::resp::sentinel::view::SentinelView;
use crate::resp::server::hello::REDIS_VERSION;
use crate::resp::server::info::{Fields, cpu, field, process_fields, render};
use crate::resp::shared::Resp;

pub(super) fn info(resp: &Resp, view: &SentinelView, asked: &[Bytes]) -> RespValue {
    let is_shown = |section: &&str| {
        let names = [*section, "all", "default", "everything"];
        asked.is_empty() || asked.iter().any(|arg| names.iter().any(|name| is(arg, name)))
    };
    let shown = ["server", "clients", "stats", "cpu", "sentinel"].into_iter().filter(is_shown);
    // Unlike a data port, a Sentinel sends no verbatim string.
    RespValue::text(render(shown.map(|section| (section, fields(resp, view, section))).collect()))
}

fn fields(resp: &Resp, view: &SentinelView, section: &str) -> Fields {
    let clients = &resp.clients;
    match section {
        "server" => {
            // Strangers learn neither the build nor the kernel's version.
            let build = [
                field("redis_version", &REDIS_VERSION),
                field("redis_mode", &"sentinel"),
                field("os", &std::env::consts::OS),
                field("arch_bits", &usize::BITS),
            ];
            build.into_iter().chain(process_fields(resp)).collect()
        }
        "clients" => vec![
            field("connected_clients", &clients.count()),
            field("maxclients", &resp.front.limits.clients.connections_max),
            field("blocked_clients", &0),
        ],
        "stats" => vec![
            field("total_connections_received", &clients.total()),
            field("total_commands_processed", &clients.commands.load(Ordering::Relaxed)),
            field("instantaneous_ops_per_sec", &clients.rate.per_second(clients.uptime_ms())),
        ],
        "cpu" => cpu(),
        _ => sentinel(resp, view),
    }
}

fn sentinel(resp: &Resp, view: &SentinelView) -> Fields {
    let names = &resp.sentinel.listed_names;
    let mut fields = vec![
        field("sentinel_masters", &names.len()),
        field("sentinel_tilt", &0),
        field("sentinel_tilt_since_seconds", &-1),
        field("sentinel_running_scripts", &0),
        field("sentinel_scripts_queue_length", &0),
        field("sentinel_simulate_failure_flags", &0),
    ];
    let status = if view.master().is_some_and(|master| master.is_up()) { "ok" } else { "sdown" };
    let (host, port) = view.master().map_or(("?".to_owned(), 0), |master| master.address());
    for (at, name) in names.iter().enumerate() {
        let value = format!(
            "name={},status={status},address={host}:{port},slaves={},sentinels={}",
            String::from_utf8_lossy(name),
            view.replicas().count(),
            view.other_sentinels(resp.node).count() + 1,
        );
        fields.push((format!("master{at}"), value));
    }
    fields
}
