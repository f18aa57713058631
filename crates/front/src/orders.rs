//! Operators' orders. Each struct is the body of a `POST` under `/admin`.

use std::sync::Arc;

use raftcache_base::runtime::clock::Instant;
use raftcache_core::cluster::machine::preview::{SlotsPlan, plan, plan_slots};
use raftcache_core::cluster::machine::{
    ChangeNode, ChangeShards, NODE_ID_MAX, NodeChange, Order, TransferLeader,
};
use raftcache_core::cluster::table::{NO_STORE, RoutingTable};
use raftcache_core::types::limits::SHARDS_MAX;
use raftcache_core::types::{Error, NodeId, Reason, ReplicaId, ShardId};
use raftcache_service::{Admin, RecoverShard, ShardRecovery, capacity_error};
use serde::{Deserialize, Serialize};

use crate::http::page::{MovesPage, NodesPage, ShardsPage, SlotsPage, refused_plan};
use crate::validate::invalid;

/// Changes a node's membership: `/admin/nodes`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeOrder {
    pub node: u64,
    pub change: Change,
    /// Replace it also if shards have no majority without it: they start again empty.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accept_data_loss: bool,
    /// Change nothing, and say what would move.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

/// The JSON form of `NodeChange`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// Its replicas go to other nodes, and it gets none.
    Drain,
    /// It takes replicas again.
    Join,
    /// It hands its leaderships over, and keeps its replicas however long it is away.
    Maintenance,
    /// The cluster forgets it; it must hold nothing.
    Remove,
    /// Its data directory is gone for good: its replicas are replaced, and it may start with an empty one.
    Replace,
}

/// The response to a `NodeOrder`.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub enum NodeAnswer {
    /// The nodes as they are then.
    Changed(NodesPage),
    /// Of a dry run.
    Planned(MovesPage),
}

/// The state after an order; for a dry run, the unchanged state and the plan.
#[derive(Clone, Debug, Serialize)]
pub struct WithPlan<State, Plan> {
    #[serde(flatten)]
    state: State,
    #[serde(skip_serializing_if = "Option::is_none")]
    plan: Option<Plan>,
}

/// Transfers a shard's leadership: `/admin/leaders`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LeaderOrder {
    pub shard: u64,
    /// A node that holds a replica of it.
    pub node: u64,
    /// Change nothing, and say what would move.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

/// Spreads leaders over the nodes: `/admin/rebalance`. Replicas are rebalanced automatically.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RebalanceOrder {
    /// Change nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

/// Forces a new controller on the node that receives the order: `/admin/controller/recover`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecoverOrder {
    /// Nodes whose data directories are gone for good.
    pub gone: Vec<u64>,
    /// Do it also if shards have no majority without them: they start again empty.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accept_data_loss: bool,
}

/// Recovers a shard that lost its majority from this node's set-aside data: `/admin/shards/recover`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ShardOrder {
    pub shard: u64,
    /// Restart a shard that waits for an operator empty, instead of recovering data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub empty: bool,
    /// The replica whose data it gets; if none is named, the one that was set aside last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<u64>,
    /// The position to resume from, as the previous response gave it.
    #[serde(default)]
    pub next: u32,
    /// Write the keys also if the cluster has no room for them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_eviction: bool,
}

/// Adds, removes or splits shards: `/admin/slots`. An empty order only reports the progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SlotsOrder {
    /// Number of shards to add.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub add: Option<u64>,
    /// The shard to remove. Its slots migrate to the others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remove: Option<u64>,
    /// The shard to split. A new shard takes half of its slots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub split: Option<u64>,
    /// Slots stay where they are now.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stop: bool,
    /// Remove the shard also if the others have no room for its keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_eviction: bool,
    /// Change nothing, and say what would move.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

/// The response to a `ShardOrder`.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub enum ShardOrderAnswer {
    Recovered(ShardRecovery),
    /// The shards as they are placed then.
    Restarted(ShardsPage),
}

/// # Errors
/// If there can be no such shard.
pub(crate) fn shard_id(shard: u64) -> Result<ShardId, Error> {
    let known = u16::try_from(shard).ok();
    known
        .map(ShardId)
        .ok_or_else(|| invalid("shard", format!("{shard} is not in 0..={}", u16::MAX)))
}

/// # Errors
/// If there can be no node of that id.
fn node_id(field: &'static str, node: u64) -> Result<NodeId, Error> {
    match (1..=NODE_ID_MAX).contains(&node) {
        true => Ok(NodeId(node)),
        false => Err(invalid(field, format!("{node} is not in 1..={NODE_ID_MAX}"))),
    }
}

/// Refuses a drain whose replicas the other nodes cannot hold.
async fn check_drain(service: &dyn Admin, node: NodeId, order: Order) -> Result<(), Error> {
    let table = service.table();
    // The controller refuses an invalid order, by a newer table.
    let moves = plan(&table, Some(order)).map_or_else(|_| Vec::new(), |plan| plan.moves);
    if moves.is_empty() || table.draining.contains(&node) {
        return Ok(());
    }
    service.usage().await.replica_shortage(&table, &moves).map_or(Ok(()), |shortage| {
        Err(invalid(
            "node",
            format!("cannot be drained: {shortage}; add a node, or shrink the cache"),
        ))
    })
}

impl NodeOrder {
    /// Submits the order to the controller's leader.
    ///
    /// # Errors
    /// If there can be no node of that id; if data loss is accepted of a change that costs none; what the service says.
    pub async fn perform(
        self,
        service: &dyn Admin,
        deadline: Instant,
    ) -> Result<NodeAnswer, Error> {
        let node = node_id("node", self.node)?;
        let accept_data_loss = self.accept_data_loss;
        if accept_data_loss && self.change != Change::Replace {
            return Err(invalid("accept_data_loss", "is only for the change \"replace\""));
        }
        let change = match self.change {
            Change::Drain => NodeChange::Drain,
            Change::Join => NodeChange::Join,
            Change::Maintenance => NodeChange::Maintain,
            Change::Remove => NodeChange::Remove,
            Change::Replace => NodeChange::Replace { store_id: NO_STORE, accept_data_loss },
        };
        let order = Order::ChangeNode(ChangeNode { node, change });
        if self.change == Change::Drain {
            check_drain(service, node, order).await?;
        }
        if self.dry_run {
            return Ok(NodeAnswer::Planned(MovesPage::planned(service, Some(order))?));
        }
        let table = service.order(order, deadline).await?;
        Ok(NodeAnswer::Changed(NodesPage::new(&table)))
    }
}

impl LeaderOrder {
    /// As `NodeOrder::perform`; answers the shards as they are placed then.
    ///
    /// # Errors
    /// If there can be no such shard or node; what the service says.
    pub async fn perform(
        self,
        service: &dyn Admin,
        deadline: Instant,
    ) -> Result<WithPlan<ShardsPage, MovesPage>, Error> {
        let node = node_id("node", self.node)?;
        let order = Order::TransferLeader(TransferLeader { shard: shard_id(self.shard)?, node });
        if self.dry_run {
            let plan = Some(MovesPage::planned(service, Some(order))?);
            return Ok(WithPlan { state: ShardsPage::new(&service.table()), plan });
        }
        Ok(WithPlan { state: ShardsPage::new(&*service.order(order, deadline).await?), plan: None })
    }
}

impl RebalanceOrder {
    /// As `NodeOrder::perform`; answers what moves.
    ///
    /// # Errors
    /// What the service says.
    pub async fn perform(self, service: &dyn Admin, deadline: Instant) -> Result<MovesPage, Error> {
        let moves = MovesPage::planned(service, Some(Order::SpreadLeaders))?;
        if !self.dry_run {
            service.order(Order::SpreadLeaders, deadline).await?;
        }
        Ok(moves)
    }
}

impl SlotsOrder {
    /// As `NodeOrder::perform`; answers what is on its way then.
    ///
    /// # Errors
    /// If there can be no such shard, or several things are ordered; what the service says.
    pub async fn perform(
        self,
        service: &dyn Admin,
        deadline: Instant,
    ) -> Result<WithPlan<SlotsPage, SlotsPlan>, Error> {
        if self.dry_run {
            let plan = Some(self.plan(service).await?);
            return Ok(WithPlan { state: SlotsPage::new(&service.table()), plan });
        }
        Ok(WithPlan { state: SlotsPage::new(&*self.execute(service, deadline).await?), plan: None })
    }

    async fn plan(self, service: &dyn Admin) -> Result<SlotsPlan, Error> {
        let table = service.table();
        if table.slots.is_empty() {
            return Err(Reason::NotReady.into());
        }
        let order = self.order(&table)?;
        let plan = plan_slots(&table, order).map_err(|problem| refused_plan(&problem))?;
        if let Some(Order::ChangeShards(ChangeShards::Remove(shard))) = order
            && !self.allow_eviction
            && table.shards.get(&shard).is_some_and(|placement| !placement.leaves)
            && let Some(shortage) = service.usage().await.removal_shortage(&table, shard)
        {
            return Err(capacity_error(&shortage));
        }
        Ok(plan)
    }

    /// As `perform`; answers the table that shows the order.
    pub(crate) async fn execute(
        self,
        service: &dyn Admin,
        deadline: Instant,
    ) -> Result<Arc<RoutingTable>, Error> {
        let table = service.table();
        match self.order(&table)? {
            None => Ok(table),
            Some(Order::ChangeShards(ChangeShards::Remove(shard))) if !self.allow_eviction => {
                service.remove_shard(shard, deadline).await
            }
            Some(order) => service.order(order, deadline).await,
        }
    }

    /// `None` if the body names no change.
    fn order(self, table: &RoutingTable) -> Result<Option<Order>, Error> {
        let fitting = |more: u64| {
            let shards = (table.shards.len() as u64).saturating_add(more);
            match u16::try_from(more) {
                Ok(more) if shards <= u64::from(SHARDS_MAX) => Ok(more),
                _ => Err(invalid("add", format!("would be {shards} shards, at most {SHARDS_MAX}"))),
            }
        };
        let order = match self {
            SlotsOrder { add: None, remove: None, split: None, stop: false, .. } => {
                return Ok(None);
            }
            SlotsOrder { add: Some(add), remove: None, split: None, stop: false, .. } => {
                Order::AddShards(fitting(add)?)
            }
            SlotsOrder { add: None, remove: Some(shard), split: None, stop: false, .. } => {
                Order::ChangeShards(ChangeShards::Remove(shard_id(shard)?))
            }
            SlotsOrder { add: None, remove: None, split: Some(shard), stop: false, .. } => {
                let shard = shard_id(shard)?;
                fitting(1)?;
                Order::SplitShard(shard)
            }
            SlotsOrder { add: None, remove: None, split: None, stop: true, .. } => {
                Order::ChangeShards(ChangeShards::Stop)
            }
            _ => return Err(invalid("body", "names more than one change")),
        };
        Ok(Some(order))
    }
}

impl ShardOrder {
    /// Performs the order on this node.
    ///
    /// # Errors
    /// If there can be no such shard; what the service says.
    pub async fn perform(
        self,
        service: &dyn Admin,
        deadline: Instant,
    ) -> Result<ShardOrderAnswer, Error> {
        let shard = shard_id(self.shard)?;
        if self.empty {
            let table = service.order(Order::RestartShard(shard), deadline).await?;
            return Ok(ShardOrderAnswer::Restarted(ShardsPage::new(&table)));
        }
        let replica = self.replica.map(ReplicaId);
        let recover =
            RecoverShard { shard, replica, next: self.next, allow_eviction: self.allow_eviction };
        let recovered = service.recover_shard(recover, deadline).await?;
        Ok(ShardOrderAnswer::Recovered(recovered))
    }
}

impl RecoverOrder {
    /// Performs the order on this node. Returns the nodes as the new controller knows them.
    ///
    /// # Errors
    /// If there can be no node of such an id; what the service says.
    pub async fn perform(self, service: &dyn Admin, deadline: Instant) -> Result<NodesPage, Error> {
        let gone = self.gone.iter().map(|node| node_id("gone", *node)).collect::<Result<_, _>>()?;
        let table = service.recover(gone, self.accept_data_loss, deadline).await?;
        Ok(NodesPage::new(&table))
    }
}
