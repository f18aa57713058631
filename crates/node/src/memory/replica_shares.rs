//! Resizes each replica's ring, queues, fills and log while the node gains and loses replicas.
//! A replica that has gathered the slots of others also gets their shares.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_controller::Controller;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{GroupId, ShardId};
use raftcache_raft::settings::LOG_BYTES_DEFAULT;
use tokio::time::sleep_until;
use tokio_util::sync::CancellationToken;

use crate::host::Host;
use crate::memory::feed_rings::RingBudget;

/// For this long, readers can still take an emptied shard's last changes from its whole ring.
const DRAIN_TIME: Duration = Duration::from_secs(60);

/// Runs until cancelled.
pub(crate) async fn run(
    rings: RingBudget,
    host: Arc<Host>,
    controller: Controller,
    cancel: CancellationToken,
) {
    let mut tables = controller.table();
    let follow = async {
        // When the ring of each empty shard gives up its share.
        let mut drained_at = BTreeMap::<GroupId, Instant>::new();
        loop {
            let (seen, groups) = (host.registry.change(), host.registry.all());
            let shares_in = |table: &RoutingTable| -> (Vec<usize>, Vec<usize>) {
                let of = |shard| (table.local_shares(shard), log_shares(table, shard));
                groups.iter().map(|(id, _)| id.shard().map_or((1, 1), of)).unzip()
            };
            let current = shares_in(&tables.borrow());
            let (shares, slot_shares) = &current;
            for ((_, group), shares) in groups.iter().zip(slot_shares) {
                group.replica().set_slot_shares(*shares);
            }
            let (at, before) = (now(), std::mem::take(&mut drained_at));
            let mut ring_shares = shares.clone();
            for ((id, _), shares) in
                groups.iter().zip(&mut ring_shares).filter(|(_, shares)| **shares == 0)
            {
                let until = before.get(id).copied().unwrap_or(at + DRAIN_TIME);
                drained_at.insert(*id, until);
                *shares = usize::from(at < until);
            }
            let next = drained_at.values().copied().filter(|until| at < *until).min();
            let sizes = shares.iter().copied().zip(rings.divide(&ring_shares));
            let mut resizes = Vec::new();
            for ((_, group), (shares, bytes)) in groups.iter().zip(sizes) {
                group.set_shares(shares);
                resizes.push(async move {
                    group.replica().machine_free().await;
                    group.resize_ring(bytes);
                });
            }
            join_all(resizes).await;
            let changed =
                async { tables.wait_for(|table| shares_in(table) != current).await.is_ok() };
            tokio::select! {
                biased;
                () = host.registry.changed(seen) => {}
                true = changed => {}
                () = sleep_until(next.unwrap_or(at)), if next.is_some() => {}
            }
        }
    };
    cancel.run_until_cancelled(follow).await;
}

/// A full shard's log budget is half of its data. No other shard gets more, so a disk that fits a full cache has room.
fn log_shares(table: &RoutingTable, shard: ShardId) -> usize {
    let quota_bytes = table.shards.get(&shard).map_or(0, |of| of.quota.bytes_max);
    table.slot_shares(shard).min((quota_bytes / 2 / LOG_BYTES_DEFAULT) as usize)
}
