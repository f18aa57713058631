//! Counts the voters that hold a committed entry, for `WAIT` and `WAITAOF` (docs/adr/0022-clients-wait.md).

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use openraft::async_runtime::WatchReceiver as _;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::transport::{FrameKind, PeerRefusal};
use raftcache_core::types::{Generation, NodeId, ReplicaId};
use serde::{Deserialize, Serialize};
use tokio::time::timeout_at;

use super::peer_frames::refuse;
use super::{Replica, StateMachine};

/// The longest time that a count waits for followers. Callers repeat it, so a leader keeps nothing for those that left.
pub const HOLDERS_WAIT_MAX: Duration = Duration::from_millis(100);
/// The deadline of a whole count, with its barrier and its flushes.
pub const HOLDERS_TIMEOUT: Duration = Duration::from_secs(2);

/// A frame of the kind `Holders`, encoded by postcard: append only.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum HoldersCall {
    /// To the leader, which answers with `HolderCount`.
    Count(HoldersQuery),
    /// To this replica, which answers once the entries that it has acknowledged are on its disk.
    Flush(ReplicaId),
}

impl HoldersCall {
    pub fn encode(&self) -> Bytes {
        postcard::to_vec(self).expect("numbers always encode").into()
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct HoldersQuery {
    pub generation: Generation,
    /// The index of an earlier answer. `None` asks for one that covers every acknowledged write.
    pub index: Option<u64>,
    /// So many voters end the wait, the leader included.
    pub wanted: usize,
    pub wait: Duration,
    /// A voter counts only after it has flushed its log.
    pub flushes: bool,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct HolderCount {
    pub index: u64,
    /// The voters that hold the entry, the leader included.
    pub holders: usize,
}

impl<M: StateMachine> Replica<M> {
    /// Sends the spare followers their entries up to `index` without the usual delay.
    pub(crate) fn hurry_all(&self, index: u64) {
        self.inner.context.pacing.hurry_all(index);
    }

    /// Counts the holders of the committed `index`. Only the leader knows any.
    pub(crate) async fn count_holders(
        &self,
        index: u64,
        query: HoldersQuery,
        deadline: Instant,
    ) -> usize {
        self.hurry_all(index);
        let until = now() + query.wait.min(HOLDERS_WAIT_MAX);
        let mut metrics = self.inner.raft.metrics();
        loop {
            let holders = self.holders_of(index);
            let count = self.count_voters(|id| holders.iter().any(|(holder, _)| holder == id));
            if count < query.wanted
                && now() < until
                && matches!(timeout_at(until, metrics.changed()).await, Ok(Ok(())))
            {
                continue;
            }
            return match query.flushes {
                true => self.flush_holders(holders, query.wanted, deadline).await,
                false => count,
            };
        }
    }

    fn holders_of(&self, index: u64) -> Vec<(ReplicaId, NodeId)> {
        let term = self.applied_term();
        let metrics = self.inner.raft.metrics();
        let seen = metrics.borrow_watched();
        // These metrics can lag. An earlier leadership may have had another entry at the index.
        let matched = seen.replication.as_ref().filter(|_| seen.current_term == term);
        let holds = |id: &ReplicaId| {
            matched.and_then(|all| *all.get(id)?).is_some_and(|last| last.index >= index)
        };
        let members = seen.membership_config.membership().nodes();
        members.filter(|(id, _)| holds(id)).map(|(id, member)| (*id, member.node)).collect()
    }

    /// While the voters change, the set with the lower count decides.
    fn count_voters(&self, counts: impl Fn(&ReplicaId) -> bool) -> usize {
        self.voters()
            .iter()
            .map(|half| half.iter().filter(|id| counts(id)).count())
            .min()
            .unwrap_or(0)
    }

    /// Returns how many of the holders have flushed, once they are `wanted` or all have answered.
    async fn flush_holders(
        &self,
        holders: Vec<(ReplicaId, NodeId)>,
        wanted: usize,
        deadline: Instant,
    ) -> usize {
        let mut flushes = FuturesUnordered::new();
        for (replica, node) in holders {
            flushes.push(self.flush_holder(replica, node, deadline));
        }
        let mut flushed = Vec::<ReplicaId>::new();
        let mut count = 0;
        while count < wanted
            && let Ok(Some(replica)) = timeout_at(deadline, flushes.next()).await
        {
            flushed.extend(replica);
            count = self.count_voters(|id| flushed.contains(id));
        }
        count
    }

    async fn flush_holder(
        &self,
        replica: ReplicaId,
        node: NodeId,
        deadline: Instant,
    ) -> Option<ReplicaId> {
        let flushed = if node == self.inner.node {
            self.flush_log(replica).await
        } else {
            let (context, frame) = (&self.inner.context, HoldersCall::Flush(replica).encode());
            let call =
                context.transport.call(node, context.group, FrameKind::Holders, frame, deadline);
            call.await.map(drop).map_err(refuse)
        };
        flushed.inspect_err(|error| tracing::debug!(%replica, ?error, "log not flushed")).ok()?;
        Some(replica)
    }

    /// Serves `HoldersCall::Flush`.
    pub(crate) async fn flush_log(&self, replica: ReplicaId) -> Result<(), PeerRefusal> {
        if replica != self.inner.key.replica {
            return Err(PeerRefusal(format!("{replica} does not run here")));
        }
        self.check_running().map_err(refuse)?;
        let arrived = now();
        let mut flushed_at = self.inner.context.flushed_at.lock().await;
        if *flushed_at <= Some(arrived) {
            let began = now();
            self.inner.log.flush().await.map_err(refuse)?;
            *flushed_at = Some(began);
        }
        Ok(())
    }
}
