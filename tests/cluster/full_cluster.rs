//! A cluster at a limit says so, and deletes bring it back.

use std::io::Write as _;
use std::process::{Command, Stdio};

use raftcache_client::Batch;
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;

use crate::backup::connect;
use crate::half_a_turn;
use crate::orders::{ask, raftcache};

/// Waits until `raftcache status` exits with `code` and prints `text`.
async fn status_says(cluster: &ProcessCluster, code: i32, text: &str) {
    until(&format!("status exits with {code} and says {text:?}"), FORMS, async || {
        let output = ask(cluster, 0, &["status"]);
        let says = String::from_utf8_lossy(&output.stdout).contains(text);
        (output.status.code() == Some(code) && says).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletes_and_a_flush_free_disks_that_writes_have_filled() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::prepare(Shape { shards: 6, ..Shape::new("wal") });
    if !(0..3).all(|at| cluster.small_disk(at, 112)) {
        return;
    }
    (0..3).for_each(|at| cluster.launch(at));
    cluster.all_ready().await;
    let client = connect(&cluster).await;
    let redis = redis::Client::open(format!("redis://{}", cluster.members[0].resp)).unwrap();
    let (mut redis, value) = (redis.get_connection().unwrap(), vec![b'v'; 500_000]);
    for flushes in [false, true] {
        let mut is_refused = |key: &u32| {
            let set = redis::cmd("SET").arg(key).arg(&value).exec(&mut redis);
            set.is_err_and(|error| error.to_string().contains("wal.reserve"))
        };
        let last = (0..500).find(&mut is_refused).expect("the disks fill up");
        status_says(&cluster, 1, "are refused, at the limit of space on the leader's disk").await;
        status_says(&cluster, 1, "\n-> Free space on the disk").await;
        let doctor = String::from_utf8(ask(&cluster, 1, &["doctor"]).stdout).unwrap();
        let causes = doctor.strip_prefix("causes\n").and_then(|rest| rest.split("\nnode ").next());
        assert!(causes.is_some_and(|text| text.contains("-> Free space on the disk")), "{doctor}");
        if flushes {
            redis::cmd("FLUSHALL").exec(&mut redis).unwrap();
        } else {
            redis::cmd("DEL").arg(Vec::from_iter(1..=last)).exec(&mut redis).unwrap();
            assert!(client.get("0").await.unwrap().is_some());
        }
        until("the disks have space", FORMS, async || {
            (!String::from_utf8_lossy(&ask(&cluster, 0, &["status"]).stdout)
                .contains("wal.reserve"))
            .then_some(())
        })
        .await;
        status_says(&cluster, 0, "").await;
        client.set("after", "v").await.unwrap();
    }
    (0..3).for_each(|at| cluster.kill(at));
    (0..3).for_each(|at| cluster.launch(at));
    cluster.all_ready().await;
    let client = connect(&cluster).await;
    assert!(
        client.get("after").await.unwrap().is_some() && client.get("0").await.unwrap().is_none()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lower_limits_are_announced_and_a_full_cache_is_not_healthy() {
    let _turn = half_a_turn().await;
    let cluster = ProcessCluster::start(Shape { shards: 6, ..Shape::new("memory") }).await;
    let (client, mut batch) = (connect(&cluster).await, Batch::default());
    (0..600).for_each(|n| _ = batch.set(format!("k{n}"), "v"));
    assert!(client.batch(&batch).await.iter().all(Result::is_ok));
    let set = |args: &[&str]| {
        let output = ask(&cluster, 1, &[&["eviction", "set"], args].concat());
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    assert_eq!(set(&["--entries", "6000"]), "");
    if let Some(said) = declined_at_a_terminal(&cluster, "eviction set --entries 60") {
        assert!(said.contains("[y/N]") && said.contains("nothing was changed"), "{said}");
    }
    let said = set(&["--entries", "60"]);
    assert!(said.contains("evicts about 540 of 600 keys (90 %)"), "{said}");
    raftcache(&cluster, 0, &["status"]);

    set(&["noeviction"]);
    status_says(&cluster, 1, "are refused, at the limit of entries").await;
    status_says(&cluster, 1, "\nThe cache is full, and refuses writes\n").await;
    assert!(cluster.page(0, "/admin/cluster/status").await.1.contains(r#""healthy":false"#));
    assert!((0..3).all(|at| ask(&cluster, at, &["alarm", "list"]).status.code() == Some(1)));
    raftcache(&cluster, 0, &["health"]);
    client.flush().await.unwrap();
    status_says(&cluster, 0, "").await;
}

/// The output of a command whose user answers "n".
fn declined_at_a_terminal(cluster: &ProcessCluster, args: &str) -> Option<String> {
    if cfg!(not(target_os = "linux")) {
        raftcache_test_support::skip::unsupported("the flags of `script` are those of Linux");
        return None;
    }
    let line = format!("\"$BINARY\" {args} --addr {}", cluster.members[0].grpc);
    let mut script = Command::new("script");
    script.args(["-qc", &line, "/dev/null"]).env("BINARY", raftcache_test_support::binary());
    let child = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut child = child
        .map_err(|error| raftcache_test_support::skip::missing(format!("script ({error})")))
        .ok()?;
    child.stdin.as_mut().unwrap().write_all(b"n\n").unwrap();
    Some(String::from_utf8(child.wait_with_output().unwrap().stdout).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn nodes_above_their_memory_limit_are_not_healthy() {
    let _turn = half_a_turn().await;
    let flags = &["--set", "memory.process_max=64MiB"];
    let cluster = ProcessCluster::start(Shape { shards: 6, flags, ..Shape::new("memory") }).await;
    let redis = redis::Client::open(format!("redis://{}", cluster.members[0].resp)).unwrap();
    let (mut redis, value, mut keys) = (redis.get_connection().unwrap(), vec![b'v'; 200_000], 0..);
    // A node may free buffers and accept more, until its keys alone fill it.
    until("status names the limit", FORMS, async || {
        keys.by_ref()
            .take(100)
            .find(|key: &u32| redis::cmd("SET").arg(key).arg(&value).exec(&mut redis).is_err())?;
        let output = ask(&cluster, 0, &["status"]);
        let says =
            String::from_utf8_lossy(&output.stdout).contains("takes more than memory.process_max");
        let names_cause = String::from_utf8_lossy(&output.stdout).contains("Memory is used up on");
        (says && names_cause).then(|| assert_eq!(output.status.code(), Some(1)))
    })
    .await;
    redis::cmd("FLUSHALL").exec(&mut redis).unwrap();
    status_says(&cluster, 0, "").await;
}
