//! The situations in which etcd's watches broke their promises, by the numbers of its bug reports. A `Resync` passes only
//! where the ring has lost the changes.

use std::time::Duration;

use bytes::Bytes;
use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::machine::{ChangeShards, Order};
use raftcache_core::feed::{Cursor, Effect, EffectKind, FeedEvent};
use raftcache_core::types::{Command, Condition, Delete, NodeId, ShardId};
use raftcache_jepsen::check::watch_promises::{Coverage, verify};
use raftcache_service::feed::{WatchStart, WatchUpdate};
use tokio::time::{sleep, timeout_at};

use super::recorded::{PATIENCE, PREFIX, WatchRun, options};
use crate::capacity::gathered::{self, GATHER_AND_SPREAD, change_layout};
use crate::cluster::Cluster;
use crate::disks::{ask, put};
use crate::plan::Plan;
use crate::run::{equal, formed, in_virtual_time, started};

const SMALL_RING_BYTES: usize = 128 << 10;
const SECOND: Duration = Duration::from_secs(1);

fn plan(shards: u16) -> Plan {
    Plan::steady(5, shards)
}

/// Runs a test, and checks the promises.
fn simulate(plan: Plan, test: impl AsyncFnOnce(&WatchRun)) -> Coverage {
    let seed = plan.seed;
    let run = async {
        let run = WatchRun::new(started(plan).await.unwrap());
        test(&run).await;
        run.history.take()
    };
    let (history, panics) = in_virtual_time(seed, Box::pin(run));
    assert!(panics.is_empty(), "{panics:?}");
    verify(&history).unwrap()
}

fn assert_complete(coverage: Coverage) {
    let Coverage { expected, delivered, resyncs, .. } = coverage;
    assert!(expected > 0 && delivered == expected && resyncs == 0, "{coverage:?}");
}

#[test]
fn etcd_15220_progress_overtakes_no_event() {
    assert_complete(simulate(plan(3), async |run| {
        let (mut client, mut watcher) = (run.client(1), run.watcher(0, 3, false));
        client.through = vec![1, 2];
        watcher.catch_up().await;
        // Events wait in the watcher's queue while progress is due.
        run.padding.set(8 << 10);
        for _ in 0..8 {
            run.write_all(&mut client).await;
            sleep(SECOND / 4).await;
        }
        watcher.catch_up().await;
        // They wait in the rings, and the watcher reads slowly.
        watcher.move_to(3);
        for _ in 0..8 {
            watcher.read(now() + PATIENCE).await.unwrap();
            sleep(SECOND).await;
        }
        // They have not reached the watcher's node.
        run.padding.set(0);
        run.cluster.network.set_slow(NodeId(3), SECOND / 20..SECOND / 5);
        tokio::join!(run.write_all(&mut client), watcher.read_for(5 * SECOND));
        run.cluster.isolate(3);
        run.write_all(&mut client).await;
        watcher.read_for(2 * SECOND).await;
        run.cluster.network.heal();
        watcher.catch_up().await;
    }));
}

#[test]
fn etcd_15271_a_node_that_was_cut_off_takes_no_watcher_back_in_time() {
    assert_complete(simulate(plan(3), async |run| {
        let (mut client, mut resumed) = (run.client(1), run.watcher(0, 1, false));
        client.through = vec![1, 2];
        // This watcher keeps the node's shared reader at the old position.
        let mut resident = run.watcher(1, 3, false);
        tokio::join!(resumed.catch_up(), resident.catch_up());
        run.write_all(&mut client).await;
        run.cluster.isolate(3);
        run.write_all(&mut client).await;
        resumed.catch_up().await;
        resumed.save();
        resumed.move_to(3);
        let (mut new, mut listing) = (run.watcher(2, 3, false), run.watcher(3, 3, true));
        let heal = async {
            sleep(3 * SECOND).await;
            run.cluster.network.heal();
        };
        tokio::join!(heal, resumed.catch_up(), new.catch_up(), listing.catch_up());
        run.write_all(&mut client).await;
        tokio::join!(resident.catch_up(), resumed.catch_up(), new.catch_up(), listing.catch_up());
    }));
}

#[test]
fn etcd_17247_no_event_comes_twice_across_resumes_moves_and_a_failover() {
    assert_complete(simulate(plan(2), async |run| {
        let (mut client, cluster) = (run.client(1), &run.cluster);
        let (mut resident, mut roaming) = (run.watcher(0, 1, false), run.watcher(1, 2, false));
        tokio::join!(resident.catch_up(), roaming.catch_up());
        cluster.network.set_duplicates(Duration::ZERO..SECOND / 10);
        let changes = async {
            let split = Order::ChangeShards(ChangeShards::Split { shard: ShardId(0), shards: 3 });
            let until = now() + PATIENCE;
            cluster.life(1).unwrap().service.order(split, until).await.unwrap();
            while cluster.slots_left() > 0 {
                assert!(now() < until, "liveness: slots still move");
                run.write_all(&mut client).await;
            }
            assert!(!cluster.table().unwrap().owned_by(ShardId(2)).is_empty());
            run.write_all(&mut client).await;
            let (leader, _) = cluster
                .groups()
                .into_iter()
                .find(|(_, group)| group.replica().is_leader())
                .unwrap();
            cluster.crash(leader);
            run.write_all(&mut client).await;
        };
        let roam = async {
            while roaming.read(now() + PATIENCE).await.is_some() {
                roaming.move_on();
                sleep(SECOND / 100).await;
            }
        };
        tokio::select! {
            biased;
            () = changes => {}
            _ = async { tokio::join!(roam, resident.read_for(PATIENCE)) } => panic!("liveness: no updates"),
        }
        tokio::join!(resident.catch_up(), roaming.catch_up());
    }));
}

#[test]
fn etcd_17529_a_starved_stream_gets_a_resync_and_holds_nobody_up() {
    let coverage = simulate(Plan { feed_ring_size: SMALL_RING_BYTES, ..plan(1) }, async |run| {
        let mut client = run.client(1);
        let (mut starved, mut other) = (run.watcher(0, 1, false), run.watcher(1, 1, false));
        tokio::join!(starved.catch_up(), other.catch_up());
        run.padding.set(32 << 10);
        for _ in 0..200 {
            assert!(run.write(&mut client, 0).await);
            other.read_for(SECOND / 20).await;
        }
        starved.catch_up().await;
        assert!(run.write(&mut client, 0).await);
        tokio::join!(starved.catch_up(), other.catch_up());
    });
    assert!(coverage.resyncs == 1 && coverage.delivered > 201, "{coverage:?}");
}

/// The keys that were deleted after `cursor`, or `None` for a `Resync`.
async fn deletes_after(cluster: &Cluster, node: u64, cursor: &Cursor) -> Option<Vec<Bytes>> {
    let (life, began) = (cluster.life(node).unwrap(), now());
    let options = options(WatchStart::Cursor(cursor.clone()));
    let mut watch = Box::pin(life.service.watch(options, began, began + PATIENCE)).await.unwrap();
    let mut keys = Vec::new();
    loop {
        let events = match timeout_at(began + PATIENCE, watch.next()).await.unwrap().unwrap() {
            WatchUpdate::Progress { as_of } if as_of > began => return Some(keys),
            WatchUpdate::Progress { .. } => continue,
            WatchUpdate::Changes(events) => events,
        };
        for event in events {
            match event {
                FeedEvent::Change { effect: Effect::Key(effect), .. }
                    if effect.kind == EffectKind::Delete =>
                {
                    keys.push(effect.key)
                }
                FeedEvent::Resync { .. } if keys.is_empty() => return None,
                other => panic!("{other:?}"),
            }
        }
    }
}

/// Deletes long keys one by one, and calls `before` with the number of each. Then resumes directly before each delete, so
/// one cursor lies at the ring's floor and one just below it.
async fn resume_before_each_delete(cluster: &Cluster, count: usize, before: impl AsyncFn(usize)) {
    let keys = Vec::from_iter((0..count).map(|number| format!("{PREFIX}{number:01000}")));
    for key in &keys {
        put(cluster, 1, key, "1").await.unwrap();
    }
    let mut cursors = Vec::new();
    for (number, key) in keys.iter().enumerate() {
        before(number).await;
        let life = cluster.life(1).unwrap();
        let watch = life.service.watch(options(WatchStart::Now), now(), now() + PATIENCE);
        cursors.push(Box::pin(watch).await.unwrap().cursor());
        let delete = Delete { key: key.clone().into(), condition: Condition::Always };
        ask(cluster, 1, Command::Delete(delete).into()).await.unwrap();
    }
    let mut resyncs = 0;
    for (number, cursor) in cursors.iter().enumerate() {
        match deletes_after(cluster, 1 + number as u64 % 3, cursor).await {
            Some(deleted) => {
                assert!(deleted == keys[number..], "cursor {number} got {} deletes", deleted.len())
            }
            None => resyncs += 1,
        }
    }
    assert!(0 < resyncs && resyncs < count, "the floor was not met: {resyncs} resyncs");
}

#[test]
fn etcd_18089_no_delete_is_lost_at_the_floor_of_a_full_ring() {
    simulate(Plan { feed_ring_size: SMALL_RING_BYTES, ..plan(1) }, async |run| {
        resume_before_each_delete(&run.cluster, 160, async |_| {}).await;
    });
}

#[test]
fn etcd_19179_no_delete_is_lost_at_the_index_of_a_snapshot() {
    simulate(plan(1), async |WatchRun { cluster, book, .. }| {
        let compact_and_restart = async |number| match number {
            3 => {
                equal(cluster, book).await.unwrap();
                for (_, group) in cluster.groups() {
                    group.replica().snapshot_now(now() + PATIENCE).await.unwrap();
                    group.replica().purge_to_snapshot().await.unwrap();
                }
            }
            6 => {
                cluster.restart(&cluster.ids()).await;
                formed(cluster).await.unwrap();
            }
            _ => {}
        };
        resume_before_each_delete(cluster, 9, compact_and_restart).await;
    });
}

#[test]
fn no_event_is_lost_or_repeated_while_slots_gather_and_spread() {
    assert_complete(simulate(gathered::plan(5, 64 << 20), async |run| {
        let mut client = run.client(1);
        let (mut resident, mut resumed) = (run.watcher(0, 1, false), run.watcher(1, 2, false));
        tokio::join!(resident.catch_up(), resumed.catch_up());
        // It begins once the slots are gathered.
        let mut listing = run.watcher(2, 3, true);
        for change in GATHER_AND_SPREAD {
            tokio::join!(
                Box::pin(change_layout(&run.cluster, change)),
                run.write_all(&mut client),
                resident.read_for(SECOND)
            );
            listing.catch_up().await;
            run.write_all(&mut client).await;
            resumed.move_on();
            tokio::join!(resident.catch_up(), resumed.catch_up(), listing.catch_up());
        }
    }));
}
