//! Backups in a real S3 server: under load, concurrently, and when the server dies.

mod counting_server;
mod requests;
mod server;

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};

use raftcache_base::runtime::clock::{Clock as _, SystemClock};
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;
use server::S3Server;

use crate::backup::{connect, redis};
use crate::half_a_turn;

const NIGHTLY: &str = "s3://backups/nightly";
/// In one slot, so that its shard needs a multipart upload.
const LARGE_VALUES: u64 = 40;
const ACCOUNTS: usize = 20;

/// 512 KiB that do not compress.
fn large_value(n: u64) -> Vec<u8> {
    let word = |at: u64| (n << 16 | at).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes();
    (0..1 << 16).flat_map(word).collect()
}

async fn filled_cluster() -> ProcessCluster {
    let cluster = ProcessCluster::start(Shape { shards: 6, ..Shape::new("memory") }).await;
    let client = connect(&cluster).await;
    for n in 0..LARGE_VALUES {
        client.set(format!("{{large}}{n}"), large_value(n)).await.unwrap();
    }
    cluster
}

/// Restores into a new node, and checks the large values.
async fn restored(s3: &S3Server, location: &str) -> ProcessCluster {
    let target = ProcessCluster::start(Shape { nodes: 1, ..Shape::new("memory") }).await;
    exits(0, &mut s3.backup(&format!("restore {location} --addr {}", target.members[0].grpc)));
    let client = connect(&target).await;
    for n in 0..LARGE_VALUES {
        let found = client.get(format!("{{large}}{n}")).await.unwrap().unwrap();
        assert!(found.value.as_bytes() == large_value(n), "value {n}");
    }
    target
}

/// Returns both outputs.
#[track_caller]
fn exits(code: i32, command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

/// The locations in this state, the oldest first.
fn listed(s3: &S3Server, location: &str, state: &str) -> Vec<String> {
    let json = exits(0, &mut s3.backup(&format!("list {location} --json")));
    let rows: Vec<serde_json::Value> = serde_json::from_str(&json).unwrap();
    let rows = rows.iter().filter(|row| row["state"] == state);
    rows.map(|row| row["location"].as_str().unwrap().to_owned()).collect()
}

/// Runs a command twice at once, and returns the exit codes in ascending order.
async fn twice(command: &mut Command) -> [i32; 2] {
    let mut runs = [(); 2].map(|()| command.spawn().unwrap());
    let code = |run: &mut Child| run.try_wait().unwrap().map(|status| status.code().unwrap());
    let (first, second) =
        until("both runs end", FORMS, async || code(&mut runs[0]).zip(code(&mut runs[1]))).await;
    [first.min(second), first.max(second)]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_under_load_restores_whole_and_has_one_writer() {
    let _turn = half_a_turn().await;
    let Some(s3) = S3Server::start().await else { return };
    let cluster = filled_cluster().await;
    let for_all =
        |command: &str| Vec::from_iter((0..ACCOUNTS).map(|n| format!("{command} {n}\n"))).concat();
    let transfer = format!("MULTI\n{}DECRBY bank {ACCOUNTS}\nEXEC", for_all("INCR"));
    assert!(redis(&cluster, &transfer).await.contains(":-20"));
    let transfers = async { while redis(&cluster, &transfer).await.contains("*21") {} };
    let location = "s3://backups/für+50%/monday";
    let mut create = s3.backup(&format!("create {location} --addr {}", cluster.members[1].grpc));
    tokio::select! {
        biased;
        () = transfers => panic!("a transfer failed"),
        codes = twice(&mut create) => assert!(matches!(codes, [0, 2 | 3]), "{codes:?}"),
    }
    assert!(exits(2, &mut create).contains("already holds a complete backup"));
    drop(cluster);
    assert_eq!(listed(&s3, "s3://backups/für+50%", "complete"), [location]);
    let verified = exits(0, &mut s3.backup(&format!("verify {location}")));
    assert_eq!(verified.matches("intact").count(), 6, "{verified}");
    let target = restored(&s3, location).await;
    let found = redis(&target, &format!("{}GET bank", for_all("GET"))).await;
    let balances = Vec::from_iter(found.split(' ').filter_map(|word| word.parse::<i64>().ok()));
    assert_eq!((balances.len(), balances.iter().sum::<i64>()), (ACCOUNTS + 1, 0), "{found}");
    assert_pruning(&s3, &target.members[0].grpc);
    assert_refusals(&s3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_followed_through_a_kill_of_the_command_and_of_the_server() {
    let _turn = half_a_turn().await;
    let Some(mut s3) = S3Server::start().await else { return };
    let cluster = filled_cluster().await;
    let mut follow = s3.backup(&format!("follow {NIGHTLY} --addr {}", cluster.members[1].grpc));
    let stored = async |s3: &S3Server, written_ms: u64| {
        let mut verify = s3.backup(&format!("verify {NIGHTLY} --until {written_ms}"));
        let succeeds = async || verify.output().unwrap().status.success().then_some(());
        until("the write is stored", FORMS, succeeds).await;
    };
    let first_run = KilledOnDrop(follow.spawn().unwrap());
    let is_complete = async || (!listed(&s3, NIGHTLY, "complete").is_empty()).then_some(());
    until("the base is complete", FORMS, is_complete).await;
    stored(&s3, SystemClock.wall_ms()).await;
    drop(first_run);

    let mut run = KilledOnDrop(follow.stderr(Stdio::piped()).spawn().unwrap());
    let mut log = BufReader::new(run.0.stderr.take().unwrap()).lines().map(Result::unwrap);
    let mut wait_for =
        |text| tokio::task::block_in_place(|| log.find(|it| it.contains(text)).unwrap());
    wait_for("stored up to");
    s3.kill();
    redis(&cluster, "SET round 1").await;
    let written_ms = SystemClock.wall_ms();
    // The outage outlasts the retries of one request, and its times can be restored.
    wait_for("warning: retrying: cannot write");
    s3.launch().await;
    stored(&s3, written_ms).await;
    assert_eq!(listed(&s3, NIGHTLY, "complete").len(), 1);
    let target = restored(&s3, &format!("{NIGHTLY} --until latest")).await;
    assert_eq!(redis(&target, "GET round").await, "$1 1 +OK ");
}

struct KilledOnDrop(Child);

impl Drop for KilledOnDrop {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).unwrap();
    }
}

/// Leaves two backups in `NIGHTLY`.
fn assert_pruning(s3: &S3Server, addr: &str) {
    let dir = tempfile::tempdir().unwrap();
    for series in [NIGHTLY, dir.path().to_str().unwrap()] {
        let mut create = s3.backup(&format!("create {series} --keep 2 --addr {addr}"));
        let outputs = [(); 3].map(|()| exits(0, &mut create));
        let created = outputs
            .each_ref()
            .map(|text| text.lines().find_map(|line| line.strip_prefix("created ")).unwrap());
        assert!(outputs[2].contains(&format!("pruned {}", created[0])), "{outputs:?}");
        assert_eq!(listed(s3, series, "complete"), created[1..]);
        assert!(listed(s3, series, "damaged").is_empty());
    }
}

fn assert_refusals(s3: &S3Server) {
    for (location, method) in listed(s3, NIGHTLY, "complete").iter().zip(["PUT", "DELETE"]) {
        let part = format!("{}/g1-r1.snap", location.strip_prefix("s3://backups/").unwrap());
        assert!(s3.request(method, &part, ""));
        assert!(exits(1, &mut s3.backup(&format!("verify {location}"))).contains("DAMAGED"));
    }
    for command in ["list", "verify"] {
        exits(2, s3.backup(&format!("{command} {NIGHTLY}")).env("AWS_SECRET_ACCESS_KEY", "wrong"));
        assert!(
            exits(2, &mut s3.backup(&format!("{command} s3://absent/a"))).contains("NoSuchBucket")
        );
        assert!(
            !exits(2, &mut s3.backup(&format!("{command} s3://id:hush@backups"))).contains("hush")
        );
    }
    assert!(exits(2, &mut s3.backup(&format!("verify {NIGHTLY}"))).contains("backup list"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn when_the_server_dies_half_way_the_command_fails_and_earlier_backups_stay() {
    let _turn = half_a_turn().await;
    let Some(mut s3) = S3Server::start().await else { return };
    let cluster = filled_cluster().await;
    let addr = &cluster.members[2].grpc;
    let line = format!("create {NIGHTLY} --keep 1 --addr {addr}");
    assert_eq!(twice(&mut s3.backup(&line)).await, [0, 0]);
    let earlier = listed(&s3, NIGHTLY, "complete");
    assert!(!earlier.is_empty(), "concurrent runs have pruned each other");

    let mut create = s3.backup(&line).stderr(Stdio::piped()).spawn().unwrap();
    let mut progress = BufReader::new(create.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(progress.any(|line| line.contains("shard 3 is next")));
    s3.kill();
    let verified = exits(3, &mut s3.backup(&format!("verify {}", earlier[0])));
    assert!(!verified.contains("DAMAGED"), "{verified}");
    let rest = Vec::from_iter(progress);
    assert_eq!(create.wait().unwrap().code(), Some(3), "{rest:?}");

    s3.launch().await;
    assert_eq!(listed(&s3, NIGHTLY, "complete"), earlier);
    drop(restored(&s3, &earlier[0]).await);
    let [unfinished] = <[String; 1]>::try_from(listed(&s3, NIGHTLY, "unfinished")).unwrap();
    for line in [format!("verify {unfinished}"), format!("restore {unfinished} --addr {addr}")] {
        assert!(exits(2, &mut s3.backup(&line)).contains("unfinished"));
    }
    assert_eq!(exits(0, &mut s3.backup(&line)).matches("pruned").count(), earlier.len());

    let mut resume = s3.backup(&format!("create {unfinished} --per-shard --addr {addr}"));
    let lock = format!("{unfinished}/lock");
    assert!(exits(3, &mut resume).contains(&format!("delete {lock}")));
    assert!(s3.request("DELETE", lock.strip_prefix("s3://backups/").unwrap(), ""));
    assert!(!exits(0, &mut resume).contains("shard 0 is next"));
    exits(0, &mut s3.backup(&format!("verify {unfinished}")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_signal_releases_the_lock_and_the_advice_of_verify_works() {
    const LOCATION: &str = "s3://backups/monday";
    let _turn = half_a_turn().await;
    let Some(s3) = S3Server::start().await else { return };
    let mut cluster = ProcessCluster::start(Shape { shards: 1, ..Shape::new("memory") }).await;
    let line = format!("create {LOCATION} --addr {}", cluster.members[0].grpc);
    // Without a majority, each run waits with its lock.
    (1..3).for_each(|at| cluster.process(at).signal("STOP"));
    for (signal, code) in [("INT", Some(1)), ("TERM", Some(1)), ("KILL", None)] {
        let mut create = s3.backup(&line).spawn().unwrap();
        let has_begun = async || {
            ["lock", "backup.json"]
                .iter()
                .all(|name| s3.request("GET", &format!("monday/{name}"), ""))
                .then_some(())
        };
        until("the run has its lock", FORMS, has_begun).await;
        let kill = format!("kill -s {signal} {}", create.id());
        exits(0, Command::new("sh").args(["-c", &kill]));
        assert_eq!(create.wait().unwrap().code(), code);
        let advice = exits(2, &mut s3.backup(&format!("verify {LOCATION}")));
        assert!(advice.contains(&format!("raftcache backup create {LOCATION}")), "{advice}");
        assert_eq!(advice.contains(&format!("delete {LOCATION}/lock")), code.is_none(), "{advice}");
    }
    (1..3).for_each(|at| cluster.process(at).signal("CONT"));
    assert!(s3.request("DELETE", "monday/lock", ""));
    exits(0, &mut s3.backup(&line));
    exits(0, &mut s3.backup(&format!("verify {LOCATION}")));
}
