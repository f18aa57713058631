//! Commands on a machine whose clock is wrong.

use std::process::Output;

use raftcache_cli::backup::RestoreTime;

use super::*;

/// Runs the command line with a wall clock that is off by `offset`, such as `+2h`.
fn skewed(cluster: &ProcessCluster, library: &str, offset: &str, args: &[&str]) -> Output {
    let mut command = Command::new(raftcache_test_support::binary());
    command.args(args).args(["--addr", &cluster.members[0].grpc, "--timeout-ms=60s"]).env_clear();
    command.env("LD_PRELOAD", library).env("FAKETIME", offset);
    command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1").output().unwrap()
}

fn run_skewed(cluster: &ProcessCluster, library: &str, offset: &str, args: &[&str]) {
    let output = skewed(cluster, library, offset, args);
    assert!(output.status.success(), "{offset}, {args:?}: {output:?}");
}

/// The session's TTL must be the rest of its hour.
async fn take_session(cluster: &ProcessCluster, what: &str) {
    let replies = redis(cluster, "TTL session\nFLUSHALL").await;
    let ttl_s = replies[1..].split(' ').next().unwrap().parse::<i64>().unwrap();
    assert!((3_000..=3_601).contains(&ttl_s), "{what}: {replies}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_clusters_clock_decides_what_has_expired_and_how_old_a_backup_is() {
    let Some(library) = raftcache_jepsen::cluster::faketime() else {
        return raftcache_test_support::skip::missing("libfaketime");
    };
    let _turn = half_a_turn().await;
    let cluster = ProcessCluster::start(Shape { shards: 1, ..Shape::new("memory") }).await;
    let path = |name: &str| cluster.dir.path().join(name).display().to_string();
    let (backups, file) = (path("backups"), path("appendonly.aof"));
    redis(&cluster, "SET session 1 EX 3600").await;

    let began_ms = SystemClock.wall_ms();
    run_skewed(&cluster, library, "-2h", &["backup", "create", &backups, "--keep=2"]);
    let backup = bases(Path::new(&backups)).remove(0);
    let history = Following::start(&cluster, &[]).await.stop().await.display().to_string();
    take_session(&cluster, "the original").await;

    let restore = ["backup", "restore", backup["location"].as_str().unwrap()];
    run_skewed(&cluster, library, "+2h", &restore);
    take_session(&cluster, "a restore").await;
    assert!(backup["begun_unix_ms"].as_u64().unwrap() >= began_ms, "{backup}");

    // No change is that old, so the refusal names the time that was meant.
    let ago = ["backup", "restore", &history, "--until=1h ago"];
    let refusal = String::from_utf8(skewed(&cluster, library, "+30d", &ago).stderr).unwrap();
    let meant = refusal.split_whitespace().find_map(|word| word.parse().ok());
    let Some(RestoreTime::At(meant_ms)) = meant else { panic!("{refusal}") };
    assert!((began_ms..=SystemClock.wall_ms()).contains(&(meant_ms + 3_600_000)), "{refusal}");

    let commands = "*5\r\n$3\r\nSET\r\n$7\r\nsession\r\n$1\r\n1\r\n$2\r\nEX\r\n$4\r\n3600\r\n";
    fs::write(&file, commands).unwrap();
    for offset in ["+2h", "-2h"] {
        run_skewed(&cluster, library, offset, &["import", "--from-file", &file]);
        take_session(&cluster, offset).await;
    }
}
