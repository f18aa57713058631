//! Performs operators' orders, for gRPC and HTTP.

use std::sync::Arc;

use raftcache_admin_model::{
    Ack, Change, EvictionOrder, EvictionPage, LeaderOrder, MoveSummary, MovesPage, NodeOrder,
    NodesPage, RebalanceOrder, RecoverOrder, ReplicasOrder, ReplicasPage, ReplicasPlan, ShardOrder,
    ShardRecovery, ShardsPage, SlotsOrder, SlotsPage, capacity_error, staying_shards,
};
use raftcache_base::metrics::event_log::OrderOutcome;
use raftcache_base::runtime::clock::Instant;
use raftcache_core::cluster::machine::alarms::Alarm;
use raftcache_core::cluster::machine::preview::{SlotsPlan, plan, plan_slots, table_after};
use raftcache_core::cluster::machine::refusal;
use raftcache_core::cluster::machine::{
    ChangeNode, ChangeShards, NODE_ID_MAX, NodeChange, Order, RecoveryStep, TransferLeader,
};
use raftcache_core::cluster::table::{NO_STORE, RoutingTable};
use raftcache_core::types::limits::SHARDS_MAX;
use raftcache_core::types::{Error, Generation, NodeId, Reason, ReplicaId, ShardId};
use raftcache_service::{Admin, RecoverShard};
use serde::Serialize;

use crate::access::Category;
use crate::admin::order_event::OrderOrigin;
use crate::admin::order_wording::Summarize;
use crate::validate::invalid;

/// An order that changes the cluster.
pub trait Perform: Summarize {
    /// The body of the response.
    type Answer: Serialize;

    /// What the order needs of its sender, if its arguments decide that, and not only its route or RPC.
    fn category(&self) -> Option<Category> {
        None
    }

    fn perform(
        self,
        service: &dyn Admin,
        deadline: Instant,
    ) -> impl Future<Output = Result<Self::Answer, Error>> + Send;

    /// The outcome and its reason, if `answer` reports that work was left out.
    fn shortfall(_answer: &Self::Answer) -> Option<(OrderOutcome, String)> {
        None
    }
}

/// Performs an order, and lists it in the events.
pub(crate) async fn perform_listed<O: Perform>(
    order: O,
    origin: OrderOrigin<'_>,
    service: &dyn Admin,
    deadline: Instant,
) -> Result<O::Answer, Error> {
    let event = origin.begin(order.summary());
    event.end_with(order.perform(service, deadline).await, O::shortfall)
}

impl Perform for Ack {
    /// The alarms that stay active.
    type Answer = Vec<Alarm>;

    async fn perform(self, service: &dyn Admin, deadline: Instant) -> Result<Self::Answer, Error> {
        service.acknowledge(self.checked()?, deadline).await
    }
}

/// The response to a `NodeOrder`.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub enum NodeAnswer {
    /// The nodes as they are then.
    Changed(NodesPage),
    /// The moves that a dry run has planned.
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

impl Perform for NodeOrder {
    type Answer = NodeAnswer;

    fn category(&self) -> Option<Category> {
        self.accept_data_loss.then_some(Category::RECOVER)
    }

    /// Submits the order to the controller's leader.
    ///
    /// # Errors
    /// If there can be no node of that id; if data loss is accepted of a change that costs none; what the service says.
    async fn perform(self, service: &dyn Admin, deadline: Instant) -> Result<Self::Answer, Error> {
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
            return Ok(NodeAnswer::Planned(planned_moves(service, order)?));
        }
        let table = service.order(order, deadline).await?;
        Ok(NodeAnswer::Changed(NodesPage::new(&table)))
    }
}

impl Perform for LeaderOrder {
    type Answer = WithPlan<ShardsPage, MovesPage>;

    /// Submits the leader transfer to the controller's leader. Returns the shards as they are placed then.
    ///
    /// # Errors
    /// If there can be no such shard or node; what the service says.
    async fn perform(self, service: &dyn Admin, deadline: Instant) -> Result<Self::Answer, Error> {
        let node = node_id("node", self.node)?;
        let order = Order::TransferLeader(TransferLeader { shard: shard_id(self.shard)?, node });
        if self.dry_run {
            let plan = Some(planned_moves(service, order)?);
            return Ok(WithPlan { state: ShardsPage::new(&service.table()), plan });
        }
        Ok(WithPlan { state: ShardsPage::new(&*service.order(order, deadline).await?), plan: None })
    }
}

impl Perform for RebalanceOrder {
    type Answer = MovesPage;

    /// Orders the controller to spread the leaders. Returns the planned moves.
    ///
    /// # Errors
    /// What the service says.
    async fn perform(self, service: &dyn Admin, deadline: Instant) -> Result<Self::Answer, Error> {
        let moves = planned_moves(service, Order::SpreadLeaders)?;
        if !self.dry_run {
            service.order(Order::SpreadLeaders, deadline).await?;
        }
        Ok(moves)
    }
}

impl Perform for ReplicasOrder {
    type Answer = ReplicasPage;

    /// Answers once the controller has recorded the count. The groups follow.
    async fn perform(self, service: &dyn Admin, deadline: Instant) -> Result<Self::Answer, Error> {
        let count = u16::try_from(self.replicas)
            .map_err(|_| invalid("replicas", format!("{} is not 1, 3 or 5", self.replicas)))?;
        let usage = service.usage().await;
        let (order, table) = (Order::SetReplicas(count), service.table());
        if table.shards.is_empty() {
            return Err(Reason::NotReady.into());
        }
        let plan = {
            let after = table_after(&table, order).map_err(|problem| refused_plan(&problem))?;
            Some(ReplicasPlan::new([&table, &after], &usage, self.allow_eviction)?)
        };
        let table = if self.dry_run { table } else { service.order(order, deadline).await? };
        Ok(ReplicasPage { plan, ..ReplicasPage::new(&table) })
    }
}

impl Perform for SlotsOrder {
    type Answer = WithPlan<SlotsPage, SlotsPlan>;

    /// Submits the order to the controller's leader. Returns the slots that are migrating then.
    ///
    /// # Errors
    /// If there can be no such shard, or several things are ordered; what the service says.
    async fn perform(self, service: &dyn Admin, deadline: Instant) -> Result<Self::Answer, Error> {
        if self.dry_run {
            let plan = Some(planned_slots(self, service).await?);
            return Ok(WithPlan { state: SlotsPage::new(&service.table()), plan });
        }
        Ok(WithPlan {
            state: SlotsPage::new(&*change_slots(self, service, deadline).await?),
            plan: None,
        })
    }
}

async fn planned_slots(slots: SlotsOrder, service: &dyn Admin) -> Result<SlotsPlan, Error> {
    let table = service.table();
    if table.slots.is_empty() {
        return Err(Reason::NotReady.into());
    }
    let order = controller_order(slots, &table)?;
    let plan = plan_slots(&table, order).map_err(|problem| refused_plan(&problem))?;
    if let Some(Order::ChangeShards(ChangeShards::Remove(shard))) = order
        && !slots.allow_eviction
        && table.shards.get(&shard).is_some_and(|placement| !placement.leaves)
        && let Some(shortage) = service.usage().await.removal_shortage(&table, shard)
    {
        return Err(capacity_error(&shortage));
    }
    Ok(plan)
}

/// Submits an order about slots to the controller's leader. Returns the routing table that shows the order.
pub(crate) async fn change_slots(
    slots: SlotsOrder,
    service: &dyn Admin,
    deadline: Instant,
) -> Result<Arc<RoutingTable>, Error> {
    let table = service.table();
    match controller_order(slots, &table)? {
        None => Ok(table),
        Some(Order::ChangeShards(ChangeShards::Remove(shard))) if !slots.allow_eviction => {
            service.remove_shard(shard, deadline).await
        }
        Some(order) => service.order(order, deadline).await,
    }
}

/// `None` if the body names no change.
fn controller_order(slots: SlotsOrder, table: &RoutingTable) -> Result<Option<Order>, Error> {
    let fitting = |more: u64| {
        let shards = (table.shards.len() as u64).saturating_add(more);
        match u16::try_from(more) {
            Ok(more) if shards <= u64::from(SHARDS_MAX) => Ok(more),
            _ => Err(invalid("add", format!("would be {shards} shards, at most {SHARDS_MAX}"))),
        }
    };
    let order = match slots {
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

impl Perform for ShardOrder {
    type Answer = ShardOrderAnswer;

    /// Performs the order on this node.
    ///
    /// # Errors
    /// If there can be no such shard; what the service says.
    async fn perform(self, service: &dyn Admin, deadline: Instant) -> Result<Self::Answer, Error> {
        let shard = shard_id(self.shard)?;
        if self.empty {
            let open = match self.generation {
                Some(filled) => Order::Recovery(shard, Generation(filled), RecoveryStep::End),
                None => Order::RestartShard(shard),
            };
            let table = service.order(open, deadline).await?;
            if table.awaits_recovery(shard) {
                return Err(invalid(
                    "generation",
                    format!("{shard} has restarted since, and stays closed"),
                ));
            }
            return Ok(ShardOrderAnswer::Restarted(ShardsPage::new(&table)));
        }
        if self.generation.is_some() {
            return Err(invalid("generation", "needs empty"));
        }
        let replica = self.replica.map(ReplicaId);
        let recover =
            RecoverShard { shard, replica, next: self.next, allow_eviction: self.allow_eviction };
        let recovered = service.recover_shard(recover, deadline).await?;
        Ok(ShardOrderAnswer::Recovered(recovered))
    }

    fn shortfall(answer: &Self::Answer) -> Option<(OrderOutcome, String)> {
        let ShardOrderAnswer::Recovered(ShardRecovery { refused, missing_slots, .. }) = answer
        else {
            return None;
        };
        if *missing_slots > 0 {
            return Some((
                OrderOutcome::Incomplete,
                format!("the replica lacks {missing_slots} slots"),
            ));
        }
        (*refused > 0)
            .then(|| (OrderOutcome::Incomplete, format!("{refused} of its keys did not fit")))
    }
}

impl Perform for RecoverOrder {
    type Answer = NodesPage;

    /// Performs the order on this node. Returns the nodes as the new controller knows them.
    ///
    /// # Errors
    /// If there can be no node of such an id; what the service says.
    async fn perform(self, service: &dyn Admin, deadline: Instant) -> Result<Self::Answer, Error> {
        let gone = self.gone.iter().map(|node| node_id("gone", *node)).collect::<Result<_, _>>()?;
        let table = service.recover(gone, self.accept_data_loss, deadline).await?;
        Ok(NodesPage::new(&table))
    }
}

/// The error of a dry run.
fn refused_plan(problem: &str) -> Error {
    refusal::error_of(problem, "node")
}

/// The moves that would follow from `order` alone, by this node's routing table.
///
/// # Errors
/// `InvalidArgument` if the order cannot be; `NotReady` before the cluster has formed.
fn planned_moves(service: &dyn Admin, order: Order) -> Result<MovesPage, Error> {
    let (table, status) = (service.table(), service.status());
    if table.cluster_id == 0 {
        return Err(Reason::NotReady.into());
    }
    let plan = plan(&table, Some(order)).map_err(|problem| refused_plan(&problem))?;
    let moves = plan.moves.iter().map(|next| {
        let here = status.replicas.iter().find(|replica| replica.group == next.group);
        let (shard, bytes) = (next.group.shard(), here.map(|replica| replica.bytes));
        MoveSummary { shard, from: next.from, to: next.to, bytes }
    });
    let moves: Vec<MoveSummary> = moves.collect();
    let known: Vec<u64> = moves.iter().filter_map(|next| next.bytes).collect();
    let average = known.iter().sum::<u64>().checked_div(known.len() as u64).unwrap_or(0);
    let bytes = average * moves.len() as u64;
    Ok(MovesPage {
        moves,
        bytes,
        seconds: bytes.div_ceil(status.snapshot_rate_max.max(1)),
        leaders: plan.leaders,
        emptied: plan.emptied.into_iter().collect(),
    })
}

impl Perform for EvictionOrder {
    type Answer = EvictionPage;

    async fn perform(self, service: &dyn Admin, deadline: Instant) -> Result<Self::Answer, Error> {
        let change = self.change(staying_shards(&service.table()))?;
        let changed = service.change_eviction(change, deadline).await?;
        Ok(EvictionPage { warning: changed.warning, ..EvictionPage::new(&changed.table) })
    }
}
