//! The stored data that level 5 adds.

use raftcache_test_support::harness::{FORMS, ProcessCluster};
use raftcache_test_support::process::until;

use super::level6::check_kept_strings;
use super::{PARTS, check_directory, check_keys, one_node, redis, start_on, unpack, upgraded};
use crate::half_a_turn;
use crate::orders::raftcache;
use crate::point_in_time::{listed, offline, restore};

pub fn check_values(cluster: &ProcessCluster) {
    let edited = format!("{}middle{}end", "\0".repeat(10_000), "\0".repeat(9_994));
    for part in PARTS {
        assert!(redis::<String>(cluster, &["GET", &format!("edited{part}")]).unwrap() == edited);
        assert_eq!(redis::<u8>(cluster, &["GET", &format!("bounded{part}")]).unwrap(), 5);
        let stream = format!("produced{part}");
        let pending: Vec<(String, String, i64, u64)> =
            redis(cluster, &["XPENDING", &stream, "group", "-", "+", "9"]).unwrap();
        assert_eq!(pending, [("1-1".to_owned(), String::new(), -1, 7)]);
        assert_eq!(redis::<u8>(cluster, &["XLEN", &stream]).unwrap(), 2);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_base_and_its_changes_restore_before_a_flush_and_after_it() {
    let _turn = half_a_turn().await;
    tokio::join!(restore_history(5), restore_history(6));
}

async fn restore_history(level: u8) {
    let cluster = ProcessCluster::start(one_node(&[])).await;
    let history = cluster.dir.path().join("history");
    unpack(level, "history", &history);
    let (code, said) = offline("verify", &history, &["--until", "latest"]);
    assert_eq!(code, 0, "{said}");
    let changed = || redis::<String>(&cluster, &["FCALL", "changed", "0"]).unwrap();

    restore(&cluster, &history, &listed(&history, "flushes")[0]["unix_ms"], &[]);
    check_keys(level, &cluster).await;
    if level >= 6 {
        check_kept_strings(&cluster).await;
    }
    assert_eq!(changed(), "before");

    redis::<()>(&cluster, &["FLUSHALL"]).unwrap();
    redis::<()>(&cluster, &["FUNCTION", "FLUSH"]).unwrap();
    restore(&cluster, &history, "latest", &[]);
    assert_eq!(redis::<Vec<String>>(&cluster, &["KEYS", "*"]).unwrap(), ["after"]);
    assert_eq!(changed(), "after");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unconfirmed_pop_returns_and_a_confirmed_one_does_not() {
    let _turn = half_a_turn().await;
    tokio::join!(await_unconfirmed_pop(5), await_unconfirmed_pop(6));
}

async fn await_unconfirmed_pop(level: u8) {
    let cluster = start_on(level, "unconfirmed").await;
    raftcache(&cluster, 0, &["upgrade", "finish", "--yes"]);
    let jobs = until("the job returns", FORMS, async || {
        let jobs: Vec<String> = redis(&cluster, &["LRANGE", "jobs", "0", "-1"]).unwrap();
        (jobs.len() > 1).then_some(jobs)
    });
    assert!(jobs.await == ["x".repeat(500_000), "waiting".to_owned()]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_whose_log_begins_at_level_1_opens() {
    let _turn = half_a_turn().await;
    let cluster = upgraded(5, "raised").await;
    check_directory(1, &cluster).await;
    check_values(&cluster);
}
