//! Resizes each replica's ring, queues, fills and log while the node gains and loses replicas.
//! A replica that has gathered the slots of others also gets their shares.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_controller::Controller;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::GroupId;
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
            let shares_in = |table: &RoutingTable| -> (Vec<usize>, Vec<(usize, u64)>) {
                let slot_shares = table.slot_shares();
                let of = |shard| {
                    let quota_bytes = table.shards.get(&shard).map_or(0, |of| of.quota.bytes_max);
                    let for_log = slot_shares.get(&shard).map_or((1, 0), |it| (*it, quota_bytes));
                    (table.local_shares(shard), for_log)
                };
                groups.iter().map(|(id, _)| id.shard().map_or((1, (1, 0)), of)).unzip()
            };
            let current = shares_in(&tables.borrow());
            let (shares, for_logs) = &current;
            for ((_, group), (slot_shares, quota_bytes)) in groups.iter().zip(for_logs) {
                group.replica().set_slot_shares(*slot_shares, *quota_bytes);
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
