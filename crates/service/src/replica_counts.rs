//! Counts the replicas that hold a client's writes, for `WAIT` and `WAITAOF` (docs/adr/0022-clients-wait.md).
//!
//! A [`ReplicaWait`] asks the leaders of its shards in short rounds. The first answer of a shard fixes a log index. Later
//! rounds ask for that index, also at a new leader, so the writes of other clients do not prolong the wait.
//!
//! All counts include the leader, unless they are named followers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::transport::{FrameKind, SharedTransport};
use raftcache_core::cluster::table::{RoutingTable, ShardPlacement};
use raftcache_core::types::{Error, Generation, GroupId, NodeId, Reason, ShardId, Slot};
use raftcache_raft::replica::holders::{
    HOLDERS_TIMEOUT, HOLDERS_WAIT_MAX, HolderCount, HoldersCall, HoldersQuery,
};
use tokio::sync::Semaphore;
use tokio::time::{sleep_until, timeout_at};

use crate::routing::shard_access::ShardAccess;

/// Calls in flight from this node. They share the peer connections with Raft (INV-8).
const CALLS_MAX: usize = 256;
/// The shortest time between the starts of two rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(50);
/// The time after a wait's end in which the leaders' last counts may arrive.
const ANSWER_GRACE: Duration = Duration::from_millis(100);

fn connected(placement: &ShardPlacement, is_connected: impl Fn(NodeId) -> bool) -> usize {
    placement.replicas.iter().filter(|placed| is_connected(placed.node)).count()
}

/// `connected_slaves`: the followers that `WAIT` can count now, whichever shards were written.
pub fn connected_followers(table: &RoutingTable, is_connected: impl Fn(NodeId) -> bool) -> usize {
    let counts = table.active_shards().map(|shard| connected(&table.shards[&shard], &is_connected));
    counts.min().unwrap_or(0).saturating_sub(1)
}

/// Asks the leaders for all waits of a node.
pub struct ReplicaCounter {
    node: NodeId,
    shards: Arc<dyn ShardAccess>,
    transport: SharedTransport,
    calls: Semaphore,
}

impl ReplicaCounter {
    pub(crate) fn new(
        node: NodeId,
        shards: Arc<dyn ShardAccess>,
        transport: &SharedTransport,
    ) -> Self {
        ReplicaCounter {
            node,
            shards,
            transport: Arc::clone(transport),
            calls: Semaphore::new(CALLS_MAX),
        }
    }

    /// Begins a wait for the acknowledged writes of `slots`, or of all slots. With `flushes`, a replica counts only after
    /// it has flushed its log.
    pub fn begin(&self, slots: Option<Vec<Slot>>, flushes: bool) -> ReplicaWait<'_> {
        ReplicaWait { counter: self, slots, flushes, shards: BTreeMap::new(), next_round: now() }
    }

    fn is_connected(&self, node: NodeId) -> bool {
        node == self.node || self.transport.is_connected(node)
    }

    /// Asks one node that may lead the shard, and records its answer.
    async fn update(&self, shard: ShardId, state: &mut ShardHolders, query: HoldersQuery) {
        let _permit = self.calls.acquire().await.expect("the semaphore is never closed");
        let target = self.shards.seek_leader(shard, state.failures);
        state.failures = state.failures.wrapping_add(1);
        let Some(node) = target else { return };
        let group = GroupId::of_shard(shard);
        let answer = self.call(node, group, query).await;
        let answer = answer.map_err(|detail| Error::from(Reason::ReadFailed { detail }));
        self.shards.learn(group, node, answer.as_ref().err());
        match answer {
            Ok(HolderCount { index, holders }) => {
                *state = ShardHolders {
                    index: Some(index),
                    holders: holders.max(state.holders),
                    failures: 0,
                };
            }
            Err(error) => tracing::debug!(shard = shard.0, %error, "replicas not counted"),
        }
    }

    async fn call(
        &self,
        node: NodeId,
        group: GroupId,
        query: HoldersQuery,
    ) -> Result<HolderCount, String> {
        let frame = HoldersCall::Count(query).encode();
        let answer = if node == self.node {
            let local = self.shards.shard_group(group).ok_or("the replica has stopped")?;
            local.serve_holders(frame).await.map_err(|refusal| refusal.0)?
        } else {
            let deadline = now() + HOLDERS_TIMEOUT + ANSWER_GRACE;
            let call = self.transport.call(node, group, FrameKind::Holders, frame, deadline);
            call.await.map_err(|error| error.to_string())?
        };
        postcard::from_bytes(&answer).map_err(|error| error.to_string())
    }
}

#[derive(Default)]
struct ShardHolders {
    /// Covers the client's writes; `None` until a leader has answered.
    index: Option<u64>,
    /// Invariant: only grows.
    holders: usize,
    /// Calls in a row without an answer.
    failures: u32,
}

/// The state of one `WAIT`.
pub struct ReplicaWait<'a> {
    counter: &'a ReplicaCounter,
    slots: Option<Vec<Slot>>,
    flushes: bool,
    shards: BTreeMap<(ShardId, Generation), ShardHolders>,
    next_round: Instant,
}

impl ReplicaWait<'_> {
    /// Waits briefly until each shard has `wanted` holders, and returns the lowest count. It ends soon after `until`.
    pub fn round(&mut self, wanted: usize, until: Option<Instant>) -> BoxFuture<'_, usize> {
        Box::pin(async move {
            if self.next_round > now() {
                sleep_until(until.map_or(self.next_round, |until| until.min(self.next_round)))
                    .await;
            }
            self.next_round = now() + ROUND_INTERVAL;
            let (counter, flushes) = (self.counter, self.flushes);
            let table = counter.shards.routing_table();
            self.follow(&table);
            let until = until.unwrap_or_else(|| now() + 2 * HOLDERS_TIMEOUT);
            let wait = until.saturating_duration_since(now()).min(HOLDERS_WAIT_MAX);
            let mut calls = Vec::new();
            for (&(shard, generation), state) in &mut self.shards {
                // So a wait for a dead node costs no calls.
                let wanted =
                    wanted.min(connected(&table.shards[&shard], |node| counter.is_connected(node)));
                if state.holders < wanted {
                    let query =
                        HoldersQuery { generation, index: state.index, wanted, wait, flushes };
                    calls.push(counter.update(shard, state, query));
                }
            }
            // A shard that answers too late keeps its last count.
            drop(timeout_at(until + ANSWER_GRACE, join_all(calls)).await);
            let lowest = self.shards.values().map(|state| state.holders).min();
            // Without writes, every connected replica has them all.
            lowest.unwrap_or_else(|| {
                1 + connected_followers(&table, |node| counter.is_connected(node))
            })
        })
    }

    /// Waits for the shards that own the slots now. A slot's new owner has logged its keys.
    fn follow(&mut self, table: &RoutingTable) {
        let owners: BTreeSet<ShardId> = match &self.slots {
            Some(slots) => slots.iter().filter_map(|slot| table.owner(*slot)).collect(),
            None => table.active_shards().collect(),
        };
        let mut known = std::mem::take(&mut self.shards);
        for shard in owners {
            let log = (shard, table.shards[&shard].generation);
            self.shards.insert(log, known.remove(&log).unwrap_or_default());
        }
    }
}
