//! Ticks: at most one log entry in 2 ms however many reads meet due keys; one in 10 s while something has a
//! deadline, and none for those who read it.

use std::time::Duration;

use bytes::Bytes;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::task;
use raftcache_core::types::{Consistency, Expiry};
use raftcache_raft::testing::kit::{Cluster, Options};
use raftcache_raft::testing::workload::{read, set, within};

#[tokio::test(start_paused = true)]
async fn readers_make_no_entries_while_nothing_is_due() {
    let cluster = Cluster::with(Options::bare(5, 8 << 20)).await;
    let (_, leader) = cluster.leader(&[]).await;
    let keys: Vec<Bytes> = (0..100).map(|i| Bytes::from(format!("key-{i}"))).collect();
    let far = Expiry::AfterMs(3_600_000);
    let writes = keys.iter().map(|key| set(key.clone(), "v", far)).collect();
    leader.write(writes, within(5)).await.unwrap();
    cluster.wait_same_index().await;
    let before = leader.replica().progress().last_index;
    let end = now() + Duration::from_secs(30);
    let mut reads = 0;
    while now() < end {
        let found = read(&leader, &keys, Consistency::Linearizable).await.unwrap();
        assert!(found.iter().all(Option::is_some));
        reads += found.len();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let entries = leader.replica().progress().last_index - before;
    println!("seed 5: {reads} reads of living keys in 30 s, {entries} log entries");
    assert!(entries <= 3, "one in 10 s while something ends, and none for the readers");
}

#[tokio::test(start_paused = true)]
async fn one_tick_in_2_ms_for_all_readers() {
    let cluster = Cluster::with(Options::bare(5, 8 << 20)).await;
    let (_, leader) = cluster.leader(&[]).await;
    // A key comes due every millisecond, twice as often as a tick may follow.
    let keys: Vec<Bytes> = (0..300).map(|i| Bytes::from(format!("key-{i}"))).collect();
    let writes = keys
        .iter()
        .enumerate()
        .map(|(i, key)| set(key.clone(), "v", Expiry::AfterMs(1_000 + i as u64)));
    leader.write(writes.collect(), within(5)).await.unwrap();
    // Time in which nothing is due would loosen the bound.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let (began, before) = (now(), leader.replica().progress().last_index);
    let readers: Vec<_> = (0..32)
        .map(|_| {
            let (leader, keys) = (leader.clone(), keys.clone());
            task::spawn("reader", async move {
                let mut reads = 0u64;
                loop {
                    let found = read(&leader, &keys, Consistency::Linearizable).await.unwrap();
                    reads += 1;
                    if found.iter().all(Option::is_none) {
                        return reads;
                    }
                }
            })
        })
        .collect();
    let mut reads = 0;
    for reader in readers {
        reads += reader.await.unwrap().expect("a reader does not panic");
    }
    let took = now() - began;
    let entries = leader.replica().progress().last_index - before;
    println!("seed 5: {reads} reads, {entries} log entries in {} ms", took.as_millis());
    assert!(entries >= 10, "the deadlines needed ticks");
    // The leader's periodic work adds a few.
    assert!(u128::from(entries) <= took.as_millis() / 2 + 10, "at most one in 2 ms");
}

#[tokio::test(start_paused = true)]
async fn a_key_that_has_just_expired_is_read_without_a_long_sleep() {
    let cluster = Cluster::with(Options::bare(5, 8 << 20)).await;
    let (_, leader) = cluster.leader(&[]).await;
    let keys = [Bytes::from("key")];
    for _ in 0..10 {
        leader
            .write(vec![set(keys[0].clone(), "v", Expiry::AfterMs(10))], within(5))
            .await
            .unwrap();
        tokio::time::sleep(Duration::from_millis(12)).await;
        let began = now();
        assert!(read(&leader, &keys, Consistency::Linearizable).await.unwrap()[0].is_none());
        assert!(now() - began <= Duration::from_millis(20), "{:?}", now() - began);
    }
}
