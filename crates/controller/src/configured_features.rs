//! Turns on the features of the whole cluster that this node's settings ask for: keyspace notifications, the return of
//! pops in doubt, and the closing of lost shards.
//!
//! Each start does so, because the node that forms the cluster may die before it can. A feature that is on stays as it
//! is, so a restart does not undo the classes of events that an application has chosen with `CONFIG SET`.

use std::sync::Arc;
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::defaults;
use raftcache_core::cluster::keyspace_events::KeyspaceEvents;
use raftcache_core::cluster::machine::{ClusterCommand, Reconfigure};
use raftcache_core::cluster::pop_delivery::PopDelivery;
use raftcache_core::cluster::table::{OnMajorityLoss, RoutingTable, ShardPlacement};
use raftcache_core::types::Level;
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
        // If all nodes have changed at once, their shards first restart empty.
        let is_healed = |table: &RoutingTable| {
            let mut replicas = table.shards.values().flat_map(ShardPlacement::all);
            replicas.all(|placed| !settings.lost.contains(&placed.replica))
        };
        let Some(level) = self.wait_for_shards(is_healed).await else { return };
        let default = defaults::on_majority_loss(level, settings.is_durable);
        // At a level whose default closes no shard, `upgrade finish` decides.
        if default != OnMajorityLoss::Empty {
            let is_off =
                |table: &RoutingTable| table.formed.on_majority_loss == OnMajorityLoss::Empty;
            self.propose_while_off(Reconfigure::OnMajorityLoss(default), is_off).await;
        }
    }

    /// Waits until the cluster can take `change`, and proposes it while the feature `is_off`.
    async fn turn_on(&self, change: Reconfigure, is_off: fn(&RoutingTable) -> bool) {
        let needed = change.level();
        if self.wait_for_shards(|table| table.level >= needed).await.is_some() {
            self.propose_while_off(change, is_off).await;
        }
    }

    /// Waits until this node is registered, and has a table with shards that `is_ready`. Returns that table's level.
    async fn wait_for_shards(&self, is_ready: impl Fn(&RoutingTable) -> bool) -> Option<Level> {
        self.wait_registered().await;
        let mut tables = self.table();
        let has_come = |table: &Arc<RoutingTable>| !table.shards.is_empty() && is_ready(table);
        tables.wait_for(has_come).await.ok().map(|table| table.level)
    }

    async fn propose_while_off(&self, change: Reconfigure, is_off: fn(&RoutingTable) -> bool) {
        let mut backoff = BACKOFF;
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
