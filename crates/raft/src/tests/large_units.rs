//! Units that are logged in parts or proposed again as long, through a group of three under virtual time.

use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::now;
use raftcache_core::shard::machine::Machine;
use raftcache_core::testing::probe::{self, Probe};
use raftcache_core::testing::tiny;
use raftcache_core::types::{
    Command, Condition, Consistency, Database, Delete, Expiry, Flush, FlushTarget, Level, NodeId,
    Outcome, Reason, Reply, SlotSet, Transaction, TransactionStep, Write,
};

use super::lua_scripts::eval;
use crate::long_work::PARTS_IN_FLIGHT_MAX;
use crate::shard_group::ShardGroup;
use crate::testing::kit::{Cluster, Options, get, put, set, soon};

async fn start(level: Level) -> (Cluster, NodeId, ShardGroup) {
    let flush_delay = Duration::from_millis(5);
    let options =
        Options { bytes_max: 64 << 20, wal: true, flush_delay, level, ..Options::default() };
    let cluster = Cluster::with(options).await;
    let (node, leader) = cluster.leader(&[]).await;
    // A script must run again if it comes before the first entry of the term is applied.
    leader.write(vec![Command::Tick.into()], soon()).await.unwrap();
    drop(probe::take());
    (cluster, node, leader)
}

fn value(bytes: usize) -> Vec<Write> {
    vec![set("large", &"v".repeat(bytes), Expiry::Never)]
}

fn many_steps() -> Vec<Write> {
    let step = |n: usize| TransactionStep::Write(set(&n.to_string(), "v", Expiry::Never).command);
    // More than the queue holds.
    let steps = (0..17_000).map(step).collect();
    vec![Command::Transaction(Transaction::new(Vec::new(), steps)).into()]
}

fn assembled(group: &ShardGroup) -> usize {
    group.replica().with_machine(Machine::assembled_bytes)
}

async fn until_all_assemble(cluster: &Cluster) {
    cluster
        .until("parts", |cluster| cluster.groups.values().all(|group| assembled(group) > 0))
        .await;
}

async fn length(group: &ShardGroup, key: &str) -> Option<usize> {
    get(group, key, Consistency::Linearizable).await.unwrap().map(|value| value.len())
}

#[tokio::test(start_paused = true)]
async fn units_that_are_large_by_bytes_or_steps_take_turns() {
    let (cluster, _, leader) = start(Level::MAX).await;
    for replies in
        join_all([value(3 << 20), many_steps()].map(|unit| leader.write(unit, soon()))).await
    {
        assert!(matches!(replies.unwrap()[..], [Reply::Set { .. } | Reply::Transaction(_)]));
    }
    assert_eq!(length(&leader, "large").await, Some(3 << 20));
    assert_eq!(length(&leader, "16999").await, Some(1));
    cluster.wait_equal().await;
    assert_eq!(probe::take()[&Probe::PartsRun], 2 * 3);
}

#[tokio::test(start_paused = true)]
async fn a_flush_of_many_keys_beside_many_leaves_the_runtime_free() {
    let _tiny = tiny::enable();
    let (cluster, _, leader) = start(Level::MAX).await;
    let flushed = Database::new(1).unwrap();
    for n in 0..5 {
        let key = n.to_string();
        put(&leader, &key, "kept").await.unwrap();
        let mut write = set("", "flushed", Expiry::Never);
        let Command::Set(set) = &mut write.command else { panic!("{write:?}") };
        set.key = flushed.stored_key(key.into());
        leader.write(vec![write], soon()).await.unwrap();
    }
    cluster.groups.values().for_each(|group| group.replica().slow_long_entries(1_000));
    let flush = Flush { slots: SlotSet::all(), target: FlushTarget::Database(flushed) };
    let are_busy =
        |cluster: &Cluster| cluster.groups.values().all(|group| group.replica().is_busy());
    let (replies, ()) = tokio::join!(
        leader.write(vec![Command::Flush(flush).into()], soon()),
        cluster.until("all replicas flush outside the runtime", are_busy),
    );
    assert_eq!(replies.unwrap(), [Reply::Done]);
    cluster
        .until("all have flushed", |all| !all.groups.values().any(|of| of.replica().is_busy()))
        .await;
    cluster.wait_equal().await;
    assert_eq!(leader.replica().with_machine(Machine::keys), 5);
    assert!(cluster.groups.values().all(|group| group.replica().blocked_callers() == 0));
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_shard_below_the_floor_logs_no_write_of_a_client() {
    let (_cluster, _, leader) = start(Level::FOUR).await;
    for writes in [many_steps(), vec![set("k", "v", Expiry::Never)]] {
        let error = leader.write(writes, soon()).await.unwrap_err();
        assert!(matches!(error.reason, Reason::UpgradeWaits { .. }), "{error}");
    }
    assert_eq!(assembled(&leader), 0);
}

#[tokio::test(start_paused = true)]
async fn small_writes_and_scripts_pass_between_parts() {
    let _tiny = tiny::enable();
    let (cluster, _, leader) = start(Level::MAX).await;
    let small = async {
        until_all_assemble(&cluster).await;
        put(&leader, "large", "small").await.unwrap();
        let replies = leader.write(vec![eval("return 1")], soon()).await.unwrap();
        assert!(matches!(replies[..], [Reply::Resp(_)]), "{replies:?}");
        assert_eq!(length(&leader, "large").await, Some(5));
    };
    tokio::join!(leader.write(value(50_000), soon()), small).0.unwrap();
    assert_eq!(length(&leader, "large").await, Some(50_000));
}

#[tokio::test(start_paused = true)]
async fn a_deposed_leader_rejects_its_unit_and_the_next_term_drops_the_parts() {
    let _tiny = tiny::enable();
    let (cluster, node, leader) = start(Level::MAX).await;
    let isolate = async {
        until_all_assemble(&cluster).await;
        cluster.isolate(node);
        let (_, next) = cluster.leader(&[node]).await;
        assert_eq!((length(&next, "large").await, assembled(&next)), (None, 0));
    };
    let write = leader.write(value(50_000), now() + Duration::from_secs(60));
    let error = tokio::join!(write, isolate).0.unwrap_err();
    assert!(matches!(error.reason, Reason::NotLeader { .. }), "{error}");
    let progress = leader.replica().progress();
    assert!(progress.last_index - progress.applied_index <= PARTS_IN_FLIGHT_MAX as u64);
}

#[tokio::test(start_paused = true)]
async fn the_parts_of_a_caller_that_left_are_cancelled() {
    let _tiny = tiny::enable();
    let (cluster, _, leader) = start(Level::MAX).await;
    let error = leader.write(value(50_000), now() + Duration::from_millis(50)).await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::Rejected);
    assert!(assembled(&leader) > 0);
    cluster
        .until("no parts", |cluster| cluster.groups.values().all(|group| assembled(group) == 0))
        .await;
    assert_eq!(length(&leader, "large").await, None);
}

#[tokio::test(start_paused = true)]
async fn a_large_result_of_a_script_waits_for_the_assembly_and_is_applied_once() {
    let _tiny = tiny::enable();
    let (cluster, _, leader) = start(Level::MAX).await;
    let append = async || {
        let script = eval("redis.call('APPEND','a',('x'):rep(999))");
        let replies = leader.write(vec![script], soon()).await.unwrap();
        assert!(matches!(replies[..], [Reply::Resp(_)]), "{replies:?}");
    };
    append().await;
    tokio::join!(biased; leader.write(value(12_000), soon()), append()).0.unwrap();
    assert_eq!(length(&leader, "a").await, Some(2 * 999));
    cluster.wait_equal().await;
    assert_eq!(probe::take()[&Probe::PartsRun], 3 * 3);
}

#[tokio::test(start_paused = true)]
async fn a_write_over_the_budget_is_proposed_again_as_long() {
    let (_cluster, _, leader) = start(Level::MAX).await;
    leader.write(value(3 << 20), soon()).await.unwrap();
    let take = Command::GetDelete(Delete { key: "large".into(), condition: Condition::Always });
    let unit = vec![set("b", "1", Expiry::Never), take.into(), eval("return 1")];
    let replies = leader.write(unit, soon()).await.unwrap();
    assert!(matches!(replies[..], [Reply::Set { .. }, _, Reply::Resp(_)]));
    assert!(replies[1].payload_bytes() >= 3 << 20);
    assert_eq!(length(&leader, "large").await, None);
    assert!(probe::take().contains_key(&Probe::LongBatch));
}
