//! Gathers the usage of shards, and checks the capacity before an operator's command.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use raftcache_admin_model::{ImportCheck, ShardUsage, capacity_error};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::cluster::capacity::tier_shortage;
use raftcache_core::cluster::eviction_config::EvictionChange;
use raftcache_core::cluster::machine::{ChangeShards, Order};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{
    Answer, Error, Inspect, Query, Reason, ShardAnswer, ShardId, TransactionStep,
};

use crate::execute::Inner;
use crate::request::{Multi, Operation, Response};
use crate::routing::local_group::LocalGroup;

/// Longest wait for the status of another node.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

impl<G: LocalGroup> Inner<G> {
    /// See `Admin::usage`.
    pub(crate) async fn usage(&self) -> ShardUsage {
        let (router, until) = (&self.dispatcher.router, now() + STATUS_TIMEOUT);
        let table = router.table();
        let others = table
            .nodes
            .keys()
            .filter(|node| **node != self.dispatcher.node && router.is_connected(**node));
        // A node that is down says nothing; the other replicas of its shards do.
        let others = join_all(others.map(|node| router.peer_status(*node, until))).await;
        let tiers = others.iter().flatten().map(|of| (of.node, of.tier_bytes_max));
        let tiers = tiers
            .chain([(self.dispatcher.node, self.dispatcher.status.tier_bytes_max())])
            .collect();
        let replicas = others.into_iter().flatten().flat_map(|node| node.replicas);
        let placed = replicas.chain(self.dispatcher.status.replicas()).filter(|of| {
            table.group(of.group).is_some_and(|group| group.find(of.replica).is_some())
        });
        ShardUsage::new(placed.collect()).with_tiers(tiers)
    }

    /// See `Admin::check_import`.
    pub(crate) async fn check_import(&self, slot_bytes: &[u64], slot_keys: &[u64]) -> ImportCheck {
        let usage = self.usage().await;
        let table = self.dispatcher.router.table();
        ImportCheck::new(&table, usage, slot_bytes, slot_keys)
    }

    /// Refuses a larger size that a node's disk tier cannot hold. The controller knows only the nodes' memory.
    pub(crate) async fn check_tiers(
        &self,
        change: EvictionChange,
        deadline: Instant,
    ) -> Result<(), Error> {
        let (router, until) = (&self.dispatcher.router, deadline.min(now() + STATUS_TIMEOUT));
        let table = router.table();
        let bytes = change.shard_bytes.unwrap_or(0);
        if bytes <= table.formed.bytes_max
            || change.shard_memory.unwrap_or(table.eviction.shard_memory) == 0
        {
            return Ok(());
        }
        let nodes = Vec::from_iter(
            table.nodes.keys().copied().filter(|node| *node != self.dispatcher.node),
        );
        let answers = join_all(nodes.iter().map(|node| router.peer_status(*node, until))).await;
        let shortage = |node, tier_bytes| tier_shortage(&table, node, bytes, tier_bytes);
        let of_peers = nodes.into_iter().zip(answers).find_map(|(node, answer)| match answer {
            Ok(status) => shortage(node, status.tier_bytes_max),
            Err(why) => {
                shortage(node, None).map(|_| format!("cannot check the disk tier of {node}: {why}"))
            }
        });
        let problem =
            shortage(self.dispatcher.node, self.dispatcher.status.tier_bytes_max()).or(of_peers);
        problem.map_or(Ok(()), |problem| {
            Err(Reason::InvalidArgument { field: "size", problem }.into())
        })
    }

    /// See `Admin::remove_shard`.
    pub(crate) async fn remove_shard(
        &self,
        shard: ShardId,
        deadline: Instant,
    ) -> Result<Arc<RoutingTable>, Error> {
        let order = |change| self.control.order(Order::ChangeShards(change), deadline);
        let usage = self.usage().await;
        let table = self.dispatcher.router.table();
        if table.shards.get(&shard).is_none_or(|placement| placement.leaves) {
            // Ordered before: a refusal would say that nothing happens.
            return order(ChangeShards::Remove(shard)).await;
        }
        if let Some(shortage) = usage.removal_shortage(&table, shard) {
            return Err(capacity_error(&shortage));
        }
        let table = order(ChangeShards::Remove(shard)).await?;
        // Another removal may have been ordered since the check.
        let Some(shortage) = usage.removal_shortage(&table, shard) else { return Ok(table) };
        Err(match order(ChangeShards::Stop).await {
            Ok(_) => capacity_error(&format!(
                "{shortage}; another shard was being removed too, and all moves are cancelled"
            )),
            Err(error) => Reason::Lost {
                detail: format!("{shortage}; run raftcache migrations --cancel: {error}"),
            }
            .into(),
        })
    }

    /// See `Admin::exist`.
    pub(crate) async fn exist(
        &self,
        keys: &[Bytes],
        deadline: Instant,
    ) -> Result<Vec<bool>, Error> {
        let mut exist = Vec::with_capacity(keys.len());
        for keys in keys.chunks(self.batch_steps_max()) {
            let inspect =
                |key: &Bytes| TransactionStep::Read(Query::Inspect(Inspect { key: key.clone() }));
            let multi = Multi { steps: keys.iter().map(inspect).collect(), ..Multi::default() };
            let Response::Multi(answers) =
                self.execute_unchanged(Operation::Multi(multi), true, deadline).await?
            else {
                return Err(ShardAnswer::mismatch());
            };
            for answer in answers {
                exist.push(matches!(
                    answer?,
                    ShardAnswer::Read { answer: Answer::Meta(Some(_)), .. }
                ));
            }
        }
        Ok(exist)
    }
}
