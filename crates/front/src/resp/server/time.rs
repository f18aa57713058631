//! `TIME`, `WAIT`, `DEBUG`.

use std::time::Duration;

use bytes::Bytes;
use raftcache_core::redis::parse::{is, parse_i64};
use raftcache_core::types::RespValue;

use crate::resp::action::Action;
use crate::resp::shared::Resp;

/// Longest `DEBUG SLEEP`, seconds.
const SLEEP_S_MAX: f64 = 60.0;

/// Seconds and microseconds since the Unix epoch, by the wall clock of this node.
pub(super) fn time(resp: &Resp) -> RespValue {
    RespValue::time(resp.clock.wall_ms())
}

/// `WAIT`: on how many other replicas everything that was acknowledged surely is. A write is
/// acknowledged once a majority has it, so nothing is left to wait for.
pub(super) fn wait(resp: &Resp, args: &[Bytes]) -> RespValue {
    for arg in args.get(1..3).unwrap_or_default() {
        if let Err(error) = parse_i64(arg) {
            return error;
        }
    }
    if args.get(2).is_some_and(|timeout| timeout.starts_with(b"-")) {
        return RespValue::error("ERR timeout is negative");
    }
    let table = resp.front.table();
    let replicas = table.shards.values().map(|placement| placement.replicas.len()).min();
    RespValue::Integer(i64::try_from(replicas.unwrap_or(0) / 2).unwrap_or(i64::MAX))
}

/// `DEBUG SLEEP`, where the configuration allows it: holds up this connection alone.
pub(super) fn debug(resp: &Resp, args: &[Bytes]) -> Action {
    if !resp.front.limits.resp.debug_commands {
        return Action::error(
            "ERR DEBUG command not allowed: it is for tests, which set resp.debug_commands",
        );
    }
    let seconds = args.get(2).and_then(|arg| std::str::from_utf8(arg).ok()?.parse::<f64>().ok());
    match (args.get(1), seconds) {
        (Some(arg), Some(seconds))
            if is(arg, "sleep") && (0.0..=SLEEP_S_MAX).contains(&seconds) =>
        {
            Action::Sleep(Duration::from_secs_f64(seconds))
        }
        _ => Action::error(format!("ERR only DEBUG SLEEP 0 to {SLEEP_S_MAX} is served")),
    }
}
