//! `backup follow` says what it has not stored, and gets back to times that can be restored.

use std::fs;
use std::path::PathBuf;

use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;
use serde_json::Value;

use super::{Following, bases, listed, offline, restore};
use crate::backup::redis;
use crate::half_a_turn;

/// The segments of the oldest base.
fn segments(following: &std::path::Path) -> Vec<PathBuf> {
    let base = PathBuf::from(bases(following)[0]["location"].as_str().unwrap());
    let files = fs::read_dir(base.join("changes")).unwrap().map(|entry| entry.unwrap().path());
    let mut files =
        Vec::from_iter(files.filter(|it| it.extension().is_some_and(|it| it == "changes")));
    files.sort();
    files
}

/// INV-7.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_state_before_a_lost_majority_is_listed_and_restored() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape { shards: 2, ..Shape::new("memory") }).await;
    let following = Following::start(&cluster, &[]).await;
    redis(&cluster, "MSET a 1 b 2 c 3").await;
    following.caught_up().await;
    (0..3).for_each(|at| cluster.kill(at));
    (0..3).for_each(|at| cluster.launch(at));
    cluster.all_ready().await;
    following.caught_up().await;
    assert!(following.process.err().contains("lost the majority"), "{}", following.process.err());
    let dir = following.stop().await;
    let (code, text) = offline("verify", &dir, &["--until", "latest"]);
    assert!(code == 0 && text.contains("to restore the keys from before, use --until"), "{text}");
    assert_eq!(restore(&cluster, &dir, &listed(&dir, "flushes")[0]["unix_ms"], &[])["written"], 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replacement_cluster_is_followed_and_a_stop_without_it_fails() {
    let _turn = half_a_turn().await;
    let mut cluster =
        ProcessCluster::start(Shape { nodes: 1, shards: 1, ..Shape::new("wal") }).await;
    let mut following = Following::start(&cluster, &[]).await;
    cluster.kill(0);
    fs::remove_dir_all(cluster.data_dir(0)).unwrap();
    cluster.launch(0);
    let has_replaced = async || following.process.err().contains("has replaced").then_some(());
    until("the new cluster is found", 2 * FORMS, has_replaced).await;
    following.caught_up().await;
    let [old, new] = &bases(&following.dir)[..] else { panic!("{:?}", bases(&following.dir)) };
    assert_ne!(old["cluster_id"], new["cluster_id"]);
    cluster.kill(0);
    following.process.signal("TERM");
    assert_eq!(following.process.exit(FORMS).await.code(), Some(3));
    assert!(following.process.err().contains("stopped before the present was stored"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_hides_no_earlier_flush_and_leads_to_a_new_base() {
    let _turn = half_a_turn().await;
    let cluster =
        ProcessCluster::start(Shape { nodes: 1, shards: 1, ..Shape::new("memory") }).await;
    let following = Following::start(&cluster, &[]).await;
    for count in 1..=2 {
        redis(&cluster, "SET a 1\nFLUSHALL").await;
        let is_listed = async || (listed(&following.dir, "flushes").len() == count).then_some(());
        until("the flush is listed", FORMS, is_listed).await;
    }
    // The damaged segment must not be the last, which every start reads.
    let stored = segments(&following.dir).len();
    let dir = following.stop().await;
    let files = segments(&dir);
    let flush = files[..stored].iter().rfind(|it| it.to_str().unwrap().ends_with("-flush.changes"));
    fs::write(flush.unwrap(), "").unwrap();
    assert_eq!((&bases(&dir)[0]["state"], listed(&dir, "flushes").len()), (&"damaged".into(), 1));

    let following = Following::start(&cluster, &[]).await;
    until("a new base follows", FORMS, async || {
        following.process.out().contains("keys").then_some(())
    })
    .await;
    assert!(following.process.err().contains("is damaged"), "{}", following.process.err());
    let dir = following.stop().await;
    assert_eq!(offline("verify", &dir, &["--until", "latest"]).0, 0);

    let base = PathBuf::from(bases(&dir)[1]["location"].as_str().unwrap());
    let files = fs::read_dir(base).unwrap().map(|entry| entry.unwrap().path());
    files
        .filter(|it| it.extension().is_some_and(|it| it == "snap"))
        .for_each(|it| fs::write(it, "").unwrap());
    let following = Following::start(&cluster, &[]).await;
    until("a new base follows", FORMS, async || {
        following.process.out().contains("keys").then_some(())
    })
    .await;
    let dir = following.stop().await;
    assert_eq!(offline("verify", &dir, &["--until", "latest"]).0, 0);

    let base = PathBuf::from(bases(&dir)[2]["location"].as_str().unwrap());
    fs::remove_dir_all(base.join("changes")).unwrap();
    let (code, text) = offline("verify", &dir, &["--until", "latest"]);
    assert!(code == 1 && text.contains("00000000-*.changes is missing"), "{text}");
    fs::remove_file(base.join("backup.json")).unwrap();
    assert!(offline("list", &dir, &[]).1.contains("backup.json is missing"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_base_from_a_clock_that_was_ahead_does_not_stay_the_newest() {
    let _turn = half_a_turn().await;
    let cluster =
        ProcessCluster::start(Shape { nodes: 1, shards: 1, ..Shape::new("memory") }).await;
    let dir = Following::start(&cluster, &[]).await.stop().await;
    let old = PathBuf::from(bases(&dir)[0]["location"].as_str().unwrap());
    let mut manifest: Value =
        serde_json::from_slice(&fs::read(old.join("backup.json")).unwrap()).unwrap();
    manifest["begun_unix_ms"] = (manifest["begun_unix_ms"].as_u64().unwrap() + 3_600_000).into();
    fs::write(old.join("backup.json"), manifest.to_string()).unwrap();
    fs::remove_file(&segments(&dir)[0]).unwrap();
    redis(&cluster, "SET new 1").await;
    let dir = Following::start(&cluster, &[]).await.stop().await;
    assert_eq!(restore(&cluster, &dir, "latest", &[])["present"], 1);
}
