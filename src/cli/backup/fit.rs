//! Checks whether a backup fits into the cluster, and reads the eviction counters.

use bytes::Bytes;
use raftcache_core::shard::keyspace::EntryRef;
use raftcache_core::types::Database;
use raftcache_core::types::database::client_key;
use raftcache_core::types::limits::TRANSACTION_OPERATIONS_MAX;
use raftcache_core::types::slot::slot_of;

use super::connections::NodeConnection;
use super::directory::BackupDirectory;
use super::restore::request_in;
use super::verify::Inventory;
use crate::cli::target::{json, refused};
use crate::pb;
use crate::runtime::clock::{Clock as _, SystemClock};
use crate::service::ImportCheck;

/// Bytes of keys in one request, so that a low `clients.message_max` lets it pass.
const KEYS_BYTES_MAX: usize = 32 * 1024;

async fn restore_check(
    node: &NodeConnection,
    database: Database,
    message: pb::RestoreCheckRequest,
) -> anyhow::Result<pb::RestoreCheckResponse> {
    let answer = node.admin().restore_check(request_in(database, message)).await;
    Ok(answer.map_err(|status| refused(&status, "checked"))?.into_inner())
}

/// Checks whether `slot_bytes`, the additional logical bytes of each slot, fit.
pub(super) async fn check(
    node: &NodeConnection,
    slot_bytes: Vec<u64>,
) -> anyhow::Result<ImportCheck> {
    let message = pb::RestoreCheckRequest { slot_bytes, ..Default::default() };
    json(&restore_check(node, Database::ZERO, message).await?.json)
}

/// Checks the bytes and then the number of keys. Two requests, so that a low `clients.message_max` lets them pass.
async fn check_limits(
    node: &NodeConnection,
    slot_bytes: Vec<u64>,
    slot_keys: Vec<u64>,
) -> anyhow::Result<ImportCheck> {
    let of_bytes = check(node, slot_bytes).await?;
    if of_bytes.shortage.is_some() {
        return Ok(of_bytes);
    }
    let message = pb::RestoreCheckRequest { slot_keys, ..Default::default() };
    json(&restore_check(node, Database::ZERO, message).await?.json)
}

/// Checks whether the backup fits. If not, checks again without the keys that exist, which a restore skips.
pub(super) async fn check_backup(
    node: &NodeConnection,
    directory: &BackupDirectory,
    inventory: &Inventory,
) -> anyhow::Result<ImportCheck> {
    let with_all_keys =
        check_limits(node, inventory.slot_bytes.clone(), inventory.slot_keys.clone())
            .await?
            .with_unspillable(&inventory.slot_unspillable);
    if with_all_keys.shortage.is_none()
        || with_all_keys.usage.bytes().values().all(|bytes| *bytes == 0)
    {
        return Ok(with_all_keys);
    }
    let mut slot_bytes = vec![0; inventory.slot_bytes.len()];
    let mut slot_keys = slot_bytes.clone();
    let mut slot_unspillable = slot_bytes.clone();
    for part in &directory.manifest().parts {
        let machine = directory.read(part).await?;
        let now_ms = machine.log_time_at(SystemClock.wall_ms(), part.taken_unix_ms);
        let is_restored = |entry: &EntryRef<'_>| {
            !entry.is_lock() && entry.is_alive(now_ms) && part.slots.contains(slot_of(entry.key()))
        };
        let restored = machine.entries().filter(is_restored);
        let mut all: Vec<(&[u8], [u64; 2])> = restored
            .map(|entry| (entry.key(), [entry.bytes(), entry.unspillable_bytes()]))
            .collect();
        all.sort_by_key(|(key, _)| Database::of(key));
        let databases = all.chunk_by(|a, b| Database::of(a.0) == Database::of(b.0));
        let batches =
            Vec::from_iter(databases.flat_map(|all| all.chunks(TRANSACTION_OPERATIONS_MAX)));
        for entries in batches {
            let longest = entries.iter().map(|(key, _)| key.len()).max().unwrap_or(1);
            for entries in entries.chunks(KEYS_BYTES_MAX / longest.max(1)) {
                let keys = entries.iter().map(|(key, _)| Bytes::copy_from_slice(client_key(key)));
                let message =
                    pb::RestoreCheckRequest { keys: keys.collect(), ..Default::default() };
                let answer = restore_check(node, Database::of(entries[0].0), message).await?;
                for ((key, [bytes, unspillable]), _) in
                    entries.iter().zip(answer.exist).filter(|(_, exists)| !exists)
                {
                    slot_bytes[usize::from(slot_of(key).0)] += bytes;
                    slot_keys[usize::from(slot_of(key).0)] += 1;
                    slot_unspillable[usize::from(slot_of(key).0)] += unspillable;
                }
            }
        }
    }
    Ok(check_limits(node, slot_bytes, slot_keys).await?.with_unspillable(&slot_unspillable))
}
