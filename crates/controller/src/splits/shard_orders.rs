//! Orders that create shards take effect once each, also when several nodes give them at the same time.
//!
//! The log record names the number of shards in all, so a repeated record changes nothing. Two different orders that
//! counted the same shards would look like one order and its retry. So an order has two steps, a compare-and-set:
//!
//! 1. The node proposes `READ_SHARDS`. It gets the current table, and the leader records that table's shards.
//! 2. The node sends its record to the same leader. The leader logs it only if the shards are still the same.
//!    Otherwise it answers `Otherwise`, and the node starts again.
//!
//! A record without the first step is logged unchecked. The leader's half is in `leader`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::cluster::machine::preview::nodes_of_new_shards;
use raftcache_core::cluster::machine::{ClusterCommand, ClusterReply, Order};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::codec::cluster_record::encode_command;
use raftcache_core::types::{Error, NodeId, Outcome, Reason, ShardId};
use tokio::time::{sleep, timeout_at};

use crate::handle::Controller;
use crate::leader::READ_SHARDS;
use crate::propose::{decode_reply, epoch_of, rejected_read};
use crate::timing::{ATTEMPT_TIMEOUT, RETRY_PAUSE};

/// How long after the start of its read a node may still send its record.
const SEND_WITHIN: Duration = Duration::from_secs(10);

impl Controller {
    /// Creates the shards of `order`, counted from those that exist when it takes effect.
    ///
    /// # Errors
    /// Fails as `order` does, or with `Lost` if shards were created and it is not known by which order.
    pub(crate) async fn create_shards(
        &self,
        order: Order,
        deadline: Instant,
    ) -> Result<Arc<RoutingTable>, Error> {
        let in_progress = timeout_at(deadline, self.inner.shard_orders.in_progress.lock()).await;
        let _in_progress = in_progress.map_err(|_| Reason::DeadlineBeforePropose)?;
        // The newest shard when a record was sent whose outcome is unknown.
        let mut unknown: Option<Option<ShardId>> = None;
        let error = loop {
            let until = deadline.min(now() + SEND_WITHIN);
            let (leader, table) = match self.read_shards(until).await.map_err(rejected_read) {
                Ok(read) => read,
                Err(error) if error.reason == Reason::DeadlineBeforePropose && now() < deadline => {
                    continue;
                }
                Err(error) => break error,
            };
            let newest = table.shards.keys().next_back().copied();
            if unknown.is_some_and(|before| newest > before) {
                let detail = "shards were created, by this order or by another one".to_owned();
                return Err(Reason::Lost { detail }.into());
            }
            if let Err(error) = self.check_new_shards(order, &table).await {
                break error;
            }
            match self.send_to(leader, &order.command(&table), until).await {
                Ok(ClusterReply::AlreadyDecided { .. }) => {}
                Ok(reply) => match epoch_of(reply) {
                    Ok(epoch) => return self.wait_for_table(epoch, deadline).await,
                    Err(error) => break error,
                },
                Err(error) if error.outcome() == Outcome::Unknown => unknown = Some(newest),
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        };
        match unknown {
            Some(_) => Err(Reason::Lost { detail: error.to_string() }.into()),
            None => Err(error),
        }
    }

    /// The first step. Returns the controller's leader, and a table at least as new as the one that it recorded.
    async fn read_shards(&self, until: Instant) -> Result<(NodeId, Arc<RoutingTable>), Error> {
        let proposed = self.propose_to_leader(&READ_SHARDS, until).await?;
        let table = self.wait_for_table(epoch_of(proposed.reply)?, until).await?;
        Ok((proposed.leader, table))
    }

    /// The second step. Only this leader has the read, so a retry goes to no other node.
    async fn send_to(
        &self,
        leader: NodeId,
        command: &ClusterCommand,
        until: Instant,
    ) -> Result<ClusterReply, Error> {
        let mut failed = Error::from(Reason::DeadlineBeforePropose);
        while now() < until {
            let attempt = until.min(now() + ATTEMPT_TIMEOUT);
            match self.propose_at(leader, encode_command(command), attempt).await {
                Ok(reply) => return decode_reply(reply),
                Err(error) if error.outcome() == Outcome::Unknown => failed = error,
                Err(_) if failed.outcome() == Outcome::Unknown => break,
                Err(error) => return Err(error),
            }
            if !self.is_connected(leader) {
                break;
            }
            sleep(RETRY_PAUSE).await;
        }
        Err(failed)
    }

    /// Refuses a split that would move nothing, and a shard that could not elect a leader.
    async fn check_new_shards(&self, order: Order, table: &RoutingTable) -> Result<(), Error> {
        let refused = |field, problem| Err(Reason::InvalidArgument { field, problem }.into());
        let count = match order {
            Order::AddShards(count) => count,
            // The order spreads the slots first.
            Order::SplitShard(_) if table.layout.home.is_some() => 1,
            Order::SplitShard(shard) if table.shards.contains_key(&shard) => {
                match table.planned_slots().get(&shard) {
                    None => return refused("shard", format!("{} is being removed", shard.0)),
                    Some(slots @ 0..2) => {
                        let problem = format!("{} has {slots} slots, a split needs 2", shard.0);
                        return refused("shard", problem);
                    }
                    Some(_) => 1,
                }
            }
            _ => 0,
        };
        let placed = nodes_of_new_shards(table, count);
        let nodes: BTreeSet<NodeId> = placed.iter().flatten().copied().collect();
        let probes = nodes.into_iter().map(async |node| {
            let is_up =
                self.is_connected(node) || self.runs_on(node, self.known_store_id(node)).await;
            (!is_up).then_some(node)
        });
        let down: BTreeSet<NodeId> = join_all(probes).await.into_iter().flatten().collect();
        for nodes in placed {
            let missing = nodes.iter().filter(|node| down.contains(node));
            let missing: BTreeSet<u64> = missing.map(|node| node.0).collect();
            if !missing.is_empty() && nodes.len() - missing.len() <= nodes.len() / 2 {
                let missing = Vec::from_iter(missing.iter().map(u64::to_string)).join(", ");
                let problem = format!(
                    "a new one would have no quorum, because nodes {missing} do not answer; start them, or \
                     take them out with raftcache node drain"
                );
                return refused("shards", problem);
            }
        }
        Ok(())
    }
}
