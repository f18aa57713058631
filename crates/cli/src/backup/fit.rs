//! Checks whether a backup fits into the cluster, and reads the eviction counters.

use bytes::Bytes;
use raftcache_admin_model::{ImportCheck, ImportNeeds, capacity_error};
use raftcache_client::pb;
use raftcache_core::types::Database;
use raftcache_core::types::database::client_key;

use super::connections::NodeConnection;
use super::destination::Destination;
use super::directory::BackupDirectory;
use super::restore::request_in;
use super::verify::Inventory;
use crate::cluster_clock;
use crate::connection::target::{json, refused};
use crate::exit::Error;

/// Holds a journal with only a checkpoint.
const JOURNAL_BYTES: u64 = 512;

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

/// Fails if the keys do not fit.
pub(super) fn refuse_shortage(check: &ImportCheck) -> anyhow::Result<()> {
    let Some(shortage) = &check.shortage else { return Ok(()) };
    Err(Error::Usage(format!("{} (not restored)", capacity_error(shortage))).into())
}

/// The result of a check, and the bytes of each slot if they must be reserved.
pub(super) type CheckedNeeds = (ImportCheck, Option<Vec<u64>>);

/// Checks the bytes and then the number of keys. Two requests, so that a low `clients.message_max` lets them pass.
async fn check_limits(node: &NodeConnection, needs: ImportNeeds) -> anyhow::Result<CheckedNeeds> {
    let mut of_bytes = check(node, needs.bytes.clone()).await?;
    let reserved = of_bytes.needs_reservation.then_some(needs.bytes);
    of_bytes.shortage.take_if(|_| reserved.is_some());
    let of_bytes = of_bytes.with_unspillable(&needs.unspillable);
    if of_bytes.shortage.is_some() {
        return Ok((of_bytes, None));
    }
    let message = pb::RestoreCheckRequest { slot_keys: needs.keys, ..Default::default() };
    Ok((json(&restore_check(node, Database::ZERO, message).await?.json)?, reserved))
}

/// What a restore does with the keys that exist.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ExistingKeys {
    Left,
    Merged,
    Replaced,
}

/// Checks whether the backup fits beside the new `journals`. If not, checks again without the keys that exist and are left.
pub(super) async fn check_backup(
    node: &NodeConnection,
    directory: &BackupDirectory,
    inventory: &Inventory,
    destination: &Destination,
    existing: ExistingKeys,
    journals: &[Bytes],
) -> anyhow::Result<CheckedNeeds> {
    let with_journals = |mut needs: ImportNeeds| {
        journals.iter().for_each(|key| needs.add(&(&key[..], [JOURNAL_BYTES; 2])));
        needs
    };
    if destination.keeps_slots() {
        let (with_all_keys, reserved) =
            check_limits(node, with_journals(inventory.needs.clone())).await?;
        if with_all_keys.shortage.is_none()
            || existing == ExistingKeys::Replaced
            || with_all_keys.usage.bytes().values().all(|bytes| *bytes == 0)
        {
            return Ok((with_all_keys, reserved));
        }
    }
    let exist = |stored: Vec<Bytes>| async move {
        let keys = stored.iter().map(|key| Bytes::copy_from_slice(client_key(key))).collect();
        let message = pb::RestoreCheckRequest { keys, ..Default::default() };
        anyhow::Ok(restore_check(node, Database::of(&stored[0]), message).await?.exist)
    };
    let mut needs = ImportNeeds::default();
    for part in &directory.manifest().parts {
        let mut scanner = directory.scan(part).await?;
        let now_ms = scanner.clock().log_time_at(cluster_clock::now_ms());
        while let Some((rest, entries)) = scanner.advance().await? {
            scanner = rest;
            let mut if_absent = Vec::new();
            let entries = entries.iter().map(|scanned| scanned.entry.view());
            for entry in entries.filter(|entry| !entry.is_lock() && entry.is_alive(now_ms)) {
                let key = destination.key(Bytes::copy_from_slice(entry.key()));
                let sizes = [entry.bytes(), entry.unspillable_bytes()]
                    .map(|bytes| bytes + destination.prefix_bytes() as u64);
                match existing {
                    ExistingKeys::Replaced => needs.add(&(&key[..], sizes)),
                    ExistingKeys::Merged if entry.is_collection() => needs.add(&(&key[..], sizes)),
                    _ => if_absent.push((key, sizes)),
                }
            }
            let keys = if_absent.iter().map(|(key, sizes)| (&key[..], *sizes)).collect();
            needs.add_absent_keys(keys, exist).await?;
        }
    }
    check_limits(node, with_journals(needs)).await
}
