//! Environment variable names that other caches use. They are read only if `RAFTCACHE_SHORT_ENV` is true.
//! docs/reference/configuration.md lists them.

use raftcache_admin_model::user_input::unquoted;
use raftcache_core::text::units::time;

use super::Problem;
use super::env_text::{self, switch};

/// Enables the short names.
pub(super) const SWITCH: &str = "RAFTCACHE_SHORT_ENV";

/// The key for each name.
pub(super) const NAMES: [(&str, &str); 9] = [
    ("ADDR", "listen.grpc"),
    ("PEERS", "cluster.seeds"),
    ("NUM_SHARDS", "cluster.shards"),
    ("CAPACITY", "cluster.shard_size_max"),
    ("TTL", "cache.default_ttl"),
    ("MAX_RECV_MSG_SIZE", "clients.message_max"),
    ("RPC_TIMEOUT", "clients.deadline_default"),
    ("RATE_LIMIT", "admission.rate"),
    ("RATE_LIMIT_BURST", "admission.burst"),
];

/// One more name and its key. It is read after all other sources: see `SourceReader::reply_limit`.
pub(super) const REPLY_LIMIT: (&str, &str) = ("MAX_SEND_MSG_SIZE", "clients.grpc_reply_max");

/// Whether the short names are enabled.
///
/// # Errors
/// The switch is not a boolean.
pub(super) fn is_on(env: &[(String, String)]) -> Result<bool, Problem> {
    let Some(text) = env_text::value(env, SWITCH) else { return Ok(false) };
    switch(text).ok_or_else(|| Problem::of(SWITCH, format!("is {text:?}, not true or false")))
}

/// The key that a name stands for.
pub(super) fn key_of(name: &str) -> Option<&'static str> {
    NAMES.into_iter().chain([REPLY_LIMIT]).find(|(known, _)| *known == name).map(|(_, key)| key)
}

/// The key that a name stands for and the value in our spelling; `None` if it is not a short name.
///
/// # Errors
/// The value is ambiguous.
pub(super) fn meaning(name: &str, value: &str) -> Option<Result<(&'static str, String), Problem>> {
    let (_, key) = NAMES.into_iter().find(|(known, _)| *known == name)?;
    let text = unquoted(value);
    let value = match name {
        // `1M` may be entries or bytes.
        "CAPACITY" if !text.contains(['b', 'B', 'i', 'I']) => {
            let unclear = format!(
                "is {text}; give entries such as 1000, or the size of a shard such as 64MiB"
            );
            let entries = text.parse::<u64>().map_err(|_| Problem::of(name, unclear));
            return Some(entries.map(|entries| ("cluster.entries_max", entries.to_string())));
        }
        "TTL" | "RPC_TIMEOUT" => time::parse_or_seconds(text).map_or(value.to_owned(), time::print),
        "MAX_RECV_MSG_SIZE" if text.parse::<u64>().is_ok() => format!("{text}B"),
        _ => value.to_owned(),
    };
    Some(Ok((key, value)))
}
