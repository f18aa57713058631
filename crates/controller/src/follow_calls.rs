//! An operator's orders to a follower cluster, and the credentials for its source, from any node.

use std::sync::Arc;

use bytes::Bytes;
use raftcache_base::runtime::clock::Instant;
use raftcache_base::transport::FrameKind;
use raftcache_core::cluster::follow_config::{FollowOrder, FollowPhase};
use raftcache_core::cluster::machine::{ClusterCommand, ClusterReply, FollowCommand};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::ids::names;
use raftcache_core::types::{Error, GroupId, NodeId, Reason, RoutingEpoch};
use tokio::time::timeout_at;

use crate::handle::Controller;
use crate::messages::encode;
use crate::propose::{epoch_of, not_leader};

impl Controller {
    /// Returns once every shard has logged the resulting role.
    ///
    /// # Errors
    /// Fails as `order` does. `Lost` names the shards that have yet to log the change; they still will.
    pub async fn change_follow(
        &self,
        order: FollowOrder,
        deadline: Instant,
    ) -> Result<Arc<RoutingTable>, Error> {
        let mut tables = self.table();
        if tables.borrow().shards.is_empty() {
            return Err(Reason::NotReady.into());
        }
        // The highest version epoch after a declined start. A promotion passes it.
        let mut declined_max = None;
        let wanted = match &order {
            FollowOrder::Start(start) | FollowOrder::StartWithRedis(start, _) => {
                // Before it is sent: an oversized order could not be decoded.
                if let Err(problem) = start.check() {
                    epoch_of(ClusterReply::Invalid { problem })?;
                }
                let own = tables.borrow().follow.role.version_epoch;
                declined_max = (!start.may_replace).then_some(own.max(start.version_epoch));
                FollowPhase::Following
            }
            FollowOrder::Stop => FollowPhase::Stopped,
            FollowOrder::Promote => FollowPhase::None,
        };
        let command_for = |table: &RoutingTable| {
            let after = table.follow.role.epoch;
            ClusterCommand::Follow(FollowCommand::Order { order: order.clone(), after })
        };
        let recorded = self.propose_from_table(&command_for, deadline).await?;
        self.wait_for_table(recorded, deadline).await?;
        let settled = tables.wait_for(|table| table.shards_before_role().next().is_none());
        let table = match timeout_at(deadline, settled).await {
            Ok(Ok(table)) => Arc::clone(&table),
            Ok(Err(_)) | Err(_) => Arc::clone(&self.inner.table.borrow()),
        };
        let behind = names(&table.shards_before_role().map(GroupId::of_shard).collect());
        let detail = match table.follow.phase {
            _ if !behind.is_empty() => format!("the order is recorded, and waits for {behind}"),
            phase if phase == wanted => return Ok(table),
            FollowPhase::None
                if declined_max.is_some_and(|max| table.follow.role.version_epoch <= max) =>
            {
                let problem =
                    "a client's write has cancelled the start; the cluster keeps its keys";
                return Err(
                    Reason::InvalidArgument { field: "from", problem: problem.into() }.into()
                );
            }
            phase => format!("another order has changed the state to {}", phase.name()),
        };
        Err(Reason::Lost { detail }.into())
    }

    /// The credentials that belong to the role of `epoch`; empty if the link needs none.
    ///
    /// # Errors
    /// `ReadFailed` if no replica of the controller has them by the deadline.
    pub async fn follow_secret(
        &self,
        epoch: RoutingEpoch,
        deadline: Instant,
    ) -> Result<Bytes, Error> {
        let table = Arc::clone(&self.inner.table.borrow());
        if table.follow.role.epoch == epoch && !table.follow.has_credentials {
            return Ok(Bytes::new());
        }
        let attempt = |node, until| self.read_secret_at(node, epoch, until);
        let detail = match self.call_leader(attempt, deadline).await {
            Ok(answered) if !answered.reply.is_empty() => return Ok(answered.reply),
            Ok(_) => "the recovered controller has no credentials for the source; run raftcache follow start again".to_owned(),
            Err(error) => format!("the controller did not send the credentials for the source: {error}"),
        };
        Err(Reason::ReadFailed { detail }.into())
    }

    async fn read_secret_at(
        &self,
        node: NodeId,
        epoch: RoutingEpoch,
        until: Instant,
    ) -> Result<Bytes, Error> {
        match self.read_secret_here(epoch) {
            Err(_) if node != self.node() => {
                self.forward(node, FrameKind::FollowSecret, encode(&epoch), until).await
            }
            here => here,
        }
    }

    /// Any replica with that very role answers. Credentials of another role could be meant for other addresses.
    pub(crate) fn read_secret_here(&self, epoch: RoutingEpoch) -> Result<Bytes, Error> {
        let secret = self.replica().and_then(|replica| {
            replica.with_machine(|machine| {
                (machine.table().follow.role.epoch == epoch).then(|| machine.follow_secret())
            })
        });
        secret.ok_or_else(|| not_leader(None))
    }
}
