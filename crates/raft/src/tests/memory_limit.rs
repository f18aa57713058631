//! A group whose limit follows a quota: it evicts only when no more memory is to be had.

use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::task;
use raftcache_core::shard::machine::{Machine, MachineStats};
use raftcache_core::types::{
    Command, Consistency, EvictionPolicy, Expiry, Migrate, MigrationId, MigrationStep, Outcome,
    Refusal, Reply, RoutingEpoch, SetEviction, Slot, SlotSet,
};
use tokio::time::sleep;

use super::expired_room::redis;
use crate::batcher::limit::HOLD_MAX;
use crate::settings::RaftSettings;
use crate::shard_group::{LimitPlan, ShardGroup};
use crate::testing::kit::{Cluster, get, put, set, soon};

const FIRST: u64 = 1 << 20;
const STEP: u64 = FIRST / 16;
/// Values that fill the first limit to less than one of them.
const FULL: usize = 252;

fn value() -> String {
    "v".repeat(4_080)
}

fn plan(bytes_max: u64, may_grow: bool) -> LimitPlan {
    LimitPlan {
        bytes_max,
        step: STEP,
        may_grow,
        may_claim: false,
        keeps_limit: false,
        is_floor: false,
        epoch: Default::default(),
    }
}

fn stats(group: &ShardGroup) -> MachineStats {
    group.replica().with_machine(Machine::stats)
}

async fn full(may_grow: bool) -> (Cluster, ShardGroup) {
    let cluster = Cluster::start(RaftSettings::default(), FIRST).await;
    cluster
        .groups
        .values()
        .for_each(|group| group.quota().follow(plan(FIRST, may_grow), Vec::new()));
    let (_, leader) = cluster.leader(&[]).await;
    for n in 0..FULL {
        put(&leader, &format!("k{n}"), &value()).await.unwrap();
    }
    assert_eq!(stats(&leader).evictions, 0);
    (cluster, leader)
}

#[tokio::test(start_paused = true)]
async fn writes_wait_for_a_slow_controller_and_none_is_evicted_or_shed() {
    let (cluster, leader) = full(true).await;
    let asked = leader.clone();
    let controller = task::spawn("controller", async move {
        let mut quota = FIRST;
        loop {
            asked.quota().demand_changed().await;
            while asked.quota().demand() > quota {
                sleep(Duration::from_millis(300)).await;
                quota += STEP;
                asked.quota().follow(plan(quota, true), Vec::new());
            }
        }
    });
    let value = value();
    let writes = (0..150).map(async |n| put(&leader, &format!("more {n}"), &value).await);
    join_all(writes).await.into_iter().for_each(Result::unwrap);
    controller.abort();
    let stats = stats(&leader);
    assert_eq!((stats.keys, stats.evictions), (FULL as u64 + 150, 0));
    assert_eq!(stats.bytes_max, stats.bytes.next_multiple_of(STEP), "no more than it needs");
    cluster.wait_equal().await;
}

#[tokio::test(start_paused = true)]
async fn without_a_supply_a_full_shard_evicts_at_once() {
    let (_cluster, leader) = full(false).await;
    let began = now();
    put(&leader, "more", &value()).await.unwrap();
    assert!(stats(&leader).evictions > 0 && began.elapsed() < HOLD_MAX / 10);
}

#[tokio::test(start_paused = true)]
async fn a_controller_that_does_not_answer_costs_one_wait() {
    let (_cluster, leader) = full(true).await;
    let (began, early) = (now(), vec![set("early", &value(), Expiry::Never)]);
    let refused = leader.write(early, now() + HOLD_MAX / 2).await.unwrap_err();
    assert_eq!((refused.outcome(), stats(&leader).evictions), (Outcome::Rejected, 0));
    for n in 0..50 {
        put(&leader, &format!("more {n}"), &value()).await.unwrap();
    }
    assert!((HOLD_MAX..2 * HOLD_MAX).contains(&began.elapsed()), "{:?}", began.elapsed());
    assert_eq!(get(&leader, "early", Consistency::Linearizable).await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn only_a_quota_that_grows_makes_writes_wait_again() {
    let (_cluster, leader) = full(true).await;
    let (began, value) = (now(), value());
    for n in 0..4 {
        put(&leader, &format!("more {n}"), &value).await.unwrap();
        leader.quota().follow(plan(FIRST - n * STEP, true), Vec::new());
    }
    assert!(began.elapsed() < 2 * HOLD_MAX, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_read_of_a_key_that_is_due_does_not_wait_behind_held_writes() {
    let (_cluster, leader) = full(true).await;
    leader.write(vec![set("brief", "v", Expiry::AfterMs(100))], soon()).await.unwrap();
    let (began, value) = (now(), value());
    let read = async {
        sleep(Duration::from_millis(500)).await;
        assert_eq!(get(&leader, "brief", Consistency::Linearizable).await, Ok(None));
        began.elapsed()
    };
    let (written, read_after) = tokio::join!(put(&leader, "more", &value), read);
    assert!(written.is_ok() && read_after < HOLD_MAX / 2, "{written:?}, {read_after:?}");
}

#[tokio::test(start_paused = true)]
async fn a_smaller_quota_lowers_the_limit_only_to_what_the_shard_holds() {
    let cluster = Cluster::start(RaftSettings::default(), FIRST).await;
    let (_, leader) = cluster.leader(&[]).await;
    let value = value();
    for n in 0..FULL / 2 {
        put(&leader, &format!("k{n}"), &value).await.unwrap();
    }
    let before = stats(&leader);
    leader.quota().follow(plan(FIRST / 4, false), Vec::new());
    cluster.until("the limit falls", |_| stats(&leader).bytes_max < FIRST).await;
    let after = stats(&leader);
    assert_eq!((after.bytes_max, after.evictions), (FIRST / 2, before.evictions));
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_holds_its_first_write_too() {
    let (mut cluster, leader) = full(true).await;
    let old = leader.leader().unwrap();
    cluster.crash(old).await;
    let (_, leader) = cluster.leader(&[old]).await;
    let more = vec![set("more", &value(), Expiry::Never)];
    leader.write(more, now() + HOLD_MAX / 2).await.unwrap_err();
    assert_eq!(stats(&leader).evictions, 0);
}

#[tokio::test(start_paused = true)]
async fn a_plan_from_before_the_cache_grew_does_not_lower_the_limit() {
    let (_cluster, leader) = full(false).await;
    leader.quota().follow(LimitPlan { step: 2 * STEP, ..plan(2 * FIRST, false) }, Vec::new());
    let grown = SetEviction { shard_bytes: 2 * FIRST, ..SetEviction::default() };
    leader.write(vec![Command::SetEviction(grown).into()], soon()).await.unwrap();
    leader.quota().follow(plan(FIRST, false), Vec::new());
    put(&leader, "more", &value()).await.unwrap();
    assert_eq!((stats(&leader).bytes_max, stats(&leader).evictions), (2 * FIRST, 0));
}

/// A shard full of cache entries, which has given half of its quota away.
async fn donor(may_claim: bool) -> (Cluster, ShardGroup) {
    let (cluster, leader) = full(false).await;
    let policy = SetEviction { policy: EvictionPolicy::VolatileCacheLru, ..SetEviction::default() };
    leader.write(vec![Command::SetEviction(policy).into()], soon()).await.unwrap();
    leader.quota().follow(LimitPlan { may_claim, ..plan(FIRST / 2, false) }, Vec::new());
    (cluster, leader)
}

/// Pushes jobs until one is refused. Returns the kept bytes.
async fn fill_queue(leader: &ShardGroup) -> u64 {
    for number in 0.. {
        let push = redis(&format!("lpush jobs{} {}", number % 16, value()));
        if let [Reply::Refused(refusal)] = &leader.write(vec![push], soon()).await.unwrap()[..] {
            assert_eq!(*refusal, Refusal::OutOfMemory);
            break;
        }
    }
    leader.replica().with_machine(Machine::kept_bytes)
}

fn assert_fills(kept: u64, quota: u64) {
    assert!((quota - STEP..=quota).contains(&kept), "{kept} bytes kept, with a quota of {quota}");
}

/// INV-8.
#[tokio::test(start_paused = true)]
async fn kept_keys_do_not_replace_the_cache_entries_above_the_quota() {
    for may_claim in [false, true] {
        let (cluster, leader) = donor(may_claim).await;
        assert_fills(fill_queue(&leader).await, FIRST / 2);
        cluster.wait_equal().await;
        cluster.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_cache_entry_may_take_the_room_above_the_quota() {
    let (_cluster, leader) = donor(false).await;
    let kept = || leader.replica().with_machine(Machine::kept_bytes);
    for number in (0..).take_while(|_| kept() + STEP * 3 / 4 < FIRST / 2) {
        let push = redis(&format!("lpush jobs{} {}", number % 16, value()));
        let replies = leader.write(vec![push], soon()).await.unwrap();
        assert!(matches!(replies[..], [Reply::Resp(_)]), "{replies:?}");
    }
    put(&leader, "page", &"v".repeat(STEP as usize)).await.unwrap();
    assert!(get(&leader, "page", Consistency::Quorum).await.unwrap().is_some());
    assert_eq!(stats(&leader).bytes_max, FIRST);
}

#[tokio::test(start_paused = true)]
async fn kept_keys_grow_beyond_a_floor_up_to_the_limit() {
    let (_cluster, leader) = donor(false).await;
    leader.quota().follow(LimitPlan { is_floor: true, ..plan(FIRST / 2, false) }, Vec::new());
    let kept = fill_queue(&leader).await;
    assert!(kept > FIRST * 3 / 4, "{kept} bytes kept");
}

#[tokio::test(start_paused = true)]
async fn a_write_beyond_the_quota_waits_for_its_claim_before_the_limit_falls() {
    let (_cluster, leader) = donor(true).await;
    let controller = async {
        while leader.quota().room() == 0 {
            leader.quota().demand_changed().await;
        }
        assert_eq!(stats(&leader).bytes_max, FIRST);
        leader.quota().follow(plan(FIRST * 3 / 4, false), Vec::new());
    };
    let (kept, ()) = tokio::join!(Box::pin(fill_queue(&leader)), controller);
    assert_fills(kept, FIRST * 3 / 4);
}

/// INV-8. Apply does not lower the limit while slots are staged.
#[tokio::test(start_paused = true)]
async fn a_write_beyond_the_quota_waits_for_the_end_of_a_migration() {
    let (_cluster, leader) = donor(false).await;
    let migrate = async |migration, step| {
        let (migration, epoch) = (MigrationId(migration), RoutingEpoch(1));
        let mut slots = SlotSet::empty();
        slots.insert(Slot(0));
        let step = Command::Migrate(Migrate { migration, slots, epoch, step });
        assert_eq!(leader.write(vec![step.into()], soon()).await.unwrap(), [Reply::Done]);
    };
    migrate(1, MigrationStep::Fence).await;
    migrate(1, MigrationStep::Drop).await;
    migrate(2, MigrationStep::Begin).await;
    let source = async {
        while leader.quota().room() == 0 {
            leader.quota().demand_changed().await;
        }
        migrate(2, MigrationStep::Discard).await;
    };
    let (kept, ()) = tokio::join!(Box::pin(fill_queue(&leader)), Box::pin(source));
    assert_fills(kept, FIRST / 2);
}
