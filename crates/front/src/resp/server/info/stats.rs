//! `INFO stats`, and `CONFIG RESETSTAT`.

use std::sync::atomic::Ordering;

use raftcache_core::types::RespValue;
use raftcache_service::key_census::{KeyEvents, KeyStatistics};

use super::{Fields, shows_whole_cluster};
use crate::access::audit;
use crate::metrics::FrontMetrics;
use crate::resp::session::Session;
use crate::resp::shared::Resp;
use crate::resp::statistics::InfoTotals;
use crate::resp::statistics::usage::BatchUsage;

/// The totals since the start, without the key events.
fn totals(resp: &Resp) -> InfoTotals {
    let (clients, metrics) = (&resp.clients, &resp.metrics);
    let refused = |limit: &str| metrics.refused.with_label_values(&[limit]).get();
    let closed = &metrics.of::<FrontMetrics>().connections_closed;
    let defrag = *metrics.defrag.totals.lock();
    InfoTotals {
        defrag: defrag.counts,
        defrag_ms: defrag.finished_ms + defrag.current_ms(),
        clients: [
            clients.total(),
            clients.commands.load(Ordering::Relaxed),
            refused("connections") + refused("address_connections"),
            closed.with_label_values(&["reclaimed"]).get(),
        ],
        traffic: clients.survey().traffic,
        peer_bytes: [metrics.peers.received_bytes.get(), metrics.peers.sent_bytes.get()],
        ..InfoTotals::default()
    }
}

fn since<const N: usize>(totals: [u64; N], reset: [u64; N]) -> [u64; N] {
    std::array::from_fn(|at| totals[at].saturating_sub(reset[at]))
}

/// `CONFIG RESETSTAT`. The caller has awaited the earlier commands. It is the first call that counts again.
pub(in crate::resp) async fn reset_statistics(resp: &Resp, session: &mut Session) -> RespValue {
    let service = &resp.front.service;
    let cluster_events = service.key_statistics().await.events;
    let node_events = KeyStatistics::of_leaders(&[], &resp.metrics).events;
    let login = &session.login;
    audit(&resp.metrics.events, login.user(), login.requester(false), "CONFIG RESETSTAT")
        .done("reset the node's statistics");
    session.publish_errors();
    resp.clients.reset_statistics(InfoTotals { cluster_events, node_events, ..totals(resp) });
    session.usage = BatchUsage::default();
    session.usage.of("config|resetstat").calls = 1;
    RespValue::OK
}

/// A constant 0 counts something that a node never does.
pub(super) fn stats(resp: &Resp, events: KeyEvents) -> Fields {
    let clients = &resp.clients;
    let [channels, patterns, sharded] = &resp.metrics.pubsub.channels;
    let [_, tracked_keys, tracked_prefixes] = resp.relay.tracked.lock().counts();
    let [input_kbps, output_kbps, peer_input_kbps, peer_output_kbps] =
        clients.samples.lock().kib_per_second.map(|rate| format!("{rate:.2}"));
    let (totals, statistics) = (totals(resp), clients.statistics.lock());
    let reset = &statistics.totals_at_reset;
    let [connections, commands, rejected, reclaimed] = since(totals.clients, reset.clients);
    let [input, output, reads, writes] = since(totals.traffic, reset.traffic);
    let [peer_input, peer_output] = since(totals.peer_bytes, reset.peer_bytes);
    let defrag_ms = totals.defrag_ms.saturating_sub(reset.defrag_ms);
    let before = if shows_whole_cluster(resp) { reset.cluster_events } else { reset.node_events };
    let [expired, expired_fields, evicted, hits, misses] = since(events, before);
    fields! {
        total_connections_received: connections,
        total_commands_processed: commands,
        instantaneous_ops_per_sec: clients.rate.per_second(clients.uptime_ms()),
        total_net_input_bytes: input,
        total_net_output_bytes: output,
        total_net_repl_input_bytes: peer_input,
        total_net_repl_output_bytes: peer_output,
        instantaneous_input_kbps: input_kbps,
        instantaneous_output_kbps: output_kbps,
        instantaneous_input_repl_kbps: peer_input_kbps,
        instantaneous_output_repl_kbps: peer_output_kbps,
        rejected_connections: rejected,
        sync_full: 0,
        sync_partial_ok: 0,
        sync_partial_err: 0,
        expired_keys: expired,
        expired_subkeys: expired_fields,
        expired_time_cap_reached_count: 0,
        evicted_keys: evicted,
        evicted_clients: reclaimed,
        keyspace_hits: hits,
        keyspace_misses: misses,
        pubsub_channels: channels.get(),
        pubsub_patterns: patterns.get(),
        pubsubshard_channels: sharded.get(),
        latest_fork_usec: 0,
        total_forks: 0,
        migrate_cached_sockets: 0,
        slave_expires_tracked_keys: 0,
        active_defrag_hits: totals.defrag.moved_blocks.saturating_sub(reset.defrag.moved_blocks),
        active_defrag_misses: totals.defrag.shared_blocks.saturating_sub(reset.defrag.shared_blocks),
        active_defrag_key_hits: totals.defrag.moved_keys.saturating_sub(reset.defrag.moved_keys),
        active_defrag_key_misses: totals.defrag.unmoved_keys.saturating_sub(reset.defrag.unmoved_keys),
        total_active_defrag_time: defrag_ms,
        current_active_defrag_time: resp.metrics.defrag.totals.lock().current_ms(),
        tracking_total_keys: tracked_keys,
        tracking_total_prefixes: tracked_prefixes,
        unexpected_error_replies: 0,
        total_error_replies: statistics.errors.total,
        total_reads_processed: reads,
        total_writes_processed: writes,
        io_threaded_reads_processed: 0,
        io_threaded_writes_processed: 0,
    }
}
