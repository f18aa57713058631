//! Frames that reach a follower in an order that openraft got wrong before 0.10.2. The test plays the leaders.

use std::time::Duration;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use raftcache_base::transport::{FrameKind, PeerRefusal};
use raftcache_core::shard::machine::Machine;
use raftcache_core::testing::mutant::{Safeguard, disable};
use raftcache_core::types::{NodeId, ReplicaId};
use tokio::time::timeout;

use crate::formats::frame_codec::{AppendExtras, addressed, encode_append};
use crate::replica::Replica;
use crate::safeguards::RaftSafeguards as _;
use crate::snapshot::meta::encode_meta;
use crate::snapshot::send::{SnapshotFrame, encode_frame};
use crate::testing::kit::{Cluster, Options};
use crate::types::{Entry, LogId, SnapshotMeta, Vote, log_id};

const FLUSH: Duration = Duration::from_millis(100);
const NODE: NodeId = NodeId(4);
const REPLICA: ReplicaId = ReplicaId(4);

/// A replica that is no member, so no real leader talks to it. All its entries are of term 1.
struct LoneFollower {
    cluster: Cluster,
    chunks: Vec<Bytes>,
}

impl LoneFollower {
    /// Holds the entries up to index 9, none of them committed.
    async fn start() -> Self {
        let options = Options { wal: true, flush_delay: FLUSH, ..Options::default() };
        let mut cluster = Cluster::with(options).await;
        cluster.join(NODE).await;
        let mut chunks = Vec::new();
        cluster.groups[&NODE].replica().tamper(|machine| {
            machine.snapshot_begin();
            chunks.extend(std::iter::from_fn(|| machine.snapshot_chunk(1 << 20)));
            machine.snapshot_end();
        });
        let follower = LoneFollower { cluster, chunks };
        follower.append(1, (0, 10), None).await.unwrap();
        follower
    }

    fn replica(&self) -> &Replica<Machine> {
        self.cluster.groups[&NODE].replica()
    }

    fn applied(&self) -> u64 {
        self.replica().with_applied(|_, _, index| index)
    }

    async fn append(
        &self,
        term: u64,
        (first, count): (u64, u64),
        leader_commit: Option<LogId>,
    ) -> Result<Bytes, PeerRefusal> {
        let blank = |index| Entry { log_id: log_id(1, index), payload: EntryPayload::Blank };
        let request = AppendEntriesRequest {
            vote: Vote::new_committed(term, ReplicaId(term)),
            prev_log_id: first.checked_sub(1).map(|index| log_id(1, index)),
            entries: (first..first + count).map(blank).collect(),
            leader_commit,
        };
        let frame = encode_append(REPLICA, &request, AppendExtras::default()).joined();
        self.replica().handle(NodeId(term), FrameKind::Append, frame).await
    }

    async fn snapshot(&self, term: u64, index: u64) -> Result<(), PeerRefusal> {
        let meta = SnapshotMeta { last_log_id: Some(log_id(1, index)), ..SnapshotMeta::default() };
        let vote = Vote::new_committed(term, ReplicaId(term));
        let mut frames = vec![SnapshotFrame::Begin { vote, meta: encode_meta(&meta) }];
        frames.extend(self.chunks.iter().cloned().map(SnapshotFrame::Chunk));
        frames.push(SnapshotFrame::End);
        for (sequence, frame) in (0..).zip(&frames) {
            let frame = addressed(REPLICA, &encode_frame(index, sequence, frame));
            Box::pin(self.replica().handle(NodeId(term), FrameKind::Snapshot, frame)).await?;
        }
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn an_old_vote_with_a_later_commit_is_refused() {
    let follower = LoneFollower::start().await;
    let refusal = follower.append(1, (10, 0), Some(log_id(2, 3))).await.unwrap_err();
    assert!(refusal.0.contains("beyond its leader's term 1"), "{refusal:?}");
    follower.append(1, (10, 0), Some(log_id(1, 2))).await.unwrap();
    follower.cluster.until("it applies", |_| follower.applied() > 0).await;
    assert_eq!(follower.applied(), 2);
}

#[tokio::test(start_paused = true)]
async fn openraft_applies_nothing_for_a_commit_of_a_later_term() {
    let _out = disable(Safeguard::CommitTerm);
    let follower = LoneFollower::start().await;
    follower.append(1, (10, 0), Some(log_id(2, 3))).await.unwrap();
    // Virtual time passes only when no task can run.
    follower.append(1, (10, 1), None).await.unwrap();
    assert_eq!(follower.applied(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_heartbeat_waits_for_the_flush_of_earlier_entries() {
    let follower = LoneFollower::start().await;
    timeout(FLUSH / 10, follower.append(1, (10, 1), None))
        .await
        .expect_err("the flush is not done");
    timeout(FLUSH / 10, follower.append(1, (10, 0), None)).await.expect_err("the disk may hang");
    timeout(FLUSH, follower.append(1, (10, 0), None)).await.unwrap().unwrap();
}

/// Power is lost right after the reply to a snapshot of index 19, which unflushed entries cover.
async fn last_index_after_a_covered_snapshot() -> u64 {
    let mut follower = LoneFollower::start().await;
    let append = follower.append(1, (10, 10), Some(log_id(1, 19)));
    timeout(FLUSH / 10, append).await.expect_err("the flush is not done");
    follower.snapshot(1, 19).await.unwrap();
    follower.cluster.nodes[&NODE].disk.set_keep_unflushed(false);
    follower.cluster.crash(NODE).await;
    follower.cluster.start_node(NODE, true).await.unwrap();
    follower.replica().progress().last_index
}

#[tokio::test(start_paused = true)]
async fn an_acknowledged_snapshot_survives_a_loss_of_power() {
    assert_eq!(last_index_after_a_covered_snapshot().await, 19);
}

/// A new leader gives up on its snapshot, probes the log, and sends another while the disk is still busy.
async fn overlap_two_snapshots(follower: &LoneFollower) -> Result<(), PeerRefusal> {
    timeout(FLUSH / 10, follower.snapshot(2, 3)).await.expect_err("the vote is not flushed");
    for first in [6, 8] {
        let probe = follower.append(2, (first, 0), None);
        timeout(FLUSH / 10, probe).await.expect_err("the vote is not flushed");
    }
    follower.snapshot(2, 20).await
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_behind_an_unfinished_one_is_installed() {
    let follower = LoneFollower::start().await;
    overlap_two_snapshots(&follower).await.unwrap();
    assert_eq!(follower.applied(), 20);
}

/// A lost connection drops the calls that it carried.
#[tokio::test(start_paused = true)]
async fn the_end_of_a_snapshot_is_answered_again_after_its_call_was_dropped() {
    let follower = LoneFollower::start().await;
    timeout(FLUSH / 10, follower.snapshot(2, 20)).await.expect_err("the vote is not flushed");
    let end = encode_frame(20, follower.chunks.len() as u64 + 1, &SnapshotFrame::End);
    let end = addressed(REPLICA, &end);
    Box::pin(follower.replica().handle(NodeId(2), FrameKind::Snapshot, end)).await.unwrap();
    assert_eq!(follower.applied(), 20);
}
