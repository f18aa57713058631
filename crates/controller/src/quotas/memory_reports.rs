//! Keeps the controller informed of this node's memory.

use std::sync::Arc;

use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::machine::{ClusterCommand, Reconfigure};
use raftcache_core::cluster::sizing::{NodeMemory, PRESSURE_MAX};
use tokio::time::sleep;

use crate::handle::Controller;
use crate::timing::{BACKOFF, REPORT_TIMEOUT};

impl Controller {
    /// Asks this node's shards to leave so many sixteenths of their quotas unused: half at most, and 0 for none. Shards
    /// that protect their keys do not follow.
    pub fn set_memory_pressure(&self, sixteenths: u8) {
        let pressure = sixteenths.min(PRESSURE_MAX);
        self.inner
            .memory_pressure
            .send_if_modified(|known| std::mem::replace(known, pressure) != pressure);
    }

    /// Reports whenever the table differs: after a start, an upgrade, a forced controller or a change of the pressure.
    pub(crate) async fn report_memory(&self) {
        let mut join_state = self.join_state();
        if join_state.wait_for(|state| state.is_registered()).await.is_err() {
            return;
        }
        let (mut tables, mut pressures) = (self.table(), self.inner.memory_pressure.subscribe());
        let (node, settings, mut backoff) = (self.node(), &self.inner.settings, BACKOFF);
        loop {
            let table = Arc::clone(&tables.borrow_and_update());
            let pressure = *pressures.borrow_and_update();
            let memory = NodeMemory { pressure, ..settings.cluster.memory_report() };
            let is_due = match table.memory.nodes.get(&node) {
                Some(shown) => *shown != memory,
                None => memory != NodeMemory::default() || table.awaits_memory_reports(),
            };
            let is_member =
                table.nodes.get(&node).is_some_and(|info| info.store_id == settings.info.store_id);
            // Quotas also run below the floor, where a level may have no such reports.
            if is_due && is_member && table.level.has_node_sizes() {
                let report =
                    Reconfigure::NodeMemory { node, incarnation: settings.incarnation, memory };
                let proposed = self
                    .propose_for_table(ClusterCommand::Reconfigure(report), now() + REPORT_TIMEOUT);
                if let Err(error) = Box::pin(proposed).await {
                    tracing::debug!(%error, "cannot report the node's memory; will retry");
                }
                sleep(backoff.pause()).await;
                continue;
            }
            backoff.reset();
            tokio::select! {
                biased;
                changed = tables.changed() => if changed.is_err() { return },
                _ = pressures.changed() => {}
            }
        }
    }
}
