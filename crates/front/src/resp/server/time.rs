//! `TIME` and `DEBUG`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use raftcache_core::redis::parse::is;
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
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |last_us| Some(after(last_us)));
    RespValue::time(after(last_us))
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
