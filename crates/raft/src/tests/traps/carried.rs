//! Reads that carry their confirmation, or need none. Each scenario writes "new" over "old", and returns whether a later
//! read shows "old".
//!
//! `CarriedOwnTerm` also disables the same check of log time, which alone would prevent the stale read. Its test and
//! that of `CarriedOwnVote` remove the commit index from appends.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest};
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::sim_process::SimProcess;
use raftcache_base::transport::FrameKind;
use raftcache_core::codec::forward::Confirmation;
use raftcache_core::codec::part_record::ShardEntry;
use raftcache_core::testing::mutant::{Safeguard, disable};
use raftcache_core::types::{Batch, Consistency, Expiry, FeedMode, Get, NodeId, Query, ReplicaId};

use crate::formats::frame_codec::{
    AnswerExtras, AppendExtras, addressed, decode_append, encode, encode_append,
};
use crate::reads::late_answers::LateAnswers;
use crate::replica::Replica;
use crate::safeguards::RaftSafeguards as _;
use crate::testing::kit::{Cluster, Options, Tapped, get, put, set, soon};
use crate::types::{TypeConfig, Vote};

const LEARNER: NodeId = NodeId(4);

/// A group in which "old" is applied everywhere.
struct Scene {
    cluster: Cluster,
    old: NodeId,
    old_vote: Vote,
    /// The tasks of `old`.
    process: SimProcess,
    next: NodeId,
    third: NodeId,
}

impl Scene {
    async fn new(seed: u64) -> Self {
        let mut cluster = Cluster::with(Options { seed, wal: true, ..Options::default() }).await;
        let (next, first) = cluster.leader(&[]).await;
        let [old, third] = cluster.others(next)[..] else { panic!("three nodes") };
        let (process, id) = (SimProcess::default(), ReplicaId(old.0));
        cluster.wait_equal().await;
        cluster.crash(old).await;
        process.task("start", cluster.start_node(old, true)).await.unwrap();
        cluster.until("its guard ends", |all| !all.groups[&old].replica().in_restart_guard()).await;
        cluster.until("it may lead", |_| first.replica().voters_behind().contains(&(id, 0))).await;
        first.replica().hand_over_to(Some(id), soon()).await.unwrap();
        let (_, group) = cluster.leader(&[next, third]).await;
        put(&group, "k", "old").await.unwrap();
        cluster.wait_equal().await;
        let old_vote = Vote::new_committed(group.replica().leader_term().unwrap(), id);
        Scene { cluster, old, old_vote, process, next, third }
    }

    fn replica(&self, node: NodeId) -> &Replica<raftcache_core::shard::machine::Machine> {
        self.cluster.groups[&node].replica()
    }

    /// `voter` elects `next` before any timer of `old` ends, as if its machine had been paused with its clocks.
    async fn elect(&self, voter: NodeId) {
        let request =
            TransferLeaderRequest::<TypeConfig>::new(self.old_vote, ReplicaId(self.next.0), None);
        for node in [voter, self.next] {
            let frame = addressed(ReplicaId(node.0), &encode(&request));
            self.replica(node).handle(self.old, FrameKind::TransferLeader, frame).await.unwrap();
        }
        self.cluster.until("it is elected", |_| self.replica(self.next).is_leader()).await;
    }

    /// `next` and `voter` are cut off from the others, and write "new".
    async fn write_with(&self, voter: NodeId) {
        let mut others = self.cluster.others(self.next);
        others.retain(|node| *node != voter);
        self.cluster.network.partition(&[&[self.next, voter], &others]);
        self.elect(voter).await;
        self.cluster
            .until("it commits", |_| {
                self.replica(self.next).applied_term() > self.old_vote.leader_id.term
            })
            .await;
        put(&self.cluster.groups[&self.next], "k", "new").await.unwrap();
    }

    /// Changes the appends that `node` sends, and loses those for which `change` returns false.
    fn tap_appends(
        &self,
        node: NodeId,
        change: fn(&mut AppendEntriesRequest<TypeConfig>, &mut AppendExtras) -> bool,
    ) {
        self.cluster.wires[&node].tap(move |to, kind, payload| {
            if kind != FrameKind::Append {
                return Tapped::Pass;
            }
            let (mut request, mut extras) = decode_append(payload.slice(8..)).unwrap();
            match change(&mut request, &mut extras) {
                true => Tapped::Replace(encode_append(ReplicaId(to.0), &request, extras).joined()),
                false => Tapped::Lose,
            }
        });
    }

    async fn join_as_learner(&mut self) {
        self.cluster.join(LEARNER).await;
        let seen = self.replica(self.old).configuration().unwrap();
        let mut members = seen.members.clone();
        members.nodes.insert(ReplicaId(LEARNER.0), LEARNER);
        self.replica(self.old).change_members(&seen, &members, soon()).await.unwrap();
        self.cluster.wait_equal().await;
    }

    async fn shows_old(&self, at: NodeId, carried: Option<Confirmation>) -> bool {
        let (queries, mut late) = ([Query::Get(Get { key: "k".into() })], LateAnswers::default());
        let group = &self.cluster.groups[&at];
        let read = group
            .read_carrying(&queries, Consistency::Quorum, carried.as_ref(), soon(), &mut late)
            .await;
        read.is_ok_and(|(mut answers, _)| {
            answers.remove(0).into_found().unwrap().value.data == "old"
        })
    }

    async fn watches_old(&self, at: NodeId) -> bool {
        let read = get(&self.cluster.groups[&at], "k", Consistency::Unconfirmed).await;
        read.is_ok_and(|value| value.unwrap() == "old")
    }

    /// `old` acknowledges "new". All logs have it, but no follower learns of its commit.
    async fn write_unannounced(&self) {
        self.tap_appends(self.old, |request, _| {
            request.leader_commit = None;
            true
        });
        put(&self.cluster.groups[&self.old], "k", "new").await.unwrap();
        let last = |node| self.replica(node).progress().last_index;
        self.cluster
            .until("all logs have it", |_| last(self.next).min(last(self.third)) == last(self.old))
            .await;
    }

    async fn forward(&self, from: NodeId, to: NodeId) -> bool {
        self.shows_old(to, self.replica(from).confirmation()).await
    }
}

async fn is_stale_only_without(safeguard: Safeguard, scenario: impl AsyncFn(Scene) -> bool) {
    for seed in 1..4 {
        assert!(!Box::pin(scenario(Box::pin(Scene::new(seed)).await)).await, "INV-1 (seed {seed})");
        let _out = disable(safeguard);
        assert!(
            Box::pin(scenario(Box::pin(Scene::new(seed)).await)).await,
            "{safeguard:?} is not needed (seed {seed})"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_vote_from_after_the_read_began_it_is_stale() {
    let scene = Box::pin(Scene::new(1)).await;
    let early = scene.replica(scene.third).confirmation();
    scene.write_with(scene.third).await;
    assert!(scene.shows_old(scene.old, early).await);
}

#[tokio::test(start_paused = true)]
async fn without_the_same_vote_a_successors_follower_confirms() {
    is_stale_only_without(Safeguard::CarriedSameVote, async |scene| {
        scene.write_with(scene.third).await;
        scene.forward(scene.third, scene.old).await
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn without_a_majority_a_learner_confirms() {
    is_stale_only_without(Safeguard::CarriedMajority, async |mut scene| {
        scene.join_as_learner().await;
        scene.write_with(scene.third).await;
        scene.forward(LEARNER, scene.old).await
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn without_both_voter_sets_a_joining_voter_confirms() {
    is_stale_only_without(Safeguard::CarriedBothSets, async |mut scene| {
        scene.join_as_learner().await;
        scene.write_with(scene.third).await;
        let seen = scene.replica(scene.old).configuration().unwrap();
        let mut joint = seen.members.clone();
        joint
            .voters
            .push(BTreeSet::from([scene.old, scene.next, LEARNER].map(|node| ReplicaId(node.0))));
        let deadline = now() + Duration::from_millis(20);
        scene.replica(scene.old).change_members(&seen, &joint, deadline).await.unwrap_err();
        scene.forward(LEARNER, scene.old).await
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn without_a_whole_log_a_voter_that_lost_its_last_vote_confirms() {
    is_stale_only_without(Safeguard::CarriedWholeLog, async |mut scene| {
        let third = scene.third;
        let copy = scene.cluster.nodes[&third].disk.copy();
        scene.write_with(third).await;
        scene.cluster.crash(third).await;
        scene.cluster.nodes[&third].disk.restore(copy);
        scene.cluster.start_node(third, true).await.unwrap();
        scene.cluster.until("it is found out", |_| scene.replica(third).is_shortened()).await;
        scene.forward(third, scene.old).await
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn without_its_own_vote_a_leader_that_elected_its_successor_reads() {
    is_stale_only_without(Safeguard::CarriedOwnVote, async |scene| {
        // Only the log of `old` shows the new term: its view, its machine and its clock lag.
        scene.process.starve("leader watch");
        scene.tap_appends(scene.next, |request, extras| {
            (request.leader_commit, extras.log_time) = (None, None);
            true
        });
        scene.write_with(scene.old).await;
        scene.forward(scene.third, scene.old).await
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn without_an_entry_of_its_term_a_new_leader_misses_a_write() {
    is_stale_only_without(Safeguard::CarriedOwnTerm, async |scene| {
        let Scene { cluster, old, next, third, .. } = &scene;
        scene.write_unannounced().await;
        cluster.isolate(*old);
        scene.tap_appends(*next, |request, _| request.entries.is_empty());
        scene.elect(*third).await;
        cluster.until("it is followed", |_| cluster.groups[third].leader() == Some(*next)).await;
        scene.forward(*third, *next).await
    })
    .await;
}

/// A watch may report whatever a follower has applied.
#[tokio::test(start_paused = true)]
async fn without_the_announced_commit_a_read_misses_what_a_follower_showed() {
    is_stale_only_without(Safeguard::CarriedAnnouncedCommit, async |scene| {
        let Scene { cluster, old, third, .. } = &scene;
        cluster.groups[old].prepare_feed(FeedMode::Changes, false, soon()).await.unwrap();
        let leader = scene.replica(*old);
        leader.slow_long_entries(300);
        let last = leader.applied_index() + 2;
        for key in ["other", "k"] {
            let batch = Batch { writes: vec![set(key, "new", Expiry::Never)], ..Batch::default() };
            drop(leader.submit(ShardEntry::Long(batch).encode()).await.unwrap());
        }
        cluster
            .until("the follower applies", |_| scene.replica(*third).applied_index() >= last)
            .await;
        assert_eq!(
            get(&cluster.groups[third], "k", Consistency::Stale).await.unwrap().unwrap(),
            "new"
        );
        scene.forward(*third, *old).await
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn without_the_leader_a_watch_misses_a_write() {
    is_stale_only_without(Safeguard::WatchAtLeader, async |scene| {
        scene.write_unannounced().await;
        scene.watches_old(scene.third).await
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn without_an_entry_of_the_leaders_term_a_watch_misses_a_write() {
    is_stale_only_without(Safeguard::WatchOwnTerm, async |scene| {
        scene.write_unannounced().await;
        scene.cluster.isolate(scene.old);
        scene.tap_appends(scene.next, |request, _| request.entries.is_empty());
        scene.elect(scene.third).await;
        let next = scene.replica(scene.next);
        let term = next.leader_term().unwrap();
        // An answer that commits nothing, such as a conflict, still gives the leader the time.
        let estimate_us = scene.replica(scene.third).clock().estimate_us();
        let answer = AnswerExtras { estimate_us, ..AnswerExtras::default() };
        let clock = next.clock();
        clock.on_append_response(term, ReplicaId(scene.third.0), &answer, clock.boot_us());
        scene.watches_old(scene.next).await
    })
    .await;
}
