//! What operators want of the cluster: alarms acknowledged, nodes drained, removed and replaced, leaders changed.

use std::sync::Arc;

use raftcache_core::cluster::machine::alarms::{AckAlarms, Alarm};
use raftcache_core::cluster::machine::{
    ChangeNode, ClusterCommand, ClusterReply, NodeChange, Order,
};
use raftcache_core::cluster::table::{NO_STORE, RoutingTable};
use raftcache_core::types::{Error, NodeId, Reason, RoutingEpoch};
use tokio::time::timeout_at;

use super::handle::{Controller, internal};
use super::membership::HELLO_TIMEOUT;
use super::messages::{Hello, decode, encode};
use crate::runtime::clock::{Instant, now};
use crate::transport::FrameKind;

/// Fields that the controller's machine finds fault with.
const FIELDS: [&str; 4] = ["ids", "node", "shard", "shards"];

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

    /// Whether the node answers, at the address that is known, and has this store.
    pub(super) async fn runs_on(&self, node: NodeId, store_id: u128) -> bool {
        if node == self.node() {
            return self.inner.settings.info.store_id == store_id;
        }
        let address = self.inner.table.borrow().nodes.get(&node).map(|info| info.peer_addr.clone());
        let Some(address) = address else { return false };
        let (hello, until) = (encode(&self.hello()), now() + HELLO_TIMEOUT);
        let answer = self.inner.transport.call_address(&address, FrameKind::Hello, hello, until);
        let hello = answer.await.ok().and_then(|bytes| decode::<Hello>(&bytes, "hello").ok());
        hello.is_some_and(|hello| hello.node == node && hello.info.store_id == store_id)
    }

    pub(super) fn store_known(&self, node: NodeId) -> u128 {
        let table = Arc::clone(&self.inner.table.borrow());
        if let Some(info) = table.nodes.get(&node) {
            return info.store_id;
        }
        let formation = self.inner.formation.lock();
        let founder = formation.settled().and_then(|founders| founders.get(node));
        founder.map_or(NO_STORE, |founder| founder.store_id)
    }

    pub(super) async fn shown(
        &self,
        command: ClusterCommand,
        deadline: Instant,
    ) -> Result<Arc<RoutingTable>, Error> {
        let epoch = self.changed(command, deadline).await?;
        self.table_from(epoch, deadline).await
    }

    /// Waits until this node has the table of `epoch`, or a later one.
    pub(super) async fn table_from(
        &self,
        epoch: RoutingEpoch,
        deadline: Instant,
    ) -> Result<Arc<RoutingTable>, Error> {
        self.saw_epoch(self.node(), epoch);
        let mut tables = self.table();
        let shown = timeout_at(deadline, tables.wait_for(|table| table.epoch >= epoch)).await;
        match shown {
            Ok(Ok(table)) => Ok(Arc::clone(&table)),
            // It was done, but how the cluster is now is not known here.
            Ok(Err(_)) | Err(_) => Err(Reason::DeadlineAfterPropose.into()),
        }
    }

    pub(super) async fn changed(
        &self,
        command: ClusterCommand,
        deadline: Instant,
    ) -> Result<RoutingEpoch, Error> {
        epoch_of(self.propose(&command, deadline).await?)
    }
}

/// The epoch that shows a command.
///
/// # Errors
/// If the controller refused the command.
pub(super) fn epoch_of(reply: ClusterReply) -> Result<RoutingEpoch, Error> {
    match reply {
        ClusterReply::Done { epoch } => Ok(epoch),
        ClusterReply::Invalid { problem } => {
            let named = problem.split_once(": ").and_then(|(field, problem)| {
                let field = FIELDS.into_iter().find(|known| *known == field)?;
                Some((field, problem.to_owned()))
            });
            let (field, problem) = named.unwrap_or(("command", problem));
            Err(Reason::InvalidArgument { field, problem }.into())
        }
        ClusterReply::NotFormed => Err(Reason::NotReady.into()),
        other => Err(internal(format!("the controller answered {other:?}"))),
    }
}
