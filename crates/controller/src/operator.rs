//! Operator commands: acknowledge alarms; drain, remove and replace nodes; change shards and leaders.

use std::sync::Arc;

use raftcache_base::runtime::clock::Instant;
use raftcache_core::cluster::machine::alarms::{AckAlarms, Alarm};
use raftcache_core::cluster::machine::{
    ChangeNode, ChangeShards, ClusterCommand, NodeChange, Order, ReportLost,
};
use raftcache_core::cluster::table::{NO_STORE, RoutingTable};
use raftcache_core::types::{Error, Reason, ReplicaId};

use crate::handle::Controller;
use crate::propose::epoch_of;

/// Whether the order can remove what keeps a cluster below the floor.
fn runs_below_floor(order: Order, table: &RoutingTable) -> bool {
    match order {
        Order::ChangeNode(_) | Order::ChangeShards(ChangeShards::Stop) => true,
        // Planned moves end before the raise, and so before any recovery. They may remove the shard that it needs.
        Order::RestartShard(_) => table.target.is_empty(),
        _ => false,
    }
}

impl Controller {
    /// Acknowledges alarms. Returns those that are still active, once the local table reflects the change.
    ///
    /// # Errors
    /// Fails as `propose` does. `InvalidArgument` if an alarm never existed, and then none is acknowledged.
    pub async fn acknowledge(
        &self,
        which: AckAlarms,
        deadline: Instant,
    ) -> Result<Vec<Alarm>, Error> {
        let table = self.propose_for_table(ClusterCommand::AckAlarms(which), deadline).await?;
        Ok(table.alarms.active().to_vec())
    }

    /// Reports replicas that an operator gives up. Returns the table that reflects it.
    ///
    /// # Errors
    /// Fails as `propose` does.
    pub async fn report_lost(
        &self,
        replicas: Vec<ReplicaId>,
        deadline: Instant,
    ) -> Result<Arc<RoutingTable>, Error> {
        let incarnation = self.inner.settings.incarnation;
        let report = ReportLost { node: self.node(), incarnation, replicas };
        self.propose_for_table(ClusterCommand::ReportLost(report), deadline).await
    }

    /// Executes an operator's order. Returns the table that reflects it.
    ///
    /// # Errors
    /// Fails as `propose` does. `InvalidArgument` if the order is invalid, and `UpgradeWaits` if it needs the floor:
    /// nothing is changed then.
    pub async fn order(
        &self,
        mut order: Order,
        deadline: Instant,
    ) -> Result<Arc<RoutingTable>, Error> {
        let needs_floor = !runs_below_floor(order, &self.inner.table.borrow());
        if needs_floor && let Some(detail) = self.below_floor() {
            return Err(Reason::UpgradeWaits { detail }.into());
        }
        if let Order::ChangeNode(ChangeNode { node, change }) = &mut order
            && let NodeChange::Replace { store_id, .. } = change
            && *store_id == NO_STORE
        {
            // Resolve the store once for all attempts: a node that returns meanwhile keeps its new store.
            *store_id = self.known_store_id(*node);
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
        if matches!(order, Order::SetEviction(_) | Order::SetHotKeys(_)) && table.shards.is_empty()
        {
            return Err(Reason::NotReady.into());
        }
        if let Order::SetEviction(change) = order {
            // An older build could not read the policy's name.
            change.policy.map_or(Ok(()), |policy| table.level.allows(policy.level()))?;
            return Box::pin(self.change_eviction(change, deadline)).await;
        }
        let proposed = self.propose_to_leader(&order.command(&table), deadline).await?;
        // A retry of one of these orders may be refused although it was applied.
        let is_doubtful =
            proposed.repeated && matches!(order, Order::RestartShard(_) | Order::SetReplicas(_));
        match epoch_of(proposed.reply) {
            Ok(epoch) => self.wait_for_table(epoch, deadline).await,
            Err(error) if is_doubtful => Err(Reason::Lost { detail: error.to_string() }.into()),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::ShardId;

    use super::*;

    #[test]
    fn below_the_floor_a_shard_restarts_only_when_no_move_is_planned() {
        let restart = Order::RestartShard(ShardId(1));
        let moving = RoutingTable { target: vec![ShardId(0)], ..RoutingTable::default() };
        assert!(!runs_below_floor(restart, &moving));
        assert!(runs_below_floor(Order::ChangeShards(ChangeShards::Stop), &moving));
        assert!(runs_below_floor(restart, &RoutingTable::default()));
    }
}
