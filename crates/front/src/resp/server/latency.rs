//! `LATENCY`, as in a Redis with default settings: commands have histograms, and the monitor of events is off.

use bytes::Bytes;
use raftcache_core::redis::parse::{is, printable};
use raftcache_core::redis::row::Row;
use raftcache_core::types::RespValue;

use crate::publishing::count_reply;
use crate::resp::shared::Resp;
use crate::resp::statistics::usage::Calls;

/// More than there are commands. Bounds the comparisons of one call.
const NAMES_MAX: usize = 1_024;

pub(super) fn run(resp: &Resp, command: &Row, args: &[Bytes]) -> RespValue {
    match command.name {
        "latency|histogram" => histograms(resp, args.get(2..).unwrap_or_default()),
        "latency|history" | "latency|latest" => RespValue::Array(Vec::new()),
        "latency|graph" => RespValue::error(format!(
            "ERR No samples available for event '{}'",
            printable(&args[2])
        )),
        "latency|doctor" => RespValue::verbatim(
            "The latency monitor is off. Use SLOWLOG GET or `raftcache doctor`.\n".to_owned(),
        ),
        "latency|reset" => RespValue::Integer(0),
        name => RespValue::error(format!("ERR '{name}' is not served here")),
    }
}

/// No name selects all commands, and a container selects its subcommands.
fn histograms(resp: &Resp, names: &[Bytes]) -> RespValue {
    let count = names.len();
    if count > NAMES_MAX {
        return RespValue::error(format!("ERR {count} commands; at most {NAMES_MAX} are allowed"));
    }
    let is_selected = |command: &str| {
        let container = command.split('|').next().unwrap_or_default();
        names.is_empty() || names.iter().any(|name| is(name, command) || is(name, container))
    };
    let used = resp.clients.usage().sorted().into_iter();
    let used = used.filter(|(name, calls)| calls.calls > 0 && is_selected(name));
    RespValue::Map(used.map(|(name, calls)| (RespValue::text(name), histogram(&calls))).collect())
}

fn histogram(calls: &Calls) -> RespValue {
    let buckets =
        calls.cumulative().map(|(bound_us, count)| (count_reply(bound_us), count_reply(count)));
    RespValue::Map(vec![
        (RespValue::text("calls"), count_reply(calls.calls)),
        (RespValue::text("histogram_usec"), RespValue::Map(buckets.collect())),
    ])
}
