//! The `MEMORY` subcommands about this node.

use std::time::Duration;

use raftcache_base::metrics::{heap, process};
use raftcache_core::redis::row::Row;
use raftcache_core::types::RespValue;

use super::info::human;
use crate::publishing::count_reply;
use crate::resp::action::Action;
use crate::resp::session::{Nested, Session};
use crate::resp::shared::Resp;

/// `MEMORY PURGE` replies after this time, and leaves the rest of the pass to the background.
const PURGE_WAIT_MAX: Duration = Duration::from_secs(30);

pub(super) fn run(resp: &Resp, session: &Session, command: &Row) -> Action {
    Action::Reply(match command.name {
        "memory|purge" => match heap::PURGE.get() {
            None => RespValue::error("ERR the allocator of this program cannot be purged"),
            // No memory guard runs on such a system.
            Some(purge) if heap::resident_bytes().is_none() => {
                purge();
                RespValue::OK
            }
            Some(_) if session.nested == Nested::No => return Action::Purge,
            Some(_) => {
                drop(resp.metrics.defrag.request());
                RespValue::OK
            }
        },
        "memory|malloc-stats" => match mimalloc::stats_json() {
            Some(json) => RespValue::verbatim(json.as_str().to_owned()),
            None => RespValue::error("ERR the allocator has no statistics"),
        },
        _ => report(resp, command),
    })
}

/// Waits for a pass over the node's data, which returns the free pages at its end.
pub(in crate::resp) async fn purge(resp: &Resp) {
    if tokio::time::timeout(PURGE_WAIT_MAX, resp.metrics.defrag.request()).await.is_err() {
        tracing::debug!("MEMORY PURGE goes on in the background");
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
    let resident = process::resident_with_files_bytes();
    let allocated = heap::allocated_bytes().or(resident);
    let fragmented = resident.zip(allocated).map(|(all, live)| all.saturating_sub(live));
    let fields = [
        ("total.allocated", allocated),
        ("overhead.total", allocated.map(|allocated| allocated.saturating_sub(bytes))),
        ("keys.count", Some(keys)),
        ("keys.bytes-per-key", Some(bytes / keys.max(1))),
        ("dataset.bytes", Some(bytes)),
        ("fragmentation.bytes", fragmented),
    ];
    let known = fields
        .into_iter()
        .filter_map(|(name, value)| Some((RespValue::text(name), count_reply(value?))));
    RespValue::Map(known.collect())
}
