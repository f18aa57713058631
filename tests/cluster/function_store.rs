//! Libraries of functions at every node, in a backup, and in a follower cluster.

use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;

use crate::following::{assert_refused, catch_up, redis, run, start_from};
use crate::half_a_turn;
use crate::script_store::call;

fn code(name: &str, body: &str) -> String {
    format!("#!lua name={name}\nredis.register_function('{name}', function() {body} end)")
}

/// Loads a library whose function of the same name returns `n`.
pub async fn load(cluster: &ProcessCluster, at: usize, name: &str, n: usize) {
    let code = code(name, &format!("return {n}"));
    call::<String>(cluster, at, &["FUNCTION", "LOAD", "REPLACE", &code]).await.unwrap();
}

/// Calls the function at every running node: on single shards, and over several. `None` if it must be absent.
pub async fn assert_returns(cluster: &ProcessCluster, name: &str, expected: Option<usize>) {
    for at in cluster.up() {
        for keys in ["0", "1 a", "1 b", "1 c", "4 a b c d"] {
            let line = Vec::from_iter(["FCALL", name].into_iter().chain(keys.split(' ')));
            let reply = call::<usize>(cluster, at, &line).await;
            let reply = reply.map_err(|error| error.detail().map(str::to_owned));
            assert_eq!(
                reply,
                expected.ok_or(Some("Function not found".to_owned())),
                "{at}: {keys}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_of_libraries_holds_at_once_at_every_node() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape { shards: 6, ..Shape::new("wal") }).await;
    load(&cluster, 0, "kept", 7).await;
    // It has no replica of the controller, so it fetches its tables.
    let joined = cluster.add_member();
    cluster.launch(joined);
    cluster.ready(joined).await;
    for n in 0..4 {
        load(&cluster, n, "f", n).await;
        assert_returns(&cluster, "f", Some(n)).await;
    }
    let replies = redis(&cluster, "MULTI\nFCALL f 0\nFUNCTION DELETE kept\nFCALL f 0\nEXEC");
    assert!(replies.contains("on its own -EXECABORT"), "{replies}");
    let fails = "EVAL \"return ('x'):rep(1e9)\" 0\nEXEC";
    let replies = redis(&cluster, &format!("MULTI\nFUNCTION DELETE kept\n{fails}"));
    assert!(replies.contains("-ERR the script had no effect"), "{replies}");
    let replies = redis(&cluster, &format!("MULTI\nFUNCTION DELETE f\nFCALL kept 0\n{fails}"));
    assert!(replies.contains("-UNKNOWN libraries were changed"), "{replies}");
    assert_returns(&cluster, "f", None).await;
    assert_returns(&cluster, "kept", Some(7)).await;

    let endless = code("endless", "redis.call('set', 'a', 1) while true do end");
    call::<String>(&cluster, 0, &["FUNCTION", "LOAD", &endless]).await.unwrap();
    let client = ::redis::Client::open(format!("redis://{}", cluster.members[1].resp)).unwrap();
    let mut busy = client.get_connection().unwrap();
    busy.send_packed_command(b"FCALL endless 1 a\r\n").unwrap();
    let is_shown = async || redis(&cluster, "FUNCTION STATS").contains("endless").then_some(());
    until("the function is busy", FORMS, is_shown).await;
    call::<()>(&cluster, joined, &["FUNCTION", "KILL"]).await.unwrap();
    assert!(format!("{:?}", busy.recv_response()).contains("killed"));
    assert!(redis(&cluster, "GET a\nFUNCTION STATS").starts_with("$-1 *4 $14 running_script $-1"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn libraries_come_back_from_a_backup_and_reach_a_follower() {
    let _turn = half_a_turn().await;
    let start = || ProcessCluster::start(Shape { nodes: 1, ..Shape::new("wal") });
    let (east, mut west) = tokio::join!(start(), start());
    for (cluster, name, n) in [(&east, "a", 1), (&east, "b", 2), (&west, "b", 3), (&west, "c", 4)] {
        load(cluster, 0, name, n).await;
    }
    let dir = east.dir.path().join("backup");
    let restore = format!("backup restore {}", dir.display());
    run(&east, &format!("backup create {}", dir.display()));
    let result = crate::restore_differences::restore(&west, dir.to_str().unwrap(), &[], 1);
    assert_eq!(result["libraries"]["written"], 1);
    assert_returns(&west, "a", Some(1)).await;
    assert_returns(&west, "b", Some(3)).await;
    std::fs::write(dir.join("functions.dump"), "other").unwrap();
    assert_refused(&west, &restore, "functions.dump does not match");

    assert_refused(&west, &start_from(&east), "libraries of functions");
    run(&west, &format!("{} --replace-keys", start_from(&east)));
    catch_up(&west).await;
    assert!(redis(&west, "FUNCTION FLUSH").starts_with("-READONLY"));
    load(&east, 0, "a", 5).await;
    catch_up(&west).await;
    assert_eq!(redis(&west, "FUNCTION LIST WITHCODE"), redis(&east, "FUNCTION LIST WITHCODE"));
    assert_returns(&west, "a", Some(5)).await;
    run(&west, "follow promote --yes");
    load(&west, 0, "c", 6).await;
    west.kill(0);
    west.launch(0);
    west.ready(0).await;
    assert_returns(&west, "b", Some(2)).await;
    assert_returns(&west, "c", Some(6)).await;
}
