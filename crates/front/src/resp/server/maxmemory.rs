//! `CONFIG SET maxmemory`, which changes the whole cluster.

use raftcache_core::cluster::eviction_config::EvictionChange;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::NodeId;

/// As in Redis, `maxmemory` is the data of one node: of the fullest. `node` is this node.
pub(super) fn set_size(
    change: &mut EvictionChange,
    bytes: u64,
    table: &RoutingTable,
    node: NodeId,
) -> Result<(), &'static str> {
    let held = table.held_by(node) as u64;
    let replicas = table.most_replicas();
    // A node with fewer replicas reports less than the fullest. Setting that value must not shrink the cache.
    let is_own_part = held < replicas && bytes != table.eviction.maxmemory;
    if bytes == table.budget_of(node) && is_own_part {
        return Ok(());
    }
    let each = bytes.checked_div(replicas).ok_or("this node holds no shard; use another one")?;
    change.shard_bytes = Some(each);
    change.maxmemory = Some(bytes);
    Ok(())
}

/// The units of `redis.conf`.
pub(super) fn parse_memory(text: &str) -> Option<u64> {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let unit = match text[digits..].to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" => 1_000,
        "kb" => 1 << 10,
        "m" => 1_000_000,
        "mb" => 1 << 20,
        "g" => 1_000_000_000,
        "gb" => 1 << 30,
        _ => return None,
    };
    text[..digits].parse::<u64>().ok()?.checked_mul(unit)
}
