//! What operators want of the cluster: alarms acknowledged, nodes drained, removed and replaced, leaders changed.

use std::sync::Arc;

use raftcache_core::cluster::machine::alarms::{AckAlarms, Alarm};
use raftcache_core::cluster::machine::{ChangeNode, ClusterCommand, NodeChange, Order};
use raftcache_core::cluster::table::{NO_STORE, RoutingTable};
use raftcache_core::types::{Error, Reason};

use super::handle::Controller;
use super::propose::epoch_of;
use crate::runtime::clock::Instant;

impl Controller {
    /// Ends alarms; answers those that are still active, once this node shows it.
    ///
    /// # Errors
    /// As `propose`; `InvalidArgument` if an alarm never was, and then none is acknowledged.
    pub async fn acknowledge(
        &self,
        which: AckAlarms,
        deadline: Instant,
    ) -> Result<Vec<Alarm>, Error> {
        let table = self.shown(ClusterCommand::AckAlarms(which), deadline).await?;
        Ok(table.alarms.active().to_vec())
    }

    /// Has the controller do what an operator wants; answers the table that says so.
    ///
    /// # Errors
    /// As `propose`; `InvalidArgument` if that cannot be, and then nothing is changed.
    pub async fn order(
        &self,
        mut order: Order,
        deadline: Instant,
    ) -> Result<Arc<RoutingTable>, Error> {
        if let Order::ChangeNode(ChangeNode { node, change }) = &mut order
            && let NodeChange::Replace { store_id, .. } = change
            && *store_id == NO_STORE
        {
            // Once for all attempts: a node that comes back meanwhile keeps its new one.
            *store_id = self.store_known(*node);
            if self.runs_on(*node, *store_id).await {
                let problem = format!(
                    "{} runs, and has its data directory: stop it first if that shall be given up",
                    node.0
                );
                return Err(Reason::InvalidArgument { field: "node", problem }.into());
            }
        }
        if matches!(order, Order::AddShards(_) | Order::SplitShard(_)) {
            return self.create_shards(order, deadline).await;
        }
        let table = Arc::clone(&self.inner.table.borrow());
        let proposed = self.propose_to_leader(&order.command(&table), deadline).await?;
        // The only order that is refused when it was applied before.
        let is_doubtful = proposed.repeated && matches!(order, Order::RestartShard(_));
        match epoch_of(proposed.reply) {
            Ok(epoch) => self.table_from(epoch, deadline).await,
            Err(error) if is_doubtful => Err(Reason::Lost { detail: error.to_string() }.into()),
            Err(error) => Err(error),
        }
    }
}
