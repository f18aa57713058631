//! `TIME`, `WAIT`, `WAITAOF`, `DEBUG`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use raftcache_core::redis::parse::{is, parse_i64};
use raftcache_core::shard::script_clock::ScriptClock;
use raftcache_core::types::RespValue;

use crate::resp::action::Action;
use crate::resp::shared::Resp;

/// Longest `DEBUG SLEEP`, seconds.
const SLEEP_S_MAX: f64 = 60.0;

/// Seconds and microseconds since the Unix epoch, by the wall clock of this node. No two replies are equal, because
/// rate limiters name their requests by them.
pub(super) fn time(resp: &Resp) -> RespValue {
    let wall_us = u64::try_from(resp.clock.wall_us()).unwrap_or(0);
    let after = |last_us| ScriptClock(last_us).assign(wall_us);
    let (Ok(last_us) | Err(last_us)) =
        resp.clients
            .last_time_us
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |last_us| Some(after(last_us)));
    RespValue::time(after(last_us))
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
    followers_in_majority(resp)
}

/// `WAITAOF numlocal numreplicas timeout`: the disks that hold every acknowledged write (INV-2). Without a flush before
/// each reply there may be none. That is an error, because a caller without a time-out need not check the counts.
pub(super) fn wait_aof(resp: &Resp, args: &[Bytes]) -> Result<RespValue, RespValue> {
    let local @ (0 | 1) = parse_i64(&args[1])? else {
        return Err(RespValue::error("ERR value is out of range, value must between 0 and 1"));
    };
    let Ok(replicas @ 0..) = parse_i64(&args[2]) else {
        return Err(RespValue::error("ERR value is out of range, must be positive"));
    };
    match parse_i64(&args[3]) {
        Ok(0..) => {}
        Ok(_) => return Err(RespValue::error("ERR timeout is negative")),
        Err(_) => return Err(RespValue::error("ERR timeout is not an integer or out of range")),
    }
    match resp.clients.durability.get_or_init(|| resp.front.service.status().durability).as_str() {
        "wal" => Ok(RespValue::Array(vec![RespValue::Integer(1), followers_in_majority(resp)])),
        _ if local == 0 && replicas == 0 => Ok(RespValue::Array(vec![RespValue::Integer(0); 2])),
        other => Err(RespValue::error(format!(
            "ERR WAITAOF cannot be used with durability {other}; durability wal flushes every write"
        ))),
    }
}

fn followers_in_majority(resp: &Resp) -> RespValue {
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
