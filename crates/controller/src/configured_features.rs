//! Turns on the features of the whole cluster that this node's settings ask for: keyspace notifications, the return of
//! pops in doubt, and the closing of lost shards.
//!
//! Each start does so, because the node that forms the cluster may die before it can. A feature that is on stays as it
//! is, so a restart does not undo the classes of events that an application has chosen with `CONFIG SET`.

use std::sync::Arc;
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::keyspace_events::KeyspaceEvents;
use raftcache_core::cluster::machine::{ClusterCommand, Reconfigure};
use raftcache_core::cluster::pop_delivery::PopDelivery;
use raftcache_core::cluster::table::{OnMajorityLoss, RoutingTable, ShardPlacement};
use tokio::time::sleep;

use crate::handle::Controller;
use crate::timing::BACKOFF;

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

impl Controller {
    pub(crate) async fn turn_on_configured_features(&self) {
        let own = &self.inner.settings.cluster;
        if own.notify_keyspace_events != KeyspaceEvents::default() {
            let is_off = |table: &RoutingTable| table.keyspace_events == KeyspaceEvents::default();
            self.turn_on(Reconfigure::KeyspaceEvents(own.notify_keyspace_events), is_off).await;
        }
        // Last, because it waits for the higher level.
        if let Some(delivery @ PopDelivery::AtLeastOnce) = own.pop_delivery {
            let is_off = |table: &RoutingTable| table.pop_delivery == PopDelivery::AtMostOnce;
            self.turn_on(Reconfigure::PopDelivery(delivery), is_off).await;
        }
    }

    /// For a node that has changed from durability `memory` to logs on disk: makes the cluster close a lost shard, as a new one does.
    pub async fn take_durable_default(&self) {
        let settings = &self.inner.settings;
        if settings.cluster.on_majority_loss.is_some() {
            return;
        }
        self.wait_registered().await;
        // If all nodes have changed at once, their shards first restart empty.
        let is_healed = |table: &Arc<RoutingTable>| {
            let mut replicas = table.shards.values().flat_map(ShardPlacement::all);
            !table.shards.is_empty()
                && replicas.all(|placed| !settings.lost.contains(&placed.replica))
        };
        let level = self.table().wait_for(is_healed).await.map(|table| table.level);
        let change = Reconfigure::OnMajorityLoss(OnMajorityLoss::Wait);
        // Below that level, `upgrade finish` decides.
        if level.is_ok_and(|level| level >= change.level()) {
            let is_off =
                |table: &RoutingTable| table.formed.on_majority_loss == OnMajorityLoss::Empty;
            self.turn_on(change, is_off).await;
        }
    }

    /// Waits until the cluster can take `change`, and proposes it while the feature `is_off`.
    async fn turn_on(&self, change: Reconfigure, is_off: fn(&RoutingTable) -> bool) {
        self.wait_registered().await;
        let (mut tables, mut backoff) = (self.table(), BACKOFF);
        let can_change =
            |table: &Arc<RoutingTable>| !table.shards.is_empty() && table.level >= change.level();
        if tables.wait_for(can_change).await.is_err() {
            return;
        }
        loop {
            let deadline = now() + PROPOSE_TIMEOUT;
            let attempt = Box::pin(async {
                // The table of a node that has just started may be outdated.
                let table = self.current_table(deadline).await?;
                if !is_off(&table) {
                    return Ok(table);
                }
                tracing::info!(
                    ?change,
                    "turning on a feature of the cluster, as this node's settings ask"
                );
                self.propose_for_table(ClusterCommand::Reconfigure(change), deadline).await
            });
            let Err(error) = attempt.await else { return };
            tracing::debug!(%error, ?change, "cannot apply a setting to the cluster; will retry");
            sleep(backoff.pause()).await;
        }
    }
}
