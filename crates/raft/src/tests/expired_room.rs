//! A shard that is full of expired keys or fields, under virtual time.

use std::time::Duration;

use bytes::Bytes;
use raftcache_base::runtime::clock::now;
use raftcache_core::redis::command_table;
use raftcache_core::redis::plan::{Context, Plan};
use raftcache_core::shard::machine::{Machine, MachineStats};
use raftcache_core::types::commands::fields::Limits;
use raftcache_core::types::{
    Command, Consistency, Database, EvictionPolicy, Expiry, Refusal, Reply, SetEviction, SetLimit,
    TransactionStep, Write,
};
use tokio::time::sleep;

use super::lua_scripts::eval;
use crate::settings::RaftSettings;
use crate::shard_group::{Donor, LimitPlan, ShardGroup};
use crate::testing::kit::{Cluster, set, soon};

const LIMIT: u64 = 1 << 20;
/// Keys of 80 logical bytes that fill nine tenths of the limit.
const KEYS: usize = 11_800;
const TTL_MS: u64 = 20_000;
const PLAN: LimitPlan = LimitPlan {
    bytes_max: LIMIT,
    step: LIMIT / 16,
    may_grow: false,
    may_claim: false,
    keeps_limit: false,
    is_floor: false,
    epoch: raftcache_core::types::RoutingEpoch(0),
};

fn stats(group: &ShardGroup) -> MachineStats {
    group.replica().with_machine(Machine::stats)
}

pub(super) fn redis(line: &str) -> Write {
    let args = Vec::from_iter(line.split(' ').map(|word| Bytes::from(word.to_owned())));
    let (limits, consistency) = (&Limits::default(), Consistency::Linearizable);
    let context = Context { limits, now_ms: 0, consistency, database: Database::ZERO };
    match command_table::resolve(&args).unwrap().unwrap().plan(&args, &context) {
        Ok(Plan::Step { step: TransactionStep::Write(command), .. }) => command.into(),
        other => panic!("{other:?}"),
    }
}

async fn write(leader: &ShardGroup, write: impl Into<Write>) -> Reply {
    leader.write(vec![write.into()], soon()).await.unwrap().remove(0)
}

async fn start(policy: EvictionPolicy, entries_max: u64) -> (Cluster, ShardGroup) {
    let cluster = Cluster::start(RaftSettings::default(), LIMIT).await;
    cluster.groups.values().for_each(|group| group.quota().follow(PLAN, Vec::new()));
    let (_, leader) = cluster.leader(&[]).await;
    let settings = SetEviction { policy, entries_max, ..SetEviction::default() };
    write(&leader, Command::SetEviction(settings)).await;
    write(&leader, set("stays", "v", Expiry::Never)).await;
    (cluster, leader)
}

/// Returns just after the last key has expired.
async fn expire_keys(leader: &ShardGroup) {
    let keys = Vec::from_iter((0..KEYS).map(|n| set(&n.to_string(), "v", Expiry::AfterMs(TTL_MS))));
    for part in keys.chunks(1_000) {
        leader.write(part.to_vec(), soon()).await.unwrap();
    }
    sleep(Duration::from_millis(TTL_MS + 1)).await;
}

/// Returns just after the last field has expired. The hashes stay.
async fn expire_fields(leader: &ShardGroup) {
    let pairs: String = (0..100).map(|n| format!(" {n} v")).collect();
    while stats(leader).bytes < LIMIT * 9 / 10 {
        let key = stats(leader).keys;
        let expiring = redis(&format!("hsetex h{key} px {TTL_MS} fields 100{pairs}"));
        leader.write(vec![redis(&format!("hset h{key} stays v")), expiring], soon()).await.unwrap();
    }
    sleep(Duration::from_millis(TTL_MS + 1)).await;
}

/// Each needs a third of the limit. The script's arguments do not show that.
fn large_writes() -> [Write; 3] {
    let values = (0..30).map(|n| format!(" f{n} {}", "w".repeat(12_000))).collect::<String>();
    [
        redis(&format!("hset large{values}")),
        eval("for n = 1, 30 do redis.call('SETRANGE', 'large' .. n, 12000, 'w') end return 1"),
        Command::SetLimit(SetLimit { bytes_max: LIMIT * 2 / 3 }).into(),
    ]
}

#[tokio::test(start_paused = true)]
async fn expired_keys_and_fields_go_before_a_refusal_or_an_eviction() {
    for policy in [EvictionPolicy::NoEviction, EvictionPolicy::Lru] {
        for (has_fields, at) in [false, true].into_iter().flat_map(|of| [(of, 0), (of, 1), (of, 2)])
        {
            let (cluster, leader) = start(policy, 0).await;
            match has_fields {
                true => expire_fields(&leader).await,
                false => expire_keys(&leader).await,
            }
            let reply = write(&leader, large_writes()[at].clone()).await;
            let context = format!("{policy:?}, fields: {has_fields}, write {at}: {reply:?}");
            assert!(!matches!(reply, Reply::Refused(_)), "{context}");
            assert_eq!(stats(&leader).evictions, 0, "{context}");
            cluster.wait_equal().await;
            cluster.shutdown().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn expired_keys_do_not_count_against_the_limit_in_entries() {
    let (_cluster, leader) = start(EvictionPolicy::NoEviction, KEYS as u64 + 1).await;
    expire_keys(&leader).await;
    let adding = eval("for n = 1, 5000 do redis.call('SET', 'new' .. n, 1) end return 1");
    assert!(matches!(write(&leader, adding).await, Reply::Resp(_)));
    let too_many = eval("for n = 1, 7000 do redis.call('SET', 'more' .. n, 1) end return 1");
    assert_eq!(write(&leader, too_many).await, Reply::Refused(Refusal::OutOfMemory));
}

#[tokio::test(start_paused = true)]
async fn an_idle_shard_reaps_a_backlog_at_once() {
    let (_cluster, leader) = start(EvictionPolicy::NoEviction, 0).await;
    expire_keys(&leader).await;
    sleep(Duration::from_millis(300)).await;
    assert_eq!(stats(&leader).bytes, 80);
}

#[tokio::test(start_paused = true)]
async fn a_write_above_the_quota_waits_for_the_room_that_other_shards_are_reaping() {
    let (_cluster, leader) = start(EvictionPolicy::NoEviction, 0).await;
    expire_keys(&leader).await;
    let value = "w".repeat(12_000);
    let writes = Vec::from_iter((0..100).map(|n| set(&format!("new{n}"), &value, Expiry::Never)));
    let (replies, ()) = tokio::join!(leader.write(writes, soon()), grant_later(&leader));
    assert!(replies.unwrap().iter().all(|reply| matches!(reply, Reply::Set { .. })));
}

async fn grant_later(leader: &ShardGroup) {
    sleep(Duration::from_millis(500)).await;
    leader.quota().follow(LimitPlan { bytes_max: 2 * LIMIT, ..PLAN }, Vec::new());
}

/// Fills a shard until it refuses, and names `other` as its donor.
async fn full_beside(other: &ShardGroup) -> (Cluster, ShardGroup) {
    let (cluster, full) = start(EvictionPolicy::NoEviction, 0).await;
    while add_key(&full).await {}
    let donor = Donor { replica: other.replica().clone(), offers_at: LIMIT / 2 };
    full.quota().follow(PLAN, vec![donor]);
    (cluster, full)
}

async fn add_key(leader: &ShardGroup) -> bool {
    let key = format!("key{}", stats(leader).keys);
    matches!(write(leader, set(&key, &"w".repeat(12_000), Expiry::Never)).await, Reply::Set { .. })
}

#[tokio::test(start_paused = true)]
async fn a_full_shard_waits_for_the_room_of_keys_that_have_expired_in_another() {
    let (others, other) = start(EvictionPolicy::NoEviction, 0).await;
    let follower = others.groups.values().find(|group| !group.replica().is_leader()).unwrap();
    let (_cluster, full) = full_beside(follower).await;
    let before_expiry = async {
        sleep(Duration::from_millis(TTL_MS / 2)).await;
        let began = now();
        assert!(!add_key(&full).await && began.elapsed() < Duration::from_millis(100));
    };
    tokio::join!(expire_keys(&other), before_expiry);
    sleep(Duration::from_millis(10)).await;
    assert!(tokio::join!(add_key(&full), grant_later(&full)).0);
}

#[tokio::test(start_paused = true)]
async fn a_donor_that_never_offers_delays_writes_once() {
    let (_others, empty) = start(EvictionPolicy::NoEviction, 0).await;
    let (_cluster, full) = full_beside(&empty).await;
    let began = now();
    for _ in 0..5 {
        assert!(!add_key(&full).await);
    }
    assert_eq!(began.elapsed().as_secs(), 2);
    sleep(Duration::from_secs(5)).await;
    full.quota().follow(LimitPlan { may_grow: true, ..PLAN }, Vec::new());
    assert!(tokio::join!(add_key(&full), grant_later(&full)).0, "a later offer is awaited");
}

/// The arguments of the edit do not show its growth, so the leader measures it.
#[tokio::test(start_paused = true)]
async fn a_wildcard_edit_gets_the_room_of_expired_keys_and_more_quota() {
    for policy in [EvictionPolicy::NoEviction, EvictionPolicy::Lru] {
        let (cluster, leader) = start(policy, 0).await;
        for key in ["a", "b"] {
            write(&leader, redis(&format!("json.set {key} $ [{}]", ["0"; 1_000].join(",")))).await;
        }
        let widen = |key| redis(&format!(r#"json.set {key} $[*] "{}""#, "x".repeat(500)));
        expire_keys(&leader).await;
        write(&leader, widen("a")).await;
        leader.quota().follow(LimitPlan { may_grow: true, ..PLAN }, Vec::new());
        let controller = async {
            while leader.quota().demand() <= LIMIT {
                leader.quota().demand_changed().await;
            }
            leader.quota().follow(LimitPlan { bytes_max: 2 * LIMIT, ..PLAN }, Vec::new());
        };
        let asked = tokio::time::timeout_at(soon(), controller);
        let (reply, asked) = futures_util::future::join(write(&leader, widen("b")), asked).await;
        let stats = stats(&leader);
        assert!(
            asked.is_ok() && stats.bytes > LIMIT && stats.evictions == 0,
            "{reply:?}: {stats:?}"
        );
        cluster.wait_equal().await;
        cluster.shutdown().await;
    }
}
