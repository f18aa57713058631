//! Whether the cluster has room for a backup, and whether it evicted all the same.

use raftcache_core::shard::keyspace::{Refill, logical_bytes};
use raftcache_core::types::slot::slot_of;
use tonic::Request;

use super::connections::NodeConnection;
use super::directory::Directory;
use super::restore::{REQUEST_TIMEOUT, batches};
use super::verify::Inventory;
use crate::cli::target::{json, refused};
use crate::pb;
use crate::service::ImportCheck;

/// Bytes of keys in one request, so that a low `clients.message_max` lets it pass.
const KEYS_BYTES_MAX: usize = 32 * 1024;

async fn ask(
    node: &NodeConnection,
    message: pb::RestoreCheckRequest,
) -> anyhow::Result<pb::RestoreCheckResponse> {
    let mut request = Request::new(message);
    request.set_timeout(REQUEST_TIMEOUT);
    let answer = node.admin().restore_check(request).await;
    Ok(answer.map_err(|status| refused(&status, "checked"))?.into_inner())
}

/// Whether so many more logical bytes fit, by slot.
pub(super) async fn check(
    node: &NodeConnection,
    slot_bytes: Vec<u64>,
) -> anyhow::Result<ImportCheck> {
    json(&ask(node, pb::RestoreCheckRequest { slot_bytes, keys: Vec::new() }).await?.json)
}

/// Whether the backup fits. If not all of it does, it is read once more for the keys that exist: they are not written.
pub(super) async fn check_backup(
    node: &NodeConnection,
    directory: &Directory,
    inventory: &Inventory,
) -> anyhow::Result<ImportCheck> {
    let whole = check(node, inventory.slot_bytes.clone()).await?;
    if whole.shortage.is_none() || whole.usage.bytes().values().all(|bytes| *bytes == 0) {
        return Ok(whole);
    }
    let mut slot_bytes = vec![0; inventory.slot_bytes.len()];
    for part in &directory.manifest().parts {
        let machine = directory.read(part).await?;
        for entries in batches(part, &machine) {
            let longest = entries.iter().map(|entry| entry.key.len()).max().unwrap_or(1);
            for entries in entries.chunks(KEYS_BYTES_MAX / longest.max(1)) {
                let keys = entries.iter().map(|entry| entry.key.clone()).collect();
                let answer =
                    ask(node, pb::RestoreCheckRequest { slot_bytes: Vec::new(), keys }).await?;
                for (entry, _) in entries.iter().zip(answer.exist).filter(|(_, exists)| !exists) {
                    let refill =
                        if entry.stale_at_ms > 0 || entry.cost_ms > 0 { Refill::BYTES } else { 0 };
                    let bytes = logical_bytes(entry.key.len() + entry.value.len() + refill);
                    slot_bytes[usize::from(slot_of(&entry.key).0)] += bytes;
                }
            }
        }
    }
    check(node, slot_bytes).await
}
