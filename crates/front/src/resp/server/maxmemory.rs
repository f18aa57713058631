//! `CONFIG SET maxmemory` and `maxmemory-policy`. Both change the whole cluster.

use bytes::Bytes;
use raftcache_core::cluster::eviction_config::EvictionChange;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::redis::parse::{is, printable};
use raftcache_core::types::{NodeId, RespValue};

const SIZE: &str = "maxmemory";
const POLICY: &str = "maxmemory-policy";

pub(super) fn is_setting(name: &[u8]) -> bool {
    is(name, SIZE) || is(name, POLICY)
}

/// Parses the eviction settings of `CONFIG SET`. As in Redis, `maxmemory` is the data of one node: of the fullest, or
/// below level 3 of this `node`.
pub(super) fn parse(
    pairs: &[[Bytes; 2]],
    table: &RoutingTable,
    node: NodeId,
) -> Result<EvictionChange, RespValue> {
    let is_recorded = table.level.has_node_sizes();
    let replicas = if is_recorded { table.most_replicas() } else { table.held_by(node) as u64 };
    let mut change = EvictionChange::default();
    for [name, value] in pairs {
        set(&mut change, name, &printable(value), replicas).map_err(|problem| {
            let name = printable(name);
            RespValue::error(format!(
                "ERR CONFIG SET failed (possibly related to argument '{name}') - {problem}"
            ))
        })?;
    }
    Ok(EvictionChange { maxmemory: change.maxmemory.filter(|_| is_recorded), ..change })
}

fn set(change: &mut EvictionChange, name: &[u8], value: &str, replicas: u64) -> Result<(), String> {
    let was_set = if is(name, POLICY) {
        change.policy.replace(value.parse()?).is_some()
    } else if is(name, SIZE) {
        let bytes = parse_memory(value).ok_or("argument must be a memory value")?;
        let each =
            bytes.checked_div(replicas).ok_or("this node holds no shard; use another one")?;
        change.maxmemory = Some(bytes);
        change.shard_bytes.replace(each).is_some()
    } else {
        return Err(format!("can't be set together with {SIZE} or {POLICY}"));
    };
    if was_set { Err("duplicate parameter".to_owned()) } else { Ok(()) }
}

/// The units of `redis.conf`.
fn parse_memory(text: &str) -> Option<u64> {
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
