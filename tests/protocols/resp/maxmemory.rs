//! `maxmemory`, the limit in entries, and `CONFIG SET` of the policy and the size.

use crate::resp::client::{Reply, bulk, error, ok};
use crate::resp::nodes::Nodes;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_is_in_force_when_it_is_acknowledged() {
    let nodes = Nodes::start(1, |config| {
        let cluster = &mut config.cluster;
        (cluster.shards, cluster.shard_size_max, cluster.entries_max) = (2, 1 << 20, 11);
    })
    .await;
    let mut client = nodes.client(0).await;
    for n in 0..50 {
        assert_eq!(client.ask(&format!("SET k{n} v")).await, ok());
    }
    assert_eq!(client.ask("KEYS *").await.items().len(), 10, "each part is rounded down");
    let large = "v".repeat(2 << 20);
    assert_ne!(client.call(&["SET", "k49", &large]).await, ok());

    assert_eq!(client.ask("CONFIG SET maxmemory 8MB maxmemory-policy noeviction").await, ok());
    assert!(client.ask("SET another v").await.text().starts_with("OOM"));
    assert_eq!(client.call(&["SET", "k49", &large]).await, ok());

    let why = "ERR CONFIG SET failed (possibly related to argument 'maxmemory') - argument must be a memory value";
    assert_eq!(client.ask("CONFIG SET maxmemory -1").await, error(why));
    for refused in ["maxmemory 0", "maxmemory 2000gb", "maxmemory-policy lfu", "timeout 1"] {
        assert_ne!(client.ask(&format!("CONFIG SET maxmemory-policy lru {refused}")).await, ok());
    }
    let settings = ["maxmemory", "8388608", "maxmemory-policy", "noeviction"].map(bulk);
    assert_eq!(client.ask("CONFIG GET maxmemory*").await.items(), settings);
    assert!(client.ask("INFO memory").await.text().contains("maxmemory_policy:noeviction"));
    drop(client);
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_a_tier_the_cache_may_outgrow_the_memory_but_not_the_tier() {
    let nodes = Nodes::start(1, |config| {
        (config.cluster.shards, config.memory.process_max) = (2, 48 << 30);
        (config.tier.dir, config.tier.size_max) =
            (config.node.data_dir.with_extension("tier"), 200 << 30);
    })
    .await;
    assert_eq!(nodes.served[0].node().service().table().eviction.shard_memory, 8 << 30);
    let mut client = nodes.client(0).await;
    assert!(client.ask("CONFIG SET maxmemory 101gb").await.text().contains("tier.size_max"));
    assert_eq!(client.ask("CONFIG SET maxmemory 100gb").await, ok());
    drop(client);
    nodes.stop().await;
}

/// Not a multiple of the six shards.
const MAXMEMORY: u64 = 10 << 20;

async fn six_shards(policy: &str) -> Nodes {
    Nodes::start(1, |config| {
        let cluster = &mut config.cluster;
        (cluster.shards, cluster.shard_size_max, cluster.maxmemory) = (6, 0, MAXMEMORY);
        cluster.eviction = Some(policy.parse().unwrap());
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_key_can_use_most_of_maxmemory() {
    for policy in ["allkeys-lru", "noeviction", "volatile-cache-lru"] {
        let nodes = six_shards(policy).await;
        let mut client = nodes.client(0).await;
        let settings = ["maxmemory", "10485760", "maxmemory-policy", policy].map(bulk);
        assert_eq!(client.ask("CONFIG GET maxmemory*").await.items(), settings);
        for (key, bytes) in [("a", 30_000), ("b", 300_000), ("c", 3_000_000)] {
            assert_eq!(client.call(&["SET", key, &"v".repeat(bytes)]).await, ok(), "{policy}");
        }
        assert_eq!(client.ask("DEL a b c").await, Reply::Integer(3));
        let job = "j".repeat(100_000);
        for length in 1..=72 {
            assert_eq!(
                client.call(&["RPUSH", "queue", &job]).await,
                Reply::Integer(length),
                "{policy}"
            );
        }
        assert!(
            client.call(&["RPUSH", "queue", &job.repeat(5)]).await.text().contains("maxmemory")
        );
        drop(client);
        nodes.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_cache_evicts_for_a_large_value_and_under_pressure() {
    for policy in ["allkeys-lru", "volatile-cache-lru"] {
        evicts_for_a_large_value_and_under_pressure(policy).await;
    }
}

async fn evicts_for_a_large_value_and_under_pressure(policy: &str) {
    let nodes = six_shards(policy).await;
    let (mut client, node) = (nodes.client(0).await, nodes.served[0].node());
    let bytes = || node.service().status().replicas.iter().map(|of| of.bytes).sum::<u64>();
    for n in 0..300 {
        assert_eq!(client.call(&["SET", &n.to_string(), &"v".repeat(50_000)]).await, ok());
    }
    assert_eq!(client.call(&["SET", "large", &"v".repeat(4_000_000)]).await, ok());
    nodes.until("the other shards have evicted", || bytes() <= MAXMEMORY).await;
    node.controller().set_memory_pressure(8);
    nodes.until("they are half empty", || bytes() <= MAXMEMORY * 3 / 4).await;
    assert_eq!(client.ask("STRLEN large").await, Reply::Integer(4_000_000));
    drop(client);
    nodes.stop().await;
}
