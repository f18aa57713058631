//! The `MEMORY` subcommands about this node.

use raftcache_base::metrics::process;
use raftcache_base::runtime::task;
use raftcache_core::redis::row::Row;
use raftcache_core::types::RespValue;

use super::info::human;
use crate::publishing::count_reply;
use crate::resp::shared::Resp;

pub(super) fn run(resp: &Resp, command: &Row) -> RespValue {
    match command.name {
        "memory|purge" => match task::AFTER_BLOCKING.get() {
            // The program's allocator sets this hook, and limits how often a thread purges.
            Some(purge) => {
                purge();
                RespValue::OK
            }
            None => RespValue::error("ERR the allocator of this program cannot be purged"),
        },
        "memory|malloc-stats" => match mimalloc::MiMalloc::stats_json() {
            Ok(json) => RespValue::verbatim(String::from_utf8_lossy(json.to_bytes()).into_owned()),
            Err(error) => RespValue::error(format!("ERR {error}")),
        },
        _ => report(resp, command),
    }
}

/// `MEMORY DOCTOR` and `MEMORY STATS`.
fn report(resp: &Resp, command: &Row) -> RespValue {
    let status = resp.front.service.status();
    let keys: u64 = status.replicas.iter().map(|replica| replica.keys).sum();
    let bytes: u64 = status.replicas.iter().map(|replica| replica.bytes).sum();
    if command.name == "memory|doctor" {
        let (used, max) = (human(bytes), human(resp.front.table().budget_of(status.node)));
        return RespValue::verbatim(format!(
            "This node holds {keys} keys in {used} of {max}. `raftcache doctor` checks the whole cluster.\n"
        ));
    }
    let resident = process::used().map(|used| used.resident_bytes);
    let fields = [
        ("total.allocated", resident),
        ("overhead.total", resident.map(|resident| resident.saturating_sub(bytes))),
        ("keys.count", Some(keys)),
        ("keys.bytes-per-key", Some(bytes / keys.max(1))),
        ("dataset.bytes", Some(bytes)),
    ];
    let known = fields
        .into_iter()
        .filter_map(|(name, value)| Some((RespValue::text(name), count_reply(value?))));
    RespValue::Map(known.collect())
}
