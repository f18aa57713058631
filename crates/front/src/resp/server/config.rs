//! `CONFIG`: the settings of Redis that clients and tools ask for. The real ones are in the node's own
//! configuration.

use bytes::Bytes;
use raftcache_admin_model::LogLevelOrder;
use raftcache_base::diagnostics::live_filter;
use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::redis::parse::{is, printable};
use raftcache_core::redis::row::Row;
use raftcache_core::text::glob;
use raftcache_core::types::RespValue;
use raftcache_core::types::database::DATABASES;
use raftcache_core::types::limits::CONFIG_PATTERNS_MAX;
use tracing::Level;

use super::{info, maxmemory, slowlog};
use crate::access::audit;
use crate::admin::order_wording::Summarize as _;
use crate::resp::action::{Action, PubSubAction};
use crate::resp::session::Session;
use crate::resp::shared::Resp;
use crate::validate;

const KEYSPACE_EVENTS: &str = "notify-keyspace-events";

pub(super) fn run(resp: &Resp, session: &Session, command: &Row, args: &[Bytes]) -> Action {
    let args = args.get(2..).unwrap_or_default();
    if let ("config|set", (pairs, [])) = (command.name, args.as_chunks::<2>())
        && pairs.iter().any(|[name, _]| maxmemory::is_setting(name))
    {
        return maxmemory::parse(pairs, &resp.front.table(), resp.front.service.status().node)
            .map_or_else(Action::Reply, Action::SetEviction);
    }
    if let ("config|set", (pairs, [])) = (command.name, args.as_chunks::<2>())
        && pairs.iter().any(|[name, _]| is(name, KEYSPACE_EVENTS))
    {
        return set_keyspace_events(pairs);
    }
    Action::Reply(match command.name {
        "config|get" => get(resp, args),
        "config|set" => match args {
            [name, level] if name.eq_ignore_ascii_case(b"loglevel") => {
                set_log_level(resp, session, level)
            }
            _ => set(resp, args),
        },
        "config|resetstat" => return info::reset_statistics(resp, command.name),
        name => RespValue::error(format!("ERR '{name}' is not served here")),
    })
}

fn set_keyspace_events(pairs: &[[Bytes; 2]]) -> Action {
    let events = match pairs {
        [[_, classes]] => String::from_utf8_lossy(classes).parse(),
        _ => Err("can't be set together with other settings"),
    };
    match events {
        Ok(events) => Action::PubSub(PubSubAction::SetKeyspaceEvents(events)),
        Err(problem) => Action::error(format!(
            "ERR CONFIG SET failed (possibly related to argument '{KEYSPACE_EVENTS}') - {problem}"
        )),
    }
}

/// What Redis would say, where this cache has something like it.
fn settings(resp: &Resp) -> Vec<(&'static str, String)> {
    let limits = &resp.front.limits;
    let status = resp.front.service.status();
    let table = resp.front.table();
    let (appendonly, appendfsync) = match status.durability.as_str() {
        "wal" => ("yes", "always"),
        "wal-async" => ("yes", "everysec"),
        _ => ("no", "no"),
    };
    // As in Redis, 0 means never.
    let idle_timeout = limits.clients.idle_timeout.explicit().unwrap_or_default();
    let unix_socket = resp.clients.unix_socket.get().cloned().unwrap_or_default();
    vec![
        ("appendfsync", appendfsync.to_owned()),
        ("appendonly", appendonly.to_owned()),
        ("cluster-enabled", if resp.is_standalone() { "no" } else { "yes" }.to_owned()),
        ("commandlog-reply-larger-than", "-1".to_owned()),
        ("commandlog-request-larger-than", "-1".to_owned()),
        ("databases", DATABASES.to_string()),
        ("latency-monitor-threshold", "0".to_owned()),
        ("latency-tracking", "yes".to_owned()),
        ("loglevel", log_level().to_owned()),
        ("maxclients", limits.clients.connections_max.to_string()),
        ("maxmemory", table.budget_of(status.node).to_string()),
        ("maxmemory-policy", table.eviction.policy.redis_name().to_owned()),
        (KEYSPACE_EVENTS, table.keyspace_events.to_string()),
        ("port", resp.port.to_string()),
        (
            "proto-max-bulk-len",
            limits.resp.command.following(&resp.front.limits_in_force()).bulk_max.to_string(),
        ),
        ("save", String::new()),
        (slowlog::THRESHOLD, resp.front.tracer.slow_log.threshold_us().to_string()),
        (slowlog::ENTRIES_MAX, resp.front.tracer.slow_log.entries_max().to_string()),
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
    let asked = |name: &str| {
        patterns
            .iter()
            .any(|pattern| glob::matches(&pattern.to_ascii_lowercase(), name.as_bytes()).0)
    };
    let found = settings(resp).into_iter().filter(|(name, _)| asked(name));
    RespValue::Map(
        found.map(|(name, value)| (RespValue::text(name), RespValue::text(value))).collect(),
    )
}

fn set(resp: &Resp, args: &[Bytes]) -> RespValue {
    let immutable = args.iter().step_by(2).find(|name| !slowlog::is_setting(name));
    if let (None, (pairs, [])) = (immutable, args.as_chunks()) {
        return slowlog::configure(&resp.front.tracer.slow_log, pairs);
    }
    let name = immutable.or(args.first()).map(|arg| printable(arg)).unwrap_or_default();
    let known = settings(resp).iter().any(|(known, _)| known.eq_ignore_ascii_case(&name));
    if !known || !args.len().is_multiple_of(2) {
        return RespValue::error(format!(
            "ERR Unknown option or number of arguments for CONFIG SET - '{name}'"
        ));
    }
    RespValue::error(format!(
        "ERR CONFIG SET failed (possibly related to argument '{name}') - can't set immutable config"
    ))
}
