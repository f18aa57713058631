//! While the cluster has room, neither a fast writer nor an operator's command evicts; and slots move under any writes.

use std::cell::Cell;

use futures_util::future::join_all;
use raftcache_client::{Batch, Client};
use raftcache_service::ReplicaStatus;
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;

use crate::backup::connect;
use crate::moves::moving;
use crate::orders::{ask, raftcache};
use crate::{half_a_turn, turn};

const MIB: u64 = 1 << 20;
/// Bytes of a page: 128 of them take one mebibyte of a shard.
const PAGE: usize = 8 * 1024 - 80;
const WRITERS: usize = 16;

/// Four shards of 2 MiB.
async fn small(durability: &'static str) -> (ProcessCluster, Client) {
    let flags = &["--shard-size-max", "2MiB"];
    let cluster = ProcessCluster::start(Shape { shards: 4, flags, ..Shape::new(durability) }).await;
    let client = connect(&cluster).await;
    (cluster, client)
}

/// Writes pages as fast as the cluster takes them.
async fn write(client: &Client, prefix: &str, pages: usize) {
    let writer = async |first: usize| {
        for n in (first..pages).step_by(WRITERS) {
            client.set(format!("{prefix}{n}"), vec![b'p'; PAGE]).await.unwrap();
        }
    };
    join_all((0..WRITERS).map(writer)).await;
}

async fn missing(client: &Client, prefix: &str, pages: usize) -> usize {
    let mut missing = 0;
    for n in 0..pages {
        missing += usize::from(client.get(format!("{prefix}{n}")).await.unwrap().is_none());
    }
    missing
}

/// The replicas of shards on the first node.
async fn shards(cluster: &ProcessCluster) -> Vec<ReplicaStatus> {
    let mut replicas = cluster.status(0).await.status.replicas;
    replicas.retain(|replica| replica.group.shard().is_some());
    replicas
}

/// The number of the shard that holds most.
async fn fullest(cluster: &ProcessCluster) -> String {
    cluster.converged().await;
    let fullest = shards(cluster).await.into_iter().max_by_key(|replica| replica.bytes).unwrap();
    fullest.group.shard().unwrap().0.to_string()
}

/// Waits until the limits of so many shards are within the memory of a node.
async fn within_budget(cluster: &ProcessCluster, count: usize) {
    until("the limits fit the node", FORMS, async || {
        let shards = shards(cluster).await;
        let limits: u64 = shards.iter().map(|replica| replica.bytes_max).sum();
        (shards.len() == count && limits <= count as u64 * 2 * MIB).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fast_writer_to_one_hash_tag_uses_what_other_shards_leave() {
    let _turn = turn().await;
    let (cluster, client) = small("memory").await;
    write(&client, "{hot}:", 700).await;
    assert_eq!(missing(&client, "{hot}:", 700).await, 0);
    within_budget(&cluster, 4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hash_tag_larger_than_a_new_shard_moves_whole() {
    let _turn = half_a_turn().await;
    let (cluster, client) = small("wal").await;
    // Its slot is in the upper half of its shard. Twice the tag is more than the cluster has.
    write(&client, "{acme}:", 640).await;
    let first = fullest(&cluster).await;
    raftcache(&cluster, 0, &["shard", "split-hot", &first]);
    assert_ne!(fullest(&cluster).await, first);
    assert_eq!(missing(&client, "{acme}:", 640).await, 0);
    raftcache(&cluster, 0, &["shard", "remove", &fullest(&cluster).await]);
    within_budget(&cluster, 4).await;
    assert_eq!(missing(&client, "{acme}:", 640).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hash_tag_that_fills_the_largest_quota_moves_under_writes() {
    let _turn = turn().await;
    let flags = &["--shard-size-max", "2MiB", "--set", "raft.snapshot_rate_max=8MiB"];
    let cluster =
        ProcessCluster::start(Shape { nodes: 1, shards: 6, flags, ..Shape::new("memory") }).await;
    let client = connect(&cluster).await;
    write(&client, "{acme}:", 1_100).await;
    raftcache(&cluster, 0, &["shard", "remove", &fullest(&cluster).await, "--no-wait"]);
    let moved = until("the slots have moved", FORMS, async || (!moving(&cluster).1).then_some(()));
    let writes = async {
        loop {
            write(&client, "{acme}:", 1_100).await;
        }
    };
    tokio::select! { () = moved => {}, () = writes => {} }
    assert!(missing(&client, "{acme}:", 1_100).await < 200, "1,024 fit, and it evicted ahead");
}

/// What a command says that is refused for want of room.
fn refusal(cluster: &ProcessCluster, args: &[&str]) -> String {
    let output = ask(cluster, 0, args);
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(
        output.status.code() == Some(2) && said.contains("--allow-eviction"),
        "{args:?}: {said}"
    );
    said
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_whose_keys_do_not_fit_the_others_is_removed_only_with_the_flag() {
    let _turn = half_a_turn().await;
    let (cluster, client) = small("memory").await;
    write(&client, "page ", 896).await;
    let said = refusal(&cluster, &["shard", "remove", "1"]);
    assert!(
        said.contains("the keys take 7MiB, and the shards would have 6MiB (3 of 2MiB)"),
        "{said}"
    );
    assert_eq!((moving(&cluster).1, missing(&client, "page ", 896).await), (false, 0));
    raftcache(&cluster, 0, &["shard", "remove", "1", "--allow-eviction"]);
    until("the keys fit", FORMS, async || {
        let bytes: u64 = shards(&cluster).await.iter().map(|replica| replica.bytes).sum();
        (bytes <= 6 * MIB).then_some(())
    })
    .await;
    assert!(
        missing(&client, "page ", 896).await <= 128 + 3 * 16,
        "the difference, to a step a shard"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_evicts_only_with_the_flag() {
    let _turn = half_a_turn().await;
    let (first, client) = small("memory").await;
    write(&client, "{acme}:", 640).await;
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().to_str().unwrap();
    raftcache(&first, 0, &["backup", "create", dir]);
    drop((first, client));

    let (cluster, client) = small("wal").await;
    let restore = ["backup", "restore", dir];
    assert!(raftcache(&cluster, 0, &restore).starts_with("restored 640 keys"));
    assert_eq!(missing(&client, "{acme}:", 640).await, 0);
    assert!(
        raftcache(&cluster, 0, &restore).contains("640 were there already"),
        "they need no room"
    );

    for n in 0..640 {
        client.delete(format!("{{acme}}:{n}")).await.unwrap();
    }
    write(&client, "page ", 512).await;
    let said = refusal(&cluster, &restore);
    assert!(said.contains("the keys take 9MiB, and the shards would have 8MiB"), "{said}");
    assert_eq!(missing(&client, "{acme}:", 640).await, 640, "nothing was written");
    let said = raftcache(&cluster, 0, &[&restore[..], &["--allow-eviction"]].concat());
    assert!(said.contains("keys were EVICTED"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_evicts_only_with_the_flag() {
    let _turn = half_a_turn().await;
    let (mut cluster, client) = small("wal").await;
    write(&client, "{acme}:", 640).await;
    let shard = fullest(&cluster).await;
    for at in [0, 1] {
        cluster.stop(at).await;
        std::fs::remove_dir_all(cluster.data_dir(at).join("wal")).unwrap();
    }
    (0..2).for_each(|at| cluster.launch(at));
    cluster.all_ready().await;
    // A closed shard keeps its room, and takes only one recovery.
    raftcache(&cluster, 0, &["shard", "recover", "--empty"]);
    let recover = ["shard", "recover", &shard, "--from", "3"];
    let said = until("the survivor is set aside, and read", FORMS, async || {
        let output = ask(&cluster, 0, &recover);
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    })
    .await;
    assert!(said.contains("has recovered 640 keys"), "{said}");
    assert_eq!(missing(&client, "{acme}:", 640).await, 0);
    assert!(
        raftcache(&cluster, 0, &recover).contains("640 were there already"),
        "they need no room"
    );

    for n in 0..640 {
        client.delete(format!("{{acme}}:{n}")).await.unwrap();
    }
    write(&client, "page ", 512).await;
    let said = refusal(&cluster, &recover);
    assert!(said.contains("the keys take 9MiB, and the shards would have 8MiB"), "{said}");
    let said = raftcache(&cluster, 0, &[&recover[..], &["--allow-eviction"]].concat());
    assert!(said.contains("keys were EVICTED"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_that_is_cancelled_does_not_exit_with_0() {
    let _turn = half_a_turn().await;
    let flags = &["--set", "raft.snapshot_rate_max=1MiB"];
    let cluster =
        ProcessCluster::start(Shape { nodes: 1, shards: 4, flags, ..Shape::new("memory") }).await;
    let client = connect(&cluster).await;
    // Far more than is sent until the order is cancelled. It is in the last slot, which both orders have to move.
    assert_eq!(raftcache_core::types::slot::slot_of(b"t11021").0, 16_383);
    for n in 0..30 {
        client.set(format!("{{t11021}}:{n}"), vec![b'v'; 1_000_000]).await.unwrap();
    }
    let shard = fullest(&cluster).await;
    // In this order: a cancelled removal may leave too few slots to split.
    for command in ["split-hot", "remove"] {
        let output = std::thread::scope(|scope| {
            let waits = scope.spawn(|| ask(&cluster, 0, &["shard", command, &shard]));
            while !waits.is_finished() {
                if moving(&cluster).1 {
                    raftcache(&cluster, 0, &["migrations", "--cancel"]);
                }
            }
            waits.join().unwrap()
        });
        let said = String::from_utf8(output.stderr).unwrap();
        assert!(
            output.status.code() == Some(3) && said.contains("was cancelled"),
            "{command}: {said}"
        );
    }
}

/// Adds a shard to one whose keys are overwritten faster than slots may be sent.
async fn add_a_shard_under_writes(prefix: &str, keys: usize, command: [&str; 3]) {
    let _turn = half_a_turn().await;
    let flags = &["--set", "raft.snapshot_rate_max=2MiB"];
    let shape = Shape { nodes: 1, shards: 1, flags, ..Shape::new("memory") };
    let cluster = ProcessCluster::start(shape).await;
    let client = connect(&cluster).await;
    let overwrite = async |round: u8| {
        for first in (0..keys).step_by(50) {
            let mut batch = Batch::new();
            (first..first + 50)
                .for_each(|n| _ = batch.set(format!("{prefix}{n}"), vec![round; 4096]));
            client.batch(&batch).await.into_iter().for_each(|done| _ = done.unwrap());
        }
    };
    overwrite(0).await;
    raftcache(&cluster, 0, &[&command[..], &["--no-wait"]].concat());
    let round = Cell::new(0u8);
    until("the slots have moved", FORMS, async || {
        round.set(round.get().wrapping_add(1));
        overwrite(round.get()).await;
        (!moving(&cluster).1).then_some(())
    })
    .await;
    assert!(shards(&cluster).await[1].keys >= keys as u64 / 3, "the new shard has keys");
    for n in 0..keys {
        let found = client.get(format!("{prefix}{n}")).await.unwrap().expect("it is there");
        assert_eq!(found.value.as_bytes(), [round.get(); 4096], "key {n}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slots_move_although_writes_outrun_them() {
    add_a_shard_under_writes("key ", 4_000, ["shard", "add", "1"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_hash_tag_moves_although_writes_outrun_it() {
    add_a_shard_under_writes("{acme}:", 1_500, ["shard", "split-hot", "0"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn noeviction_keeps_all_keys_through_lower_limits_and_a_move() {
    let _turn = half_a_turn().await;
    let flags = &["--shard-size-max", "16MiB"];
    let cluster =
        ProcessCluster::start(Shape { nodes: 1, shards: 2, flags, ..Shape::new("memory") }).await;
    let client = connect(&cluster).await;
    // Each shard holds more than one of 1 MiB may stage.
    write(&client, "page:", 1_400).await;
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().to_str().unwrap();
    raftcache(&cluster, 0, &["backup", "create", dir]);
    for wrong in [&["eviction", "set", "newest"][..], &["eviction", "set", "--size", "1KiB"]] {
        assert!(!ask(&cluster, 0, wrong).status.success(), "{wrong:?}");
    }
    // The handles of all pages fit two shards, and not one.
    assert!(
        raftcache(
            &cluster,
            0,
            &["eviction", "set", "--shard-size", "16MiB", "--shard-memory", "256KiB"]
        )
        .contains("256KiB")
    );
    let refused = ask(&cluster, 0, &["shard", "remove", "1"]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("cannot spill"), "{refused:?}");
    raftcache(&cluster, 0, &["backup", "restore", dir]);
    raftcache(&cluster, 0, &["eviction", "set", "--shard-memory", "0"]);
    raftcache(&cluster, 0, &["eviction", "set", "noeviction", "--entries", "100"]);
    assert!(raftcache(&cluster, 0, &["eviction", "show"]).contains("noeviction"));
    let (_, metrics) = cluster.page(0, "/metrics").await;
    assert!(metrics.contains("raftcache_cluster_eviction_info{policy=\"noeviction\"} 1\n"));
    assert!(metrics.contains("raftcache_cluster_max_entries 100\n"));

    client.delete("page:0").await.unwrap();
    client.set("page:0", "again").await.unwrap_err();
    let refused = ask(&cluster, 0, &["backup", "restore", dir]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("limit in entries"), "{refused:?}");

    raftcache(&cluster, 0, &["eviction", "set", "--size", "2MiB"]);
    raftcache(&cluster, 0, &["shard", "remove", "1", "--allow-eviction"]);
    assert_eq!(missing(&client, "page:", 1_400).await, 1);
}
