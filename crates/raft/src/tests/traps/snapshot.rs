//! Snapshots travel in chunks with back-pressure, and every accident on the way is got over.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use raftcache_base::runtime::clock::now;
use raftcache_base::transport::FrameKind;
use raftcache_core::testing::mutant::{Safeguard, disable};
use raftcache_core::types::limits::SNAPSHOT_CHUNKS_IN_FLIGHT_MAX;
use raftcache_core::types::{Expiry, FillAnswer, GetOrFill, NodeId, ReplicaId};

use crate::formats::frame_codec::{addressed, decode};
use crate::metrics::RaftMetrics;
use crate::safeguards::RaftSafeguards as _;
use crate::snapshot::meta::encode_meta;
use crate::snapshot::send::{RESUME_WITHIN, SnapshotFrame, decode_frame, encode_frame};
use crate::testing::kit::{Cluster, Options, Tapped, put, set, soon};
use crate::types::log_id;

const VALUE_BYTES: usize = 100_000;
const KEYS: usize = 40;
/// The frame that has the accident.
const VICTIM: u64 = 3;

/// A group whose follower needs the snapshot: leader, follower.
async fn far_behind(seed: u64) -> (Cluster, NodeId, NodeId) {
    let cluster = Cluster::with(Options { seed, bytes_max: 16 << 20, ..Options::default() }).await;
    let (leader, group) = cluster.leader(&[]).await;
    let follower = cluster.others(leader)[0];
    cluster.isolate(follower);
    for i in 0..KEYS {
        put(&group, &format!("key-{i}"), &"v".repeat(VALUE_BYTES)).await.unwrap();
    }
    group.replica().snapshot_now(now() + Duration::from_secs(30)).await.unwrap();
    group.replica().purge_to_snapshot().await.unwrap();
    put(&group, "after", "x").await.unwrap();
    (cluster, leader, follower)
}

/// Heals, writes until all replicas are equal, and checks what must hold whatever happens.
async fn recovers(cluster: &Cluster, leader: NodeId, follower: NodeId) {
    cluster.network.heal();
    let begin = now();
    let group = &cluster.groups[&leader];
    let mut writes = 0;
    while cluster.groups[&follower].replica().progress().snapshot_index == 0 {
        let before = now();
        put(group, "meanwhile", &writes.to_string()).await.expect("the group goes on");
        let took = now() - before;
        assert!(took < Duration::from_millis(500), "a write took {took:?} meanwhile");
        assert!(now() - begin < Duration::from_secs(60), "no snapshot within a minute");
        writes += 1;
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    cluster.wait_equal().await;
    assert_eq!(cluster.metrics.of::<RaftMetrics>().digest_mismatches.get(), 0);
    assert_eq!(cluster.network.panics(), 0);
    let calls = cluster.wires[&leader].calls(follower, FrameKind::Snapshot);
    let chunks = (KEYS * VALUE_BYTES / (256 * 1024)) as u64;
    assert!(calls.calls > chunks, "it travels in chunks: {calls:?}");
    // The window, and the end of an abandoned transfer that overlaps the next.
    assert!(calls.in_flight_max <= SNAPSHOT_CHUNKS_IN_FLIGHT_MAX as u64, "{calls:?}");
    assert!(calls.in_flight_max > 1, "several chunks travel at a time: {calls:?}");
}

/// Runs one transfer in which `accident` happens to one frame.
async fn with_accident(
    seed: u64,
    mut accident: impl FnMut(u64, u64, SnapshotFrame, &Bytes) -> Tapped + Send + 'static,
) {
    let (cluster, leader, follower) = far_behind(seed).await;
    let happened = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&happened);
    cluster.wires[&leader].tap(move |_, kind, payload| {
        let done = counted.load(Ordering::Relaxed) > 0;
        if kind != FrameKind::Snapshot || done {
            return Tapped::Pass;
        }
        let (id, sequence, frame) = decode_frame(payload.slice(8..)).unwrap();
        let tapped = accident(id, sequence, frame, payload);
        if !matches!(tapped, Tapped::Pass) {
            counted.fetch_add(1, Ordering::Relaxed);
        }
        tapped
    });
    recovers(&cluster, leader, follower).await;
    assert_eq!(happened.load(Ordering::Relaxed), 1, "the accident happened");
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_travels_in_chunks_with_back_pressure() {
    let (cluster, leader, follower) = far_behind(1).await;
    recovers(&cluster, leader, follower).await;
}

/// Were the log purged past a snapshot on its way, its follower would need the next, and then the next.
#[tokio::test(start_paused = true)]
async fn one_snapshot_is_enough_while_much_is_written() {
    let (cluster, leader, follower) = far_behind(9).await;
    let begun = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&begun);
    cluster.wires[&leader].tap(move |_, kind, payload| {
        let begins = kind == FrameKind::Snapshot
            && matches!(decode_frame(payload.slice(8..)), Ok((_, _, SnapshotFrame::Begin { .. })));
        counted.fetch_add(u64::from(begins), Ordering::Relaxed);
        Tapped::Pass
    });
    cluster.network.set_delay(Duration::from_millis(20)..Duration::from_millis(21));
    cluster.network.heal();
    let (group, began) = (&cluster.groups[&leader], now());
    let behind = || !group.replica().has_caught_up(ReplicaId(follower.0));
    let value = "w".repeat(VALUE_BYTES);
    while begun.load(Ordering::Relaxed) == 0 || behind() {
        let writes = (0..4).map(|i| set(&format!("key-{i}"), &value, Expiry::Never));
        group.write(writes.collect(), soon()).await.expect("the group goes on");
        assert!(now() - began < Duration::from_secs(60), "it never catches up");
    }
    assert_eq!(begun.load(Ordering::Relaxed), 1, "snapshots sent");
}

fn restarts(cluster: &Cluster) -> u64 {
    cluster.metrics.of::<RaftMetrics>().snapshot_copy_restarts.get()
}

/// A group whose follower has acknowledged so many percent of its snapshot: leader, follower.
async fn copied_to(percent: u64) -> (Cluster, NodeId, NodeId) {
    let (cluster, leader, follower) = far_behind(11).await;
    cluster.network.set_delay(Duration::from_millis(20)..Duration::from_millis(21));
    cluster.network.heal();
    let has_come = |all: &Cluster| {
        let copies = all.groups[&leader].replica().copies();
        copies.iter().any(|copy| 100 * copy.done_bytes >= percent * copy.total_bytes)
    };
    cluster.until("a part is copied", has_come).await;
    (cluster, leader, follower)
}

/// Cuts a copy for `pause`. Returns how often it started over.
async fn restarts_after(percent: u64, pause: Duration, breaks_connection: bool) -> u64 {
    let (cluster, leader, follower) = copied_to(percent).await;
    // The frames in flight still arrive, and only their answers are lost, unless the connection breaks.
    cluster.isolate(follower);
    if breaks_connection {
        cluster.network.reset(leader, follower);
    }
    tokio::time::sleep(pause).await;
    recovers(&cluster, leader, follower).await;
    let has_ended = |all: &Cluster| all.groups[&leader].replica().copies().is_empty();
    cluster.until("the sender has its last answer", has_ended).await;
    restarts(&cluster)
}

#[tokio::test(start_paused = true)]
async fn a_copy_resumes_after_a_pause_or_a_lost_connection() {
    for pause in [200, 3_000, 60_000].map(Duration::from_millis) {
        for (percent, breaks) in [(30, false), (30, true), (100, false)] {
            let restarts = Box::pin(restarts_after(percent, pause, breaks)).await;
            assert_eq!(restarts, 0, "{pause:?} at {percent} %, connection broken: {breaks}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn without_resuming_a_short_pause_starts_a_copy_over() {
    let _out = disable(Safeguard::ResumeCopy);
    assert_eq!(Box::pin(restarts_after(30, Duration::from_millis(200), true)).await, 1);
}

#[tokio::test(start_paused = true)]
async fn both_sides_give_up_a_copy_that_stays_interrupted() {
    let (cluster, leader, follower) = copied_to(30).await;
    let files = &cluster.nodes[&follower].files;
    let with_copy = files.paths().len();
    cluster.isolate(follower);
    tokio::time::sleep(2 * RESUME_WITHIN).await;
    assert!(cluster.groups[&leader].replica().copies().is_empty());
    cluster.until("its file is gone", |_| files.paths().len() < with_copy).await;
    recovers(&cluster, leader, follower).await;
    assert_eq!(restarts(&cluster), 1);
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_the_log_no_longer_continues_is_not_resumed() {
    let (cluster, leader, follower) = copied_to(30).await;
    cluster.isolate(follower);
    let replica = cluster.groups[&leader].replica();
    put(&cluster.groups[&leader], "later", "x").await.unwrap();
    replica.snapshot_now(soon()).await.unwrap();
    replica.purge_to_snapshot().await.unwrap();
    cluster.until("it is given up", |all| restarts(all) == 1).await;
    recovers(&cluster, leader, follower).await;
}

#[tokio::test(start_paused = true)]
async fn a_lost_chunk() {
    with_accident(2, |_, sequence, _, _| match sequence {
        VICTIM => Tapped::Lose,
        _ => Tapped::Pass,
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_begin_that_arrives_twice() {
    with_accident(3, |_, _, frame, _| match frame {
        SnapshotFrame::Begin { .. } => Tapped::Twice,
        _ => Tapped::Pass,
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_chunk_that_arrives_twice() {
    with_accident(4, |_, sequence, _, _| match sequence {
        VICTIM => Tapped::Twice,
        _ => Tapped::Pass,
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_end_that_is_lost() {
    with_accident(5, |_, _, frame, _| match frame {
        SnapshotFrame::End => Tapped::Lose,
        _ => Tapped::Pass,
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_chunk_that_is_damaged() {
    with_accident(6, |_, sequence, _, payload| {
        if sequence != VICTIM {
            return Tapped::Pass;
        }
        let mut damaged = BytesMut::from(&payload[..]);
        let middle = damaged.len() / 2;
        damaged[middle] ^= 0x40;
        Tapped::Replace(damaged.freeze())
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn another_transfer_in_between() {
    let mut begin = None;
    with_accident(7, move |id, sequence, frame, payload| match frame {
        SnapshotFrame::Begin { .. } => {
            begin = Some(frame);
            Tapped::Pass
        }
        _ if sequence == VICTIM => {
            let begin = begin.take().expect("seen before its chunks");
            let replica = ReplicaId(u64::from_le_bytes(payload[..8].try_into().unwrap()));
            Tapped::Replace(addressed(replica, &encode_frame(id ^ 1, 0, &begin)))
        }
        _ => Tapped::Pass,
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_begin_from_beyond_its_leaders_term() {
    // openraft would panic: the replica would be gone.
    with_accident(8, |id, _, frame, payload| match frame {
        SnapshotFrame::Begin { vote, meta } => {
            let mut meta: crate::types::SnapshotMeta = decode(&meta, "metadata").unwrap();
            let index = meta.last_log_id.unwrap().index;
            meta.last_log_id = Some(log_id(vote.leader_id.term + 1, index));
            let replica = ReplicaId(u64::from_le_bytes(payload[..8].try_into().unwrap()));
            let begin = SnapshotFrame::Begin { vote, meta: encode_meta(&meta) };
            Tapped::Replace(addressed(replica, &encode_frame(id, 0, &begin)))
        }
        _ => Tapped::Pass,
    })
    .await;
}

/// A group whose leader was replaced: the old one, the new one, and the frames of a snapshot from the old to the new.
async fn late_snapshot() -> (Cluster, NodeId, NodeId, Vec<Bytes>) {
    let (cluster, old, follower) = far_behind(10).await;
    let (sent, frames) = std::sync::mpsc::channel();
    cluster.wires[&old].tap(move |_, kind, payload| {
        if kind == FrameKind::Snapshot {
            sent.send(payload.slice(8..)).unwrap();
        }
        Tapped::Pass
    });
    recovers(&cluster, old, follower).await;
    cluster.wires[&old].untap();
    cluster.isolate(old);
    let (new, _) = cluster.leader(&[old]).await;
    let frames = frames.try_iter().map(|frame| addressed(ReplicaId(new.0), &frame)).collect();
    (cluster, old, new, frames)
}

#[tokio::test(start_paused = true)]
async fn half_a_snapshot_of_a_deposed_leader_is_not_kept() {
    let (cluster, old, new, frames) = late_snapshot().await;
    let files = &cluster.nodes[&new].files;
    let before = files.paths();
    for frame in frames.into_iter().take(2) {
        cluster.groups[&new].replica().handle(old, FrameKind::Snapshot, frame).await.unwrap();
    }
    let begun = files.paths().into_iter().find(|path| !before.contains(path)).unwrap();
    cluster.until("its file is gone", |_| !files.paths().contains(&begun)).await;
    assert_eq!(restarts(&cluster), 1);
}

/// What a second caller gets who misses a key, after a snapshot of the old leader has reached the new one.
async fn second_miss_after_a_late_snapshot() -> FillAnswer {
    let (cluster, old, new, frames) = late_snapshot().await;
    let group = &cluster.groups[&new];
    let miss = GetOrFill::new("missing".into());
    let first = group.get_or_fill(&miss, soon()).await.unwrap();
    assert!(matches!(first, FillAnswer::Fill { .. }), "{first:?}");
    for frame in frames {
        // Whether it is refused here or by openraft is all the same.
        drop(group.replica().handle(old, FrameKind::Snapshot, frame).await);
    }
    group.get_or_fill(&miss, soon()).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_of_a_deposed_leader_ends_no_fill_token() {
    let second = second_miss_after_a_late_snapshot().await;
    assert!(matches!(second, FillAnswer::Busy), "{second:?}");
}

#[tokio::test(start_paused = true)]
async fn without_waiting_for_the_install_a_late_snapshot_makes_two_callers_fill() {
    let _out = disable(Safeguard::TakeOverLast);
    let second = second_miss_after_a_late_snapshot().await;
    assert!(matches!(second, FillAnswer::Fill { .. }), "{second:?}");
}

#[tokio::test(start_paused = true)]
async fn a_newer_snapshot_or_entry_is_refused_by_name_and_the_replica_goes_on() {
    use crate::formats::frame_codec::{AppendExtras, encode_append};
    use crate::types::{Entry, Payload, SnapshotMeta, Vote};

    let cluster = Cluster::with(Options::default()).await;
    let (leader, group) = cluster.leader(&[]).await;
    let follower = cluster.groups[&cluster.others(leader)[0]].replica();
    let (own, vote) = (follower.key().replica, Vote::new_committed(99, ReplicaId(leader.0)));
    let frame = |sequence, frame| addressed(own, &encode_frame(7, sequence, &frame));
    let begin = SnapshotFrame::Begin { vote, meta: encode_meta(&SnapshotMeta::default()) };
    follower.handle(leader, FrameKind::Snapshot, frame(0, begin)).await.unwrap();
    let chunk = frame(1, SnapshotFrame::Chunk(raftcache_storage::testing::newer::shard_chunk(200)));
    let payload = openraft::EntryPayload::Normal(Payload(Bytes::from_static(&[200])));
    let entries = vec![Entry { log_id: log_id(99, 0), payload }];
    let request = openraft::raft::AppendEntriesRequest {
        vote,
        prev_log_id: None,
        entries,
        leader_commit: None,
    };
    let append = encode_append(own, &request, AppendExtras::default()).joined();
    for (kind, payload) in [(FrameKind::Snapshot, chunk), (FrameKind::Append, append)] {
        let why = follower.handle(leader, kind, payload).await.unwrap_err().0;
        assert!(why.contains("has format 200") && why.ends_with("a newer build wrote it"), "{why}");
    }
    put(&group, "k", "v").await.unwrap();
    cluster.wait_equal().await;
}
