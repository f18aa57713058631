//! One group as a participant of batches, under virtual time. The test is the coordinator and the other participant.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::testing::mutant::{Safeguard, disable};
use raftcache_core::types::batch_commit::{CommitDecision, CommitId, CommitVote, Participant};
use raftcache_core::types::commands::{Prepare, PrepareBody, PreparedRequest, PreparedWrite};
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::wire::hex;
use raftcache_core::types::{
    Answer, Consistency, Error, Expiry, FillAnswer, Generation, Get, GetOrFill, NodeId, Query,
    Reason, Refusal, Reply, RoutingEpoch, ShardId, Size, SlotSet,
};
use tokio::time::{sleep, timeout};

use super::lua_scripts::eval;
use crate::cross_shard::{self, Held, HoldRequest, Message, Participants, Response};
use crate::safeguards::RaftSafeguards as _;
use crate::shard_group::ShardGroup;
use crate::testing::kit::{Cluster, GROUP, Options, get, put, set, soon};

const GENERATION: Generation = Generation(2);
const OTHER: ShardId = ShardId(1);
const LAPSE: Duration = Duration::from_millis(400);
const COMMIT: CommitDecision = CommitDecision::Commit { witness: None };

struct Peers {
    groups: Vec<ShardGroup>,
    /// `None` while the other participant is silent.
    other_vote: Mutex<Option<CommitVote>>,
}

impl Participants for Peers {
    fn send(
        &self,
        shard: ShardId,
        message: Message,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Response, Error>> {
        let leads = |group: &&ShardGroup| {
            group.replica().is_leader() && group.replica().check_running().is_ok()
        };
        if let Some(leader) = self.groups.iter().find(leads).filter(|_| shard != OTHER) {
            return leader.participate(message, deadline);
        }
        let vote = self.other_vote.lock().clone().filter(|_| shard == OTHER);
        Box::pin(std::future::ready(vote.map(Response::Vote).ok_or(Error::from(Reason::NotReady))))
    }

    /// Older than any batch, and without its shards.
    fn wall_ms(&self) -> u64 {
        0
    }

    fn table(&self) -> Arc<RoutingTable> {
        Arc::default()
    }
}

struct Shard {
    cluster: Cluster,
    node: NodeId,
    leader: ShardGroup,
    peers: Arc<Peers>,
}

fn batch(counter: u64) -> CommitId {
    CommitId { seed: 7, counter }
}

fn hold_of(counter: u64, coordinator: NodeId) -> Message {
    let lapse_ms = LAPSE.as_millis() as u32;
    Message::Hold(HoldRequest { batch: batch(counter), coordinator, lapse_ms, growth: 0 })
}

fn inquiry(generation: Generation) -> Message {
    Message::Inquire { generation, batch: batch(1), lost: Vec::new() }
}

impl Shard {
    async fn start() -> Self {
        let cluster = Cluster::with(Options { bytes_max: 64 << 20, ..Options::default() }).await;
        let groups = cluster.groups.values().cloned().collect();
        let peers = Arc::new(Peers { groups, other_vote: Mutex::default() });
        let weak = Arc::downgrade(&peers);
        peers.groups.iter().for_each(|group| group.set_participants(GENERATION, weak.clone()));
        let (node, leader) = cluster.leader(&[]).await;
        put(&leader, "a", "old").await.unwrap();
        Shard { cluster, node, leader, peers }
    }

    /// Through both codecs.
    async fn send(&self, message: Message) -> Result<Response, Error> {
        let frame = message.encode(Duration::from_secs(5));
        let answer = cross_shard::serve(Some(self.leader.clone()), GROUP, frame).await;
        Response::decode(answer.unwrap()).unwrap()
    }

    async fn vote(&self, message: Message) -> CommitVote {
        match self.send(message).await {
            Ok(Response::Vote(vote)) => vote,
            other => panic!("no vote: {other:?}"),
        }
    }

    async fn hold(&self, counter: u64, coordinator: NodeId) -> Held {
        match self.send(hold_of(counter, coordinator)).await {
            Ok(Response::Held(held)) => held,
            other => panic!("no hold: {other:?}"),
        }
    }

    /// Holds the shard for batch 1, and returns the `Prepare` that sets the key `a`.
    async fn run(&self, value: &str) -> Message {
        let held = self.hold(1, self.node).await;
        let body = self.leader.replica().with_machine(|machine| {
            let (version, command) =
                (machine.version().0 + 1, set("a", value, Expiry::Never).command);
            let writes = vec![PreparedWrite { version, command }];
            PrepareBody {
                after_index: held.index,
                log_time_ms: held.stamp_ms.max(machine.log_time_ms()),
                wall_offset_ms: held.clock.wall_offset_ms.or(machine.wall_offset_ms()),
                last_version: version,
                slots: SlotSet::from_iter([slot_of(b"a")]),
                requests: vec![PreparedRequest { writes, reply: None }],
                ..PrepareBody::default()
            }
        });
        let participants =
            [ShardId(0), OTHER].map(|shard| Participant { shard, generation: GENERATION }).to_vec();
        let prepare = Prepare { batch: batch(1), epoch: RoutingEpoch(1), participants, body };
        Message::Prepare { prepare: Arc::new(prepare), touches: vec![7] }
    }

    async fn prepared() -> Self {
        let shard = Shard::start().await;
        let prepare = shard.run("new").await;
        assert_eq!(shard.vote(prepare).await, CommitVote::Prepared { lost: Vec::new() });
        shard
    }

    /// Lets the futures beside it reach their waits first.
    async fn commit_later(&self) {
        sleep(LAPSE / 4).await;
        let finish = Message::Finish { generation: GENERATION, batch: batch(1), decision: COMMIT };
        assert_eq!(self.vote(finish).await, CommitVote::Committed);
    }

    async fn value(&self, consistency: Consistency) -> Bytes {
        get(&self.leader, "a", consistency).await.unwrap().unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn a_stale_read_of_a_locked_key_shows_no_reserved_version() {
    let shard = Shard::prepared().await;
    let reserved = shard.leader.replica().with_machine(|machine| machine.version());
    let read = shard.leader.read([Query::Get(Get { key: "a".into() })], Consistency::Stale, soon());
    assert!(read.await.unwrap().1.version < reserved);
}

/// INV-9.
#[tokio::test(start_paused = true)]
async fn every_linearizable_read_of_a_locked_slot_waits_for_finish() {
    let shard = Shard::prepared().await;
    assert_eq!(shard.value(Consistency::Stale).await, "old");
    put(&shard.leader, "free", "v").await.unwrap();
    assert_eq!(get(&shard.leader, "free", Consistency::Lease).await.unwrap().unwrap(), "v");
    let size =
        shard.leader.read([Query::Size(Size::of(SlotSet::all()))], Consistency::Lease, soon());
    assert!(timeout(LAPSE / 4, size).await.is_err());
    let levels = [Consistency::Linearizable, Consistency::Quorum, Consistency::Lease];
    let fill = GetOrFill::new("a".into());
    let (values, filled, ()) = tokio::join!(
        join_all(levels.map(|consistency| shard.value(consistency))),
        shard.leader.get_or_fill(&fill, soon()),
        shard.commit_later()
    );
    assert_eq!(values, ["new"; 3]);
    assert!(
        matches!(&filled, Ok(FillAnswer::Hit(found)) if found.value.data == "new"),
        "{filled:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn writes_share_the_entry_of_finish_and_scripts_precede_the_next_hold() {
    let shard = Shard::prepared().await;
    let prepared_at = shard.leader.replica().applied_index();
    let (held, written, ran, ()) = tokio::join!(
        shard.hold(2, shard.node),
        put(&shard.leader, "a", "put"),
        shard.leader.write(vec![eval("return redis.call('APPEND', KEYS[1], '!')")], soon()),
        shard.commit_later()
    );
    assert!(written.is_ok() && ran.is_ok(), "{written:?} {ran:?}");
    assert_eq!(held.index, prepared_at + 2);
    assert_eq!(shard.value(Consistency::Linearizable).await, "put!");
}

#[tokio::test(start_paused = true)]
async fn a_hold_lapses_only_if_it_is_not_renewed_and_delays_a_write() {
    let shard = Shard::start().await;
    let prepare = shard.run("new").await;
    sleep(3 * LAPSE).await;
    let mut write = Box::pin(put(&shard.leader, "b", "v"));
    for _ in 0..3 {
        assert!(matches!(shard.send(Message::Renew(batch(1))).await, Ok(Response::Done)));
        assert!(timeout(LAPSE / 2, &mut write).await.is_err());
    }
    timeout(LAPSE, write).await.unwrap().unwrap();
    for late in [hold_of(1, shard.node), prepare] {
        assert!(matches!(shard.send(late).await, Ok(Response::Lapsed)));
    }
}

#[tokio::test(start_paused = true)]
async fn an_inquiry_does_not_overtake_a_slow_prepare_in_parts() {
    let shard = Shard::start().await;
    let prepare = shard.run(&"v".repeat(3 << 20)).await;
    let slow = async {
        sleep(LAPSE / 2).await;
        shard.vote(prepare).await
    };
    let (inquired, voted) = tokio::join!(shard.vote(inquiry(GENERATION)), slow);
    assert_eq!(voted, CommitVote::Prepared { lost: Vec::new() });
    assert_eq!(inquired, voted);
    shard.commit_later().await;
    assert_eq!(shard.value(Consistency::Linearizable).await.len(), 3 << 20);
    shard.cluster.wait_equal().await;
}

#[tokio::test(start_paused = true)]
async fn a_silent_participant_blocks_only_the_locked_slots_until_it_votes() {
    let mut shard = Shard::prepared().await;
    shard.cluster.crash(shard.node).await;
    (shard.node, shard.leader) = shard.cluster.leader(&[]).await;
    let writes = ["a", "b"].map(|key| set(key, "v", Expiry::Never)).to_vec();
    let replies = shard.leader.write(writes, soon()).await.unwrap();
    assert!(
        matches!(replies[..], [Reply::Refused(Refusal::SlotLocked), Reply::Set { .. }]),
        "{replies:?}"
    );
    let queries = ["a", "b"].map(|key| Query::Get(Get { key: key.into() }));
    let (answers, _) = shard.leader.read(queries, Consistency::Lease, soon()).await.unwrap();
    assert!(matches!(answers[..], [Answer::NotOwner(_), Answer::Value(Some(_))]), "{answers:?}");
    let hold = shard.send(hold_of(2, shard.node)).await;
    let hold = Response::decode(Response::encode(&hold)).unwrap();
    assert!(
        matches!(hold, Ok(Response::HeldBeside(held, _)) if held.early_commits > 0),
        "{hold:?}"
    );
    assert_eq!(shard.leader.locked_batches()[0].silent, [OTHER]);
    *shard.peers.other_vote.lock() = Some(CommitVote::Committed);
    shard.cluster.until("recovery", |_| shard.leader.locked_batches().is_empty()).await;
    assert_eq!(shard.value(Consistency::Linearizable).await, "new");
}

#[tokio::test(start_paused = true)]
async fn the_coordinators_replica_gets_the_held_index_without_the_delay_of_a_spare() {
    let shard = Shard::start().await;
    for (counter, node) in (0..6).zip(shard.cluster.others(shard.node).into_iter().cycle()) {
        put(&shard.leader, "a", "v").await.unwrap();
        let (held, began) = (shard.hold(counter, node).await, now());
        let follower = &shard.cluster.groups[&node];
        assert!(follower.local_overlay(CommitId::default(), &held, soon()).await.is_ok());
        assert_eq!(follower.replica().applied_index(), held.index);
        assert!(
            counter == 0 || began.elapsed() < Duration::from_millis(12),
            "{:?}",
            began.elapsed()
        );
        shard.send(Message::Release(batch(counter))).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn the_recovery_of_another_batch_does_not_wait_for_a_hold() {
    let committed = Shard::prepared().await;
    committed.commit_later().await;
    for (shard, has_committed) in [(committed, true), (Shard::start().await, false)] {
        shard.hold(2, shard.node).await;
        let vote = timeout(LAPSE / 2, shard.vote(inquiry(GENERATION))).await.unwrap();
        assert_eq!(vote == CommitVote::Committed, has_committed);
        let renewed = shard.send(Message::Renew(batch(2))).await;
        assert_eq!(matches!(renewed, Ok(Response::Done)), has_committed, "a no is logged");
    }
}

/// INV-7.
#[tokio::test(start_paused = true)]
async fn without_own_generation_a_new_generation_votes_for_the_old_one() {
    let shard = Shard::start().await;
    assert_eq!(shard.send(inquiry(Generation(1))).await.unwrap_err().reason, Reason::NotReady);
    let _mutant = disable(Safeguard::OwnGeneration);
    assert!(matches!(shard.vote(inquiry(Generation(1))).await, CommitVote::No(_)));
}

#[test]
fn frames_keep_their_bytes_and_truncated_ones_are_refused() {
    let generation = GENERATION;
    for (message, tag, fields) in [
        (hold_of(1, NodeId(3)), 1, "039001000000"),
        (Message::Renew(batch(1)), 2, ""),
        (Message::Release(batch(1)), 3, ""),
        (Message::Inquire { generation, batch: batch(1), lost: vec![OTHER] }, 6, "020000000101"),
        (Message::Finish { generation, batch: batch(1), decision: COMMIT }, 7, "0200000001"),
    ] {
        let frame = message.encode(Duration::from_millis(9));
        assert_eq!(hex(&frame), format!("09{tag:02}07{}01{fields}", "00".repeat(15)));
        assert!((0..frame.len()).all(|end| Message::decode(frame.slice(..end)).is_err()));
    }
}
