//! `CONFIG`: the settings of Redis that clients and tools ask for. The real ones are in the node's own
//! configuration.

mod change;

use bytes::Bytes;
use raftcache_admin_model::LogLevelOrder;
use raftcache_base::diagnostics::live_filter;
use raftcache_core::bloom::FilterSettings;
use raftcache_core::cluster::table::LinearizableReads;
use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::redis::parse::{is, printable};
use raftcache_core::redis::row::Row;
use raftcache_core::text::glob;
use raftcache_core::types::RespValue;
use raftcache_core::types::database::DATABASES;
use raftcache_core::types::limits::{CONFIG_PATTERNS_MAX, EXPIRY_CHECKS_PER_SECOND};
use tracing::Level;

pub(in crate::resp) use self::change::ConfigChange;
use crate::access::audit;
use crate::admin::order_wording::Summarize as _;
use crate::resp::action::Action;
use crate::resp::session::Session;
use crate::resp::shared::{Resp, RespPortKind};
use crate::socket::listen::KEEPALIVE_IDLE;
use crate::validate;

const KEYSPACE_EVENTS: &str = "notify-keyspace-events";
const LINEARIZABLE_READS: &str = "linearizable-reads";
const ON_MAJORITY_LOSS: &str = "on-majority-loss";
const POP_DELIVERY: &str = "pop-delivery";

pub(super) fn run(resp: &Resp, command: &Row, args: &[Bytes]) -> Action {
    let args = args.get(2..).unwrap_or_default();
    match command.name {
        "config|get" => Action::Reply(get(resp, args)),
        "config|set" => ConfigChange::parse(resp, args)
            .map_or_else(Action::Reply, |change| Action::Configure(Box::new(change))),
        "config|resetstat" => Action::ResetStatistics,
        name => Action::error(format!("ERR '{name}' is not served here")),
    }
}

/// Makes the changes that concern only this node.
pub(in crate::resp) fn configure_node(
    resp: &Resp,
    session: &Session,
    change: &ConfigChange,
) -> RespValue {
    let slow_log = &resp.front.tracer.slow_log;
    if let Some(threshold_us) = change.slow_threshold_us {
        slow_log.set_threshold_us(threshold_us);
    }
    if let Some(entries_max) = change.slow_entries_max {
        slow_log.set_entries_max(entries_max);
    }
    if let Some(reads) = change.reads {
        set_reads(resp, session, reads);
    }
    change.log_level.as_ref().map_or(RespValue::OK, |level| set_log_level(resp, session, level))
}

/// What Redis would say, where this cache has something like it.
fn settings(resp: &Resp) -> Vec<(&'static str, String)> {
    let limits = &resp.front.limits;
    let table = resp.front.table();
    let (appendonly, appendfsync) = match resp.durability() {
        "wal" => ("yes", "always"),
        "wal-async" => ("yes", "everysec"),
        _ => ("no", "no"),
    };
    // As in Redis, 0 means never.
    let idle_timeout = limits.clients.idle_timeout.explicit().unwrap_or_default();
    let unix_socket = resp.clients.unix_socket.get().cloned().unwrap_or_default();
    let slow_log = &resp.front.tracer.slow_log;
    // A node that Sentinel names as a replica takes writes. Only a follower cluster refuses them.
    let takes_writes =
        resp.kind == RespPortKind::SentinelData && table.follow.role.source.is_none();
    let read_only = if takes_writes { "no" } else { "yes" };
    let script_ms = limits.commands.script_time_max.as_millis();
    vec![
        ("activedefrag", "yes".to_owned()),
        ("appendfsync", appendfsync.to_owned()),
        ("appendonly", appendonly.to_owned()),
        ("bf-error-rate", FilterSettings::DEFAULT.error_rate.to_string()),
        ("bf-expansion-factor", FilterSettings::DEFAULT.expansion.to_string()),
        ("bf-initial-size", FilterSettings::DEFAULT.capacity.to_string()),
        ("busy-reply-threshold", script_ms.to_string()),
        ("cluster-enabled", if resp.is_standalone() { "no" } else { "yes" }.to_owned()),
        ("cluster-require-full-coverage", "no".to_owned()),
        ("commandlog-execution-slower-than", slow_log.threshold_us().to_string()),
        ("commandlog-reply-larger-than", "-1".to_owned()),
        ("commandlog-request-larger-than", "-1".to_owned()),
        ("commandlog-slow-execution-max-len", slow_log.entries_max().to_string()),
        ("daemonize", "no".to_owned()),
        ("databases", DATABASES.to_string()),
        ("hz", EXPIRY_CHECKS_PER_SECOND.to_string()),
        ("latency-monitor-threshold", "0".to_owned()),
        ("latency-tracking", "yes".to_owned()),
        ("latency-tracking-info-percentiles", "50 99 99.9".to_owned()),
        (LINEARIZABLE_READS, resp.front.service.linearizable_reads().to_string()),
        ("loglevel", log_level().to_owned()),
        ("lua-time-limit", script_ms.to_string()),
        ("maxclients", limits.clients.connections_max.to_string()),
        ("maxmemory", table.budget_of(resp.node).to_string()),
        ("maxmemory-policy", table.eviction.policy.redis_name().to_owned()),
        (KEYSPACE_EVENTS, table.keyspace_events.to_string()),
        (ON_MAJORITY_LOSS, table.formed.on_majority_loss.to_string()),
        (POP_DELIVERY, table.pop_delivery.to_string()),
        ("port", resp.port.to_string()),
        (
            "protected-mode",
            if resp.front.service.auth().is_protected() { "yes" } else { "no" }.to_owned(),
        ),
        (
            "proto-max-bulk-len",
            limits.resp.command.following(&resp.front.limits_in_force()).bulk_max.to_string(),
        ),
        ("replica-read-only", read_only.to_owned()),
        ("save", String::new()),
        ("slave-read-only", read_only.to_owned()),
        ("slowlog-log-slower-than", slow_log.threshold_us().to_string()),
        ("slowlog-max-len", slow_log.entries_max().to_string()),
        ("stop-writes-on-bgsave-error", "no".to_owned()),
        ("tcp-keepalive", KEEPALIVE_IDLE.as_secs().to_string()),
        ("timeout", idle_timeout.as_millis().div_ceil(1_000).to_string()),
        ("unixsocket", unix_socket.path.display().to_string()),
        ("unixsocketperm", format!("{:o}", unix_socket.mode)),
    ]
}

/// The name in Redis for the level of this module.
fn log_level() -> &'static str {
    match () {
        () if tracing::enabled!(Level::DEBUG) => "debug",
        () if tracing::enabled!(Level::INFO) => "notice",
        () if tracing::enabled!(Level::ERROR) => "warning",
        () => "nothing",
    }
}

fn set_reads(resp: &Resp, session: &Session, reads: LinearizableReads) {
    let order = format!("CONFIG SET {LINEARIZABLE_READS} {reads}");
    let origin =
        audit(&resp.metrics.events, session.login.user(), session.login.requester(false), &order);
    resp.front.service.set_linearizable_reads(reads);
    origin.done(&format!("confirm this node's reads by {reads}"));
}

fn set_log_level(resp: &Resp, session: &Session, level: &[u8]) -> RespValue {
    let order = format!("CONFIG SET loglevel {}", printable(level));
    let origin =
        audit(&resp.metrics.events, session.login.user(), session.login.requester(false), &order);
    let summary = LogLevelOrder { level: Some(printable(level)), duration: None }.summary();
    match origin.begin(summary).end(live_filter::change(&String::from_utf8_lossy(level), None)) {
        Ok(_) => RespValue::OK,
        Err(error) => error_reply(&error),
    }
}

fn get(resp: &Resp, patterns: &[Bytes]) -> RespValue {
    let count = patterns.len();
    if count > CONFIG_PATTERNS_MAX {
        let problem = format!("are {count}; at most {CONFIG_PATTERNS_MAX} are allowed");
        return error_reply(&validate::invalid("patterns", problem));
    }
    if let Err(error) = patterns.iter().try_for_each(validate::pattern) {
        return error_reply(&error);
    }
    let lower_case = Vec::from_iter(patterns.iter().map(|pattern| pattern.to_ascii_lowercase()));
    let found = settings(resp).into_iter().filter_map(|(name, value)| {
        let at = lower_case.iter().position(|pattern| glob::matches(pattern, name.as_bytes()).0)?;
        // A name comes back as the client has spelled it.
        let name = if is(&patterns[at], name) { printable(&patterns[at]) } else { name.to_owned() };
        Some((RespValue::text(name), RespValue::text(value)))
    });
    RespValue::Map(found.collect())
}
