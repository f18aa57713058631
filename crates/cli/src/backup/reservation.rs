//! Keeps the memory for a restore reserved while it runs (docs/adr/0027-backups.md).
//!
//! A cluster has one reservation. It ends with the command, or 5 minutes after a kill, and automatic splits wait for
//! it. If a shard gets none, the keys must fit without it. It does not cover the limit in entries or the shard memory.

use std::time::Duration;

use raftcache_client::pb;
use raftcache_core::cluster::backup_state::RESERVATION_MS;

use super::connections::Connections;
use crate::connection::target::Admin;
use crate::exit::Error;

const RENEW_EVERY: Duration = Duration::from_millis(RESERVATION_MS / 5);

async fn reserve(
    connections: &Connections<'_>,
    slot_bytes: Vec<u64>,
    renew: bool,
) -> Result<bool, Error> {
    let call =
        async |mut admin: Admin, request: tonic::Request<_>| admin.restore_reserve(request).await;
    let message = pb::RestoreReserveRequest { slot_bytes, renew };
    Ok(connections.order(message, "reserved", call).await?.reserved)
}

/// Runs `work` with `slot_bytes` reserved. If the cluster does not reserve all of them, `recheck` runs first.
pub(super) async fn with_reserved(
    connections: &Connections<'_>,
    slot_bytes: Vec<u64>,
    recheck: impl Future<Output = anyhow::Result<()>>,
    work: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    if !reserve(connections, slot_bytes, false).await? {
        recheck.await?;
        return work.await;
    }
    let renew = async {
        loop {
            tokio::time::sleep(RENEW_EVERY).await;
            match reserve(connections, Vec::new(), true).await {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => eprintln!(
                    "warning: cannot renew the reservation of memory; will retry: {error}"
                ),
            }
        }
    };
    let mut work = std::pin::pin!(work);
    let result = tokio::select! {
        biased;
        result = &mut work => result,
        () = renew => {
            eprintln!("warning: another restore has ended the reservation of memory; keys may not fit");
            // No release: a later reservation is another restore's.
            return work.await;
        }
    };
    if let Err(error) = reserve(connections, Vec::new(), false).await {
        eprintln!("warning: memory may stay reserved for {} s: {error}", RESERVATION_MS / 1000);
    }
    result
}
