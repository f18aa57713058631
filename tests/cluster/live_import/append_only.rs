//! Append-only directories that the servers wrote, and the output of `redis-cli --rdb -`.

use std::process::{Command, Stdio};

use raftcache_test_support::oracle::Oracle;

use super::commands::{OF_ALL_SERVERS, OF_NEWER_SERVERS};
use super::rig::{ReplicatingServer, RespSession, RunningCommand, assert_same, six_shards};

/// The keys outlive deadlines that have passed before the import.
const RENEWALS: &str = "MULTI, SET renewed 1 PX 100, INCR renewed, EXPIRE renewed 900, SET ends 1 PX 100, INCR ends, EXEC,
    SET clock 1 PX 200";

/// The idle time of the first pending entry, in milliseconds.
fn idle_ms(session: &mut RespSession) -> u64 {
    session.ask::<Vec<(String, String, u64, u64)>>("XPENDING queue g - + 1")[0].2
}

#[tokio::test]
async fn a_directory_of_each_server_arrives_whichever_file_is_named() {
    let _turn = crate::half_a_turn().await;
    let (cluster, mut ours) = six_shards().await;
    for (oracle, flags, name) in [
        (Oracle::Redis7, "", "appendonly.aof.2.base.rdb"),
        (Oracle::Redis8, "--aof-use-rdb-preamble no", "appendonly.aof.manifest"),
        (Oracle::Valkey9, "--aof-timestamp-enabled yes", ""),
    ] {
        let flags = format!("--appendonly yes --appendfsync always {flags}");
        let Some(source) = ReplicatingServer::start(oracle, &flags).await else { continue };
        let mut theirs = source.session();
        theirs.load_library("old");
        theirs.run(
            "MSET untouched 1 counter 1 deleted 1, XADD queue 1 a 1, XGROUP CREATE queue g 0,
            XREADGROUP GROUP g c STREAMS queue >, XCLAIM queue g c 0 1 IDLE 500000, BGREWRITEAOF",
        );
        theirs.until_says("INFO persistence", "aof_rewrite_in_progress:0").await;
        theirs.load_library("new");
        theirs.run("INCR counter, DEL deleted, XADD queue 2 a 2, FUNCTION DELETE old");
        theirs.run(&format!("{OF_ALL_SERVERS}, SORT l DESC STORE sorted"));
        if oracle != Oracle::Redis7 {
            theirs.run(OF_NEWER_SERVERS);
        }
        theirs.run(RENEWALS);
        theirs.until_says("TYPE clock", "none").await;
        ours.run("FLUSHALL, FUNCTION FLUSH, SET counter mine");
        let path = source.dir.path().join("appendonlydir").join(name);
        let line = format!("import --from-file {}", path.display());
        RunningCommand::start(&cluster, &line).expect(1, "1 keys DIFFER").await;
        assert_eq!(ours.ask::<String>("GET counter"), "mine");
        let line = format!("{line} --replace --match count*");
        RunningCommand::start(&cluster, &line).expect(0, "copied 1 keys").await;
        assert_same(&ours.contents(4), &theirs.contents(4));
        assert!(idle_ms(&mut ours).abs_diff(idle_ms(&mut theirs)) < 100_000);
        let libraries = ours.ask::<Vec<redis::Value>>("FUNCTION LIST").len();
        assert_eq!((ours.ask("FCALL new 0"), libraries), (7, 1));
    }
}

#[tokio::test]
async fn a_snapshot_arrives_through_a_pipe_from_redis_cli() {
    let _turn = crate::half_a_turn().await;
    let Some(source) = ReplicatingServer::start(Oracle::Redis7, "").await else { return };
    let ((cluster, mut ours), mut theirs) = (six_shards().await, source.session());
    theirs.run("SET a 1, RPUSH l a b");
    let mut transfer = Command::new("redis-cli");
    transfer.args(["-p", &source.ports[0].to_string(), "--rdb", "-"]).stdout(Stdio::piped());
    let mut transfer = transfer.spawn().unwrap();
    let mut import = Command::new(raftcache_test_support::binary());
    import.args(["import", "--from-file", "-", "--addr", &cluster.members[1].grpc]).env_clear();
    let output = import.stdin(transfer.stdout.take().unwrap()).output().unwrap();
    assert!(transfer.wait().unwrap().success() && output.status.success(), "{output:?}");
    assert_same(&ours.contents(1), &theirs.contents(1));
}
