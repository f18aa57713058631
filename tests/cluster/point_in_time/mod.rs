//! `backup follow` and `backup restore --until`, on real processes.

mod absence;
mod bank;
mod mishaps;
mod wrong_clock;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use raftcache_base::runtime::clock::{Clock as _, SystemClock};
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::{Process, until};
use serde_json::Value;

use crate::backup::{connect, redis};
use crate::half_a_turn;
use crate::orders::{ask, raftcache};

/// A running `backup follow`, with its directory.
struct Following {
    process: Process,
    dir: PathBuf,
}

impl Following {
    /// Returns once the present can be restored.
    async fn start(cluster: &ProcessCluster, flags: &[&str]) -> Self {
        let dir = cluster.dir.path().join("history");
        let addrs = Vec::from_iter(cluster.members.iter().map(|member| &*member.grpc)).join(",");
        let args = [&["backup", "follow", dir.to_str().unwrap(), "--addr", &addrs], flags].concat();
        let following =
            Following { process: Process::start("follow", cluster.dir.path(), &args), dir };
        following.caught_up().await;
        following
    }

    async fn caught_up(&self) {
        let unix_ms = SystemClock.wall_ms();
        let reached = async || times(&self.dir).iter().any(|(_, to)| *to >= unix_ms).then_some(());
        until("the changes reach the present", FORMS, reached).await;
    }

    async fn stop(mut self) -> PathBuf {
        self.process.signal("TERM");
        assert!(self.process.exit(FORMS).await.success(), "{}", self.process.err());
        self.dir
    }
}

/// The exit code and both outputs of a command that needs no cluster.
pub fn offline(command: &str, dir: &Path, flags: &[&str]) -> (i32, String) {
    let mut run = Command::new(raftcache_test_support::binary());
    let output = run.args(["backup", command]).arg(dir).args(flags).env_clear().output().unwrap();
    (
        output.status.code().unwrap(),
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
    )
}

fn bases(dir: &Path) -> Vec<Value> {
    serde_json::from_str(&offline("list", dir, &["--json"]).1).unwrap_or_default()
}

pub fn listed(dir: &Path, field: &str) -> Vec<Value> {
    bases(dir).iter().filter_map(|base| base[field].as_array()).flatten().cloned().collect()
}

fn times(dir: &Path) -> Vec<(u64, u64)> {
    let range = |range: &Value| {
        (range["from_unix_ms"].as_u64().unwrap(), range["to_unix_ms"].as_u64().unwrap())
    };
    listed(dir, "times").iter().map(range).collect()
}

pub fn restore(cluster: &ProcessCluster, dir: &Path, time: impl ToString, flags: &[&str]) -> Value {
    let args = ["backup", "restore", dir.to_str().unwrap(), "--json", "--until", &time.to_string()];
    serde_json::from_str(&raftcache(cluster, 0, &[&args, flags].concat())).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_kind_of_flush_is_listed_and_undone_with_the_write_before_it() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape { shards: 3, ..Shape::new("memory") }).await;
    redis(&cluster, "SET old 1").await;
    let following = Following::start(&cluster, &[]).await;
    let flushes = ["FLUSHALL", "MULTI\nFLUSHDB\nEXEC", "EVAL \"return redis.call('FLUSHALL')\" 0"];
    for (n, flush) in flushes.iter().enumerate() {
        redis(
            &cluster,
            &format!("MSET a {n} b {n} c {n}\nRPUSH list {n}\nSELECT 2\nSET other {n}"),
        )
        .await;
        assert!(!redis(&cluster, flush).await.contains('-'));
    }
    let are_listed = async || (listed(&following.dir, "flushes").len() == 3).then_some(());
    until("the flushes are listed", FORMS, are_listed).await;
    redis(&cluster, "SET last 1").await;
    let dir = following.stop().await;
    let listed = listed(&dir, "flushes");
    let scopes = Vec::from_iter(listed.iter().map(|flush| flush["flushed"].as_str().unwrap()));
    assert_eq!(scopes, ["all databases", "database 0", "all databases"]);
    for (n, flush) in listed.iter().enumerate() {
        redis(&cluster, "FLUSHALL").await;
        restore(&cluster, &dir, &flush["unix_ms"], &[]);
        let found = redis(&cluster, "MGET a b c\nLRANGE list 0 -1\nEXISTS old last").await;
        assert_eq!(found, format!("*3 $1 {n} $1 {n} $1 {n} *1 $1 {n} :{} +OK ", u8::from(n == 0)));
    }
    assert_selection(&cluster, &dir, &listed[0]["unix_ms"]).await;
    let logs = String::from_iter((0..3).map(|at| cluster.process(at).err()));
    for order in ["flush all databases", "flush database 0 in a transaction or script"] {
        assert!(logs.contains(order), "{order}");
        until(order, FORMS, async || {
            cluster.page(0, "/admin/events").await.1.contains(order).then_some(())
        })
        .await;
    }
    assert_refusals(&cluster, &dir);
}

/// The cluster has the value 2 in each key, and `time` the value 0.
async fn assert_selection(cluster: &ProcessCluster, dir: &Path, time: &Value) {
    let read = async || {
        redis(cluster, "MGET a b\nLRANGE list 0 -1\nSELECT 2\nGET other\nDBSIZE")
            .await
            .replace("$1 ", "")
    };
    let flags = ["--until", &time.to_string(), "--match", "[ab]"];
    let left = crate::restore_differences::restore(cluster, dir.to_str().unwrap(), &flags, 1);
    assert_eq!(left["different"], 2);
    assert_eq!(read().await, "*2 2 2 *1 2 +OK 2 :1 +OK ");
    assert_eq!(restore(cluster, dir, time, &["--match", "[al]*", "--replace"])["written"], 2);
    assert_eq!(read().await, "*2 0 2 *1 0 +OK 2 :1 +OK ");
    assert_eq!(restore(cluster, dir, time, &["--db", "2", "--replace"])["written"], 1);
    assert_eq!(read().await, "*2 0 2 *1 0 +OK 0 :1 +OK ");
    assert_eq!(redis(cluster, "DBSIZE").await, ":4 +OK ");
}

fn assert_refusals(cluster: &ProcessCluster, dir: &Path) {
    let (from, to) = (times(dir)[0].0, times(dir).last().unwrap().1);
    let refused = |time: u64| {
        let output = ask(
            cluster,
            0,
            &["backup", "restore", dir.to_str().unwrap(), "--until", &time.to_string()],
        );
        (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
    };
    for (code, text) in [refused(from - 1), refused(to + 1)] {
        assert!(code == 2 && text.contains("these times can"), "{text}");
    }
    let base = PathBuf::from(bases(dir)[0]["location"].as_str().unwrap());
    assert_eq!(
        (offline("verify", &base, &[]).0, offline("verify", dir, &["--until", "latest"]).0),
        (0, 0)
    );
    let segments = fs::read_dir(base.join("changes")).unwrap().map(|entry| entry.unwrap().path());
    let first = segments.min().unwrap();
    let mut bytes = fs::read(&first).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&first, bytes).unwrap();
    for (code, text) in [refused(to), offline("verify", &base, &[])] {
        assert!(code == 1 && text.contains(&format!("{} is damaged", first.display())), "{text}");
    }
    fs::remove_file(&first).unwrap();
    for (code, text) in [refused(to), offline("verify", &base, &[])] {
        assert!(code == 1 && text.contains("00000000-*.changes is missing"), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_transaction_and_a_restart_need_no_new_base_but_a_gap_does() {
    let _turn = half_a_turn().await;
    let cluster = ProcessCluster::start(Shape { shards: 1, ..Shape::new("wal") }).await;
    let following = Following::start(&cluster, &[]).await;
    let script = "EVAL \"for n = 1, 40 do redis.call('SET', n, string.rep('x', 1000000)) end\" 0";
    assert_eq!(redis(&cluster, script).await, "$-1 +OK ");
    following.process.kill();
    let client = connect(&cluster).await;
    let write = async |megabytes| {
        for n in 0..megabytes {
            client.set("large", vec![n as u8; 1 << 20]).await.unwrap();
        }
    };
    write(30).await;
    let following = Following::start(&cluster, &[]).await;

    let has_lag = async || {
        cluster
            .page(1, "/metrics")
            .await
            .1
            .contains("\nraftcache_backup_lag_seconds ")
            .then_some(())
    };
    until("the lag is reported", FORMS, has_lag).await;
    let dir = following.stop().await;
    assert_eq!(bases(&dir).len(), 1);
    redis(&cluster, "FLUSHALL").await;
    assert_eq!(restore(&cluster, &dir, "latest", &[])["written"], 41);
    // More than the nodes keep.
    write(400).await;
    let following = Following::start(&cluster, &[]).await;
    assert!(
        following.process.err().contains("gap, so a new base follows"),
        "{}",
        following.process.err()
    );
    assert_eq!(bases(&following.stop().await).len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_prunes_old_bases_but_not_the_state_before_the_last_flush() {
    let _turn = half_a_turn().await;
    let cluster =
        ProcessCluster::start(Shape { nodes: 1, shards: 2, ..Shape::new("memory") }).await;
    let following = Following::start(&cluster, &["--retain", "4s"]).await;
    redis(&cluster, "SET a 1\nFLUSHALL").await;
    let pruned = async || (following.process.out().matches("pruned ").count() >= 2).then_some(());
    until("two bases are pruned", FORMS, pruned).await;
    assert!(following.process.out().contains("holds the state before the last flush"));
    let dir = following.stop().await;
    let newest = times(&dir).last().unwrap().1;
    for time in (newest - 4_000..newest).step_by(250) {
        assert!(
            times(&dir).iter().any(|(from, to)| (*from..=*to).contains(&time)),
            "{time} is not in {:?}",
            times(&dir)
        );
    }
    assert_eq!(
        fs::read_dir(&dir).unwrap().filter(|entry| entry.as_ref().unwrap().path().is_dir()).count(),
        bases(&dir).len()
    );
    assert_eq!(restore(&cluster, &dir, &listed(&dir, "flushes")[0]["unix_ms"], &[])["written"], 1);
}
