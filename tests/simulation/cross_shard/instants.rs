//! Reads and backups show one instant of all shards, and a shard outlives the batches that need its vote (INV-9).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::transport::FrameKind;
use raftcache_controller::safeguards::ControllerSafeguards as _;
use raftcache_core::cluster::machine::{ChangeShards, Order};
use raftcache_core::shard::machine::{Lookup, Machine};
use raftcache_core::shard::snapshot::restore::MachineRestorer;
use raftcache_core::testing::mutant::{Safeguard, disable};
use raftcache_core::types::batch_commit::{CommitDecision, CommitId, CommitVote, Participant};
use raftcache_core::types::commands::{Prepare, PrepareBody};
use raftcache_core::types::request::ShardSpan;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{Generation, GroupId, NodeId, ShardId};
use raftcache_raft::cross_shard::{HoldRequest, Message, Response};
use raftcache_raft::shard_group::ShardGroup;
use raftcache_service::Request;
use raftcache_service::safeguards::ServiceSafeguards as _;
use tokio::time::{sleep, sleep_until};

use super::requests::{pipeline, transaction, values};
use super::unlocked;
use crate::cluster::Cluster;
use crate::disks::{ask, put, until};
use crate::plan::Plan;
use crate::record::sum_of;
use crate::run::simulate;

const BATCH: CommitId = CommitId { seed: 1, counter: 1 };

fn soon() -> Instant {
    now() + Duration::from_secs(20)
}

pub fn leader(cluster: &Cluster, shard: u16) -> (u64, ShardGroup) {
    let group = GroupId::of_shard(ShardId(shard));
    let node = cluster.leader_of(group).unwrap();
    (node, cluster.life(node).unwrap().service.registry().get(group).unwrap())
}

/// A key of each of three shards, once each node leads one.
pub async fn spread_keys(cluster: &Cluster) -> [String; 3] {
    let shards = [0, 1, 2].map(ShardId);
    let leaders = || shards.into_iter().filter_map(|of| cluster.leader_of(GroupId::of_shard(of)));
    until("the leaders are spread", || BTreeSet::from_iter(leaders()).len() == 3).await;
    let table = cluster.table().unwrap();
    let keys = || (0..1_000).map(|n| format!("k{n}"));
    shards.map(|of| keys().find(|key| table.owner(slot_of(key.as_bytes())) == Some(of)).unwrap())
}

/// Reads with `MGET`, or with a transaction as a client sends it under `resp.cross_shard = "per-shard"`.
async fn read_keys(
    cluster: &Cluster,
    node: u64,
    keys: &[String],
    is_transaction: bool,
) -> Vec<i64> {
    read_lines(cluster, node, &format!("mget {}", keys.join(" ")), is_transaction).await
}

async fn read_lines(cluster: &Cluster, node: u64, lines: &str, is_transaction: bool) -> Vec<i64> {
    let request = Request {
        operation: if is_transaction { transaction(lines) } else { pipeline(lines) },
        request_id: None,
        arrived: now(),
        deadline: soon(),
        extension_s: 0,
        span: if is_transaction { ShardSpan::Needed } else { ShardSpan::Whole },
        trace: 0,
        is_redis: false,
        recipient: None,
        budget: Default::default(),
    };
    values(&cluster.life(node).unwrap().service.execute(request).await.unwrap()).concat()
}

fn drop_batch_frames(cluster: &Cluster) {
    cluster.network.set_filter(Box::new(|_, _, kind| kind != FrameKind::CrossShard));
}

#[test]
fn keys_at_rest_are_read_without_a_batch() {
    simulate(Plan::steady(1, 3), async |cluster| {
        let keys = spread_keys(&cluster).await;
        drop_batch_frames(&cluster);
        for value in 1..=3 {
            put(&cluster, 1, &keys[1], &value.to_string()).await.unwrap();
            for node in [1, 2, 3, 3] {
                assert_eq!(read_keys(&cluster, node, &keys, false).await, [0, value, 0]);
                assert_eq!(read_keys(&cluster, node, &keys, true).await, [0, value, 0]);
            }
        }
    });
}

/// One client counts in two keys, the first one first. A distant node reads both.
fn reads_show_instants(is_transaction: bool) -> bool {
    simulate(Plan::steady(1, 3), async |cluster| {
        let keys = spread_keys(&cluster).await;
        let (writer, reader) = (leader(&cluster, 0).0, leader(&cluster, 2).0);
        cluster.network.set_slow(NodeId(reader), Duration::ZERO..Duration::from_millis(60));
        let writes = async {
            for (count, key) in keys[..2].iter().cycle().enumerate() {
                put(&cluster, writer, key, &(count / 2).to_string()).await.unwrap();
            }
        };
        let reads = async {
            for _ in 0..40 {
                let read = read_keys(&cluster, reader, &keys[..2], is_transaction).await;
                if !(0..=1).contains(&(read[0] - read[1])) {
                    return false;
                }
            }
            true
        };
        tokio::select! {
            biased;
            () = Box::pin(writes) => unreachable!("the writes go on"),
            are_whole = Box::pin(reads) => are_whole,
        }
    })
}

#[test]
fn without_marks_a_read_shows_two_instants() {
    assert!(reads_show_instants(false));
    let _disabled = disable(Safeguard::BaselinesFirst);
    assert!(!reads_show_instants(false));
}

#[test]
fn without_baselines_a_transaction_of_reads_shows_two_instants() {
    assert!(reads_show_instants(true));
    let _disabled = disable(Safeguard::ReadTransactionsAtOnce);
    assert!(!reads_show_instants(true));
}

/// Whether two keys look alike that `write` gives one deadline, 500 ms ahead. The `read` of a distant node often reaches one
/// shard before the deadline, and the other after it. `K` stands for a key.
fn expire_together(write: &str, read: &str) -> bool {
    simulate(Plan::steady(1, 3), async |cluster| {
        let keys = spread_keys(&cluster).await;
        let reader = leader(&cluster, 2).0;
        let delays = Duration::from_millis(10)..Duration::from_millis(70);
        cluster.network.set_slow(NodeId(reader), delays);
        let reads = [0, 1].map(|shard| read.replace('K', &keys[shard])).join("; ");
        for is_transaction in [false, true].repeat(8) {
            let read_at = now() + Duration::from_millis(460);
            let writes = [0_u16, 1].map(|shard| {
                let lines = write.replace('K', &keys[usize::from(shard)]);
                ask(&cluster, leader(&cluster, shard).0, transaction(&lines))
            });
            for written in join_all(writes).await {
                written.unwrap();
            }
            sleep_until(read_at).await;
            let read = read_lines(&cluster, reader, &reads, is_transaction).await;
            if read[0] != read[1] {
                return false;
            }
        }
        true
    })
}

#[test]
fn keys_with_one_deadline_expire_together() {
    assert!(expire_together("set K 1 px 500", "get K"));
}

#[test]
fn without_probes_hash_fields_with_one_deadline_expire_apart() {
    let write = "hset K due 1 lasting 1; hpexpire K 500 fields 1 due";
    assert!(expire_together(write, "hlen K"));
    let _disabled = disable(Safeguard::DueFieldsProbed);
    assert!(!expire_together(write, "hlen K"));
}

async fn backed_up(cluster: &Cluster, backup: u64, shard: u16, key: &str) -> i64 {
    let service = cluster.life(leader(cluster, shard).0).unwrap().service.clone();
    let mut chunks = service.back_up(ShardId(shard), Some(backup), soon()).await.unwrap();
    let mut restorer = MachineRestorer::new();
    while let Some(chunk) = chunks.next().await {
        restorer.push(chunk.unwrap()).unwrap();
    }
    match restorer.finish().unwrap().get(key.as_bytes(), 0) {
        Lookup::Found(found) => sum_of(Some(&found)),
        other => panic!("{key} is {other:?}"),
    }
}

#[test]
fn a_backup_beside_transactions_and_compaction_is_one_instant() {
    for durable in [true, false] {
        let plan = Plan { durable, snapshot_log_size: 2 * 1024, ..Plan::steady(1, 3) };
        simulate(plan, async |cluster| {
            let keys = spread_keys(&cluster).await;
            let count = transaction(&keys.each_ref().map(|key| format!("incr {key}")).join("; "));
            let writes = async { while ask(&cluster, 2, count.clone()).await.is_ok() {} };
            let backups = async {
                for node in 1..=3 {
                    let before = values(&ask(&cluster, node, count.clone()).await.unwrap())[0][0];
                    let service = cluster.life(node).unwrap().service.clone();
                    let backup = service.begin_backup(soon()).await.unwrap();
                    let mut counts = Vec::new();
                    for (shard, key) in (0..).zip(&keys) {
                        ask(&cluster, node, count.clone()).await.unwrap();
                        counts.push(backed_up(&cluster, backup, shard, key).await);
                    }
                    assert!(
                        counts == [counts[0]; 3] && counts[0] >= before,
                        "{counts:?} after {before}"
                    );
                }
            };
            tokio::select! {
                biased;
                () = Box::pin(writes) => panic!("a transaction failed"),
                () = Box::pin(backups) => {}
            }
        });
    }
}

/// Prepares `BATCH` on one of its shards 0 and 1. It reads `key`.
async fn prepare(cluster: &Cluster, shard: u16, key: &str) {
    let (node, group) = leader(cluster, shard);
    let hold = HoldRequest { batch: BATCH, coordinator: NodeId(node), lapse_ms: 500, growth: 0 };
    let held = group.participate(Message::Hold(hold), soon()).await;
    let Ok(Response::Held(held)) = held else { panic!("{held:?}") };
    let body = group.replica().with_machine(|machine| PrepareBody {
        after_index: held.index,
        log_time_ms: held.stamp_ms.max(machine.log_time_ms()),
        wall_offset_ms: held.clock.wall_offset_ms.or(machine.wall_offset_ms()),
        last_version: machine.version().0,
        slots: [slot_of(key.as_bytes())].into_iter().collect(),
        ..PrepareBody::default()
    });
    let participants =
        [0, 1].map(|of| Participant { shard: ShardId(of), generation: Generation(1) }).to_vec();
    let epoch = cluster.table().unwrap().epoch;
    let prepare = Arc::new(Prepare { batch: BATCH, epoch, participants, body });
    let vote = group.participate(Message::Prepare { prepare, touches: Vec::new() }, soon()).await;
    assert!(matches!(vote, Ok(Response::Vote(CommitVote::Prepared { .. }))), "{vote:?}");
}

/// Only shard 0 hears of a commit, and is then removed. Returns the final vote of shard 1.
fn vote_after_a_removal() -> CommitVote {
    simulate(Plan::steady(1, 3), async |cluster| {
        let keys = spread_keys(&cluster).await;
        drop_batch_frames(&cluster);
        prepare(&cluster, 0, &keys[0]).await;
        prepare(&cluster, 1, &keys[1]).await;
        let decision = CommitDecision::Commit { witness: None };
        let finish = Message::Finish { generation: Generation(1), batch: BATCH, decision };
        leader(&cluster, 0).1.participate(finish, soon()).await.unwrap();
        let alarms = || {
            String::from_iter(cluster.statuses().into_iter().flat_map(|of| of.transactions_blocked))
        };
        until("the alarm", || alarms().ends_with("of shard 1, and waits for shard 0")).await;
        let remove = Order::ChangeShards(ChangeShards::Remove(ShardId(0)));
        cluster.life(1).unwrap().service.order(remove, soon()).await.unwrap();
        until("its slots have moved", || cluster.table().unwrap().slots_to_move() == 0).await;
        // Two rounds of recovery.
        sleep(Duration::from_secs(10)).await;
        cluster.network.set_filter(Box::new(|_, _, _| true));
        until("it is removed", || cluster.table().unwrap().shards.len() == 2).await;
        unlocked(&cluster).await.unwrap();
        until("the alarm ends", || alarms().is_empty()).await;
        leader(&cluster, 1).1.replica().with_machine(|machine: &Machine| machine.vote_on(BATCH))
    })
}

#[test]
fn without_the_wait_before_a_removal_a_committed_batch_is_aborted() {
    assert_eq!(vote_after_a_removal(), CommitVote::Committed);
    let _disabled = disable(Safeguard::RemovalWaits);
    assert_ne!(vote_after_a_removal(), CommitVote::Committed);
}
