//! Turns on the features of the whole cluster that this node's settings ask for: keyspace notifications, and the return
//! of pops in doubt.
//!
//! Each start does so, because the node that forms the cluster may die before it can. A feature that is on stays as it
//! is, so a restart does not undo the classes of events that an application has chosen with `CONFIG SET`.

use std::sync::Arc;
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::keyspace_events::KeyspaceEvents;
use raftcache_core::cluster::machine::{ClusterCommand, Reconfigure};
use raftcache_core::cluster::pop_delivery::PopDelivery;
use raftcache_core::cluster::table::RoutingTable;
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
        if own.pop_delivery != PopDelivery::default() {
            let is_off = |table: &RoutingTable| table.pop_delivery == PopDelivery::default();
            self.turn_on(Reconfigure::PopDelivery(own.pop_delivery), is_off).await;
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
