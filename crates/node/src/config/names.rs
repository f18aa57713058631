//! The names of earlier releases, which keep working with a warning, and suggestions for misspelled names.

use raftcache_core::text::units::{size, time};
use toml::Value;

use super::redis_names::setting_of_directive;
use super::spelling::to_integer;

/// Old and new flag of `serve` and `dev`.
pub const SHARD_BYTES_FLAG: (&str, &str) = ("--shard-bytes-max", "--shard-size-max");

/// Keys that are accepted and have no effect, each with the reason.
pub(super) const RETIRED: [(&str, &str); 1] =
    [("raft.lease_reads", "a read that asks for consistency lease is always allowed")];

/// Old and new key names. An old name with `_ms` or `bytes` takes a plain number of that unit.
pub(super) const RENAMED: [(&str, &str); 66] = [
    ("cluster.shard_bytes_max", "cluster.shard_size_max"),
    ("limits.batch_bytes_max", "raft.batch_size_max"),
    ("limits.batch_writes_max", "raft.batch_operations_max"),
    ("limits.bytes_in_flight_max", "admission.requests_size_max"),
    ("limits.connection_in_flight_max", "clients.connection_in_flight_max"),
    ("limits.connection_replies_bytes_max", "clients.connection_replies_size_max"),
    ("limits.connections_max", "clients.connections_max"),
    ("limits.connections_per_address_max", "clients.connections_per_address_max"),
    ("limits.deadline_ms_default", "clients.deadline_default"),
    ("limits.deadline_ms_max", "clients.deadline_max"),
    ("limits.door_delay_target_ms", "admission.delay_target"),
    ("limits.forward_queue_bytes_max", "forward.queue_size_max"),
    ("limits.forward_queue_max", "forward.queue_operations_max"),
    ("limits.forward_waiting_max", "forward.waiters_max"),
    ("limits.group_queue_bytes_max", "raft.queue_size_max"),
    ("limits.group_queue_max", "raft.queue_operations_max"),
    ("limits.handshake_timeout_ms", "clients.handshake_timeout"),
    ("limits.http_bodies_bytes_max", "clients.http_bodies_size_max"),
    ("limits.idle_timeout_ms", "clients.idle_timeout"),
    ("limits.keepalive_interval_ms", "clients.keepalive_interval"),
    ("limits.keepalive_timeout_ms", "clients.keepalive_timeout"),
    ("limits.key_bytes_max", "limits.key_max"),
    ("limits.lease_keys_bytes_max", "raft.fills.keys_size_max"),
    ("limits.lease_token_ms", "raft.fills.token_ttl"),
    ("limits.lease_tokens_max", "raft.fills.tokens_max"),
    ("limits.lease_waiters_key_max", "raft.fills.waiters_per_key_max"),
    ("limits.lease_waiters_max", "raft.fills.waiters_max"),
    ("limits.message_bytes_max", "clients.message_max"),
    ("limits.pipeline_bytes_max", "clients.pipeline_size_max"),
    ("limits.pipeline_in_flight_max", "clients.pipeline_in_flight_max"),
    ("limits.queue_delay_interval_ms", "raft.queue_delay_interval"),
    ("limits.queue_delay_target_ms", "raft.queue_delay_target"),
    ("limits.reads_reply_bytes_max", "limits.reads_reply_size_max"),
    ("limits.replies_bytes_max", "clients.replies_size_max"),
    ("limits.requests_in_flight_max", "admission.requests_max"),
    ("limits.resp_arguments_max", "resp.command.arguments_max"),
    ("limits.resp_buffers_bytes_max", "resp.buffers_size_max"),
    ("limits.resp_bulk_bytes_max", "resp.command.bulk_max"),
    ("limits.resp_inline_bytes_max", "resp.command.inline_max"),
    ("limits.resp_keys_bytes_max", "resp.keys_size_max"),
    ("limits.resp_output_bytes_max", "resp.output_size_max"),
    ("limits.resp_pipeline_max", "resp.pipeline_commands_max"),
    ("limits.resp_request_bytes_max", "resp.command.request_max"),
    ("limits.stall_timeout_ms", "clients.stall_timeout"),
    ("limits.streams_per_connection_max", "clients.streams_per_connection_max"),
    ("limits.transaction_bytes_max", "limits.transaction_size_max"),
    ("limits.ttl_ms_max", "limits.ttl_max"),
    ("limits.value_bytes_max", "limits.value_max"),
    ("peer.backoff_ms_max", "peer.backoff_max"),
    ("peer.backoff_ms_min", "peer.backoff_min"),
    ("peer.connect_timeout_ms", "peer.connect_timeout"),
    ("peer.keepalive_interval_ms", "peer.keepalive_interval"),
    ("peer.keepalive_timeout_ms", "peer.keepalive_timeout"),
    ("peer.queue_bytes_max", "peer.queue_size_max"),
    ("raft.election_ms_max", "raft.election_max"),
    ("raft.election_ms_min", "raft.election_min"),
    ("raft.heartbeat_ms", "raft.heartbeat"),
    ("raft.snapshot_log_bytes", "raft.snapshot_log_size"),
    ("resp.readonly_staleness_ms", "resp.readonly_staleness"),
    ("runtime.watchdog_abort_ms", "runtime.watchdog_abort"),
    ("runtime.watchdog_stall_ms", "runtime.watchdog_stall"),
    ("shutdown.drain_ms", "shutdown.drain"),
    ("shutdown.hand_over_ms", "shutdown.hand_over"),
    ("shutdown.unready_ms", "shutdown.unready"),
    ("wal.flush_interval_ms", "wal.flush_interval"),
    ("wal.reserve_bytes", "wal.reserve"),
];

/// The current name of a renamed key.
pub(super) fn new_name(old: &str) -> Option<&'static str> {
    RENAMED.iter().find(|(name, _)| *name == old).map(|(_, new)| *new)
}

/// Why a key of an earlier release has no effect.
pub(super) fn retired(key: &str) -> Option<&'static str> {
    RETIRED.iter().find(|(name, _)| *name == key).map(|(_, why)| *why)
}

/// The readings of an old key's value, as the new key takes them: a plain number gets the unit of the old name.
pub(super) fn with_unit(old: &str, readings: &[Value]) -> Vec<Value> {
    let number = readings.iter().find_map(to_integer).and_then(|number| u64::try_from(number).ok());
    match number {
        Some(number) if old.contains("_ms") => vec![time::print(time::ms(number)).into()],
        Some(number) if old.contains("bytes") => vec![size::print(number).into()],
        _ => readings.to_vec(),
    }
}

/// Whether the names are at most one edit apart.
pub(super) fn near(name: &str, other: &str) -> bool {
    strsim::damerau_levenshtein(name, other) <= 1
}

/// The key that was probably meant: one of the same name in another section, the one for a directive of Redis, or one
/// with a similar spelling.
pub(super) fn closest<'a>(key: &str, known: impl Iterator<Item = &'a String>) -> Option<&'a str> {
    let last = |key: &str| key.rsplit('.').next().map(str::to_owned);
    let likeness = |other: &str| {
        let moved = if last(key) == last(other) { 1.0 } else { 0.0 };
        moved + strsim::normalized_damerau_levenshtein(key, other)
    };
    let known = known.map(|other| (likeness(other), other.as_str()));
    let (likeness, meant) = known.max_by(|(a, _), (b, _)| a.total_cmp(b))?;
    // Within a section, these words mean something else.
    let directive = key.rsplit_once('.').map(|(_, name)| name);
    let directive =
        directive.filter(|name| !["bind", "dir", "port", "timeout"].contains(name)).unwrap_or(key);
    setting_of_directive(directive).or((likeness > 0.7).then_some(meant))
}
