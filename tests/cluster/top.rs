//! `raftcache top` and the slow log name what takes the time and the memory, also at a node that forwards.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use raftcache_admin_model::{SlowLogPage, TopMemoryPage, TopTimePage};
use raftcache_core::types::script::ScriptSha;
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;

use crate::half_a_turn;
use crate::orders::{ask, raftcache};

const SLOW_SCRIPT: &str = "local n = 0\nfor i = 1, 1e7 do n = n + i end return '\x1b[2J'";

fn connect(cluster: &ProcessCluster, at: usize, name: &str) -> redis::Connection {
    let client = redis::Client::open(format!("redis://{}", cluster.members[at].resp)).unwrap();
    let mut connection = client.get_connection().unwrap();
    redis::cmd("CLIENT").arg(&["SETNAME", name]).exec(&mut connection).unwrap();
    connection
}

/// A cluster with one shard, and a node that does not lead it.
async fn with_follower() -> (ProcessCluster, usize) {
    let cluster = ProcessCluster::start(Shape { shards: 1, ..Shape::new("memory") }).await;
    let replicas = cluster.status(0).await.status.replicas;
    let leads = replicas.iter().any(|of| of.group.shard().is_some() && of.role == "leader");
    (cluster, usize::from(leads))
}

/// Sends `culprit`, and then a `SET` on each of the other connections, before it reads any reply.
fn delay_sets(culprit: &redis::Cmd, connections: &mut [redis::Connection]) {
    let set = redis::cmd("SET").arg(&["victim", "v"]).get_packed_command();
    connections[0].send_packed_command(&culprit.get_packed_command()).unwrap();
    connections[1..].iter_mut().for_each(|victim| victim.send_packed_command(&set).unwrap());
    for connection in connections {
        connection.recv_response().unwrap().extract_error().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_slow_log_keeps_the_command_that_made_others_wait() {
    type Entry = (u64, u64, u64, Vec<String>, String, String);
    let _turn = half_a_turn().await;
    let (cluster, at) = with_follower().await;
    let name = |n| if n == 0 { "culprit" } else { "victim" };
    let mut connections = Vec::from_iter((0..=200).map(|n| connect(&cluster, at, name(n))));
    let members = Vec::from_iter(0..50_000);
    redis::cmd("SADD").arg("all").arg(&members).exec(&mut connections[1]).unwrap();
    for (command, args) in
        [("EVAL", &[SLOW_SCRIPT, "0"][..]), ("SUNIONSTORE", &["copy", "all", "all"])]
    {
        raftcache(&cluster, at, &["slowlog", "reset"]);
        delay_sets(redis::cmd(command).arg(args), &mut connections);
        let entries: Vec<Entry> =
            redis::cmd("SLOWLOG").arg("GET").query(&mut connections[1]).unwrap();
        let is_culprit = |entry: &Entry| entry.3[0] == command && entry.5 == "culprit";
        assert!(entries.iter().any(is_culprit), "{entries:?}");
        let table = raftcache(&cluster, 2, &["slowlog"]);
        let is_listed =
            |line: &str| line.contains(&command.to_lowercase()) && line.contains(" culprit ");
        assert!(table.lines().any(is_listed), "{table}");
        let page: SlowLogPage =
            serde_json::from_str(&cluster.page(at, "/admin/slowlog").await.1).unwrap();
        let ran_us = |name: &str| -> u32 {
            page.entries.iter().filter(|row| row.client_name == name).map(|row| row.ran_us).sum()
        };
        assert!(ran_us("culprit") > ran_us("victim"), "{page:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_is_named_in_a_pipeline_and_when_its_caller_gives_up() {
    let _turn = half_a_turn().await;
    // With one shard, the pipeline would be one request.
    let (cluster, at) =
        (ProcessCluster::start(Shape { shards: 3, ..Shape::new("memory") }).await, 1);
    let mut pipeline = redis::pipe();
    (0..10).for_each(|n| _ = pipeline.cmd("HGETALL").arg(n));
    pipeline.cmd("EVAL").arg(&[SLOW_SCRIPT, "0"]).exec(&mut connect(&cluster, at, "a")).unwrap();
    let page: TopTimePage =
        serde_json::from_str(&cluster.page(at, "/admin/top/time").await.1).unwrap();
    assert_eq!(page.commands[0].command, "eval", "{page:?}");
    let sha = ScriptSha::of(SLOW_SCRIPT.as_bytes()).to_string();
    assert!(raftcache(&cluster, at, &["slowlog"]).contains(&format!("resp eval {sha}")));

    let script = "for i = 1, 1e8 do end";
    let body = format!(r#"{{"args": ["EVAL", "{script}", "0"]}}"#);
    let mut socket = TcpStream::connect(&cluster.members[at].http).unwrap();
    let head = "POST /call HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json";
    write!(socket, "{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    socket.read(&mut [0]).expect_err("the caller gives up first");
    drop(socket);
    let sha = Some(ScriptSha::of(script.as_bytes()).to_string());
    let row = until("the script is in the slow log", FORMS, async || {
        let page: SlowLogPage =
            serde_json::from_str(&cluster.page(at, "/admin/slowlog").await.1).unwrap();
        page.entries.into_iter().find(|row| row.script == sha)
    });
    assert!(row.await.is_cause);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn top_finds_a_slow_script_a_greedy_client_and_a_huge_key() {
    let _turn = half_a_turn().await;
    let (mut cluster, at) = with_follower().await;
    let mut fill = redis::pipe();
    for n in 0..3_000 {
        fill.set(format!("app:user:{n:04}"), "v");
    }
    fill.rpush("\x1b[2J:jobs", vec!["j".repeat(1_000); 500]);
    fill.exec(&mut connect(&cluster, 2, "greedy")).unwrap();
    let mut reporter = connect(&cluster, at, "reporter");
    redis::cmd("EVAL").arg(&[SLOW_SCRIPT, "0"]).exec(&mut reporter).unwrap();

    let text = raftcache(&cluster, 1 - at, &["top"]);
    assert!(text.contains(r"\u{1b}[2J:jobs") && !text.contains('\x1b'), "{text}");
    let time: TopTimePage =
        serde_json::from_str(&cluster.page(2, "/admin/top/time").await.1).unwrap();
    assert_eq!(time.scripts[0].script, ScriptSha::of(SLOW_SCRIPT.as_bytes()).to_string());
    let client = |name: &str| time.clients.iter().find(|row| row.name == name).unwrap().time;
    assert!(client("reporter").ran_us >= time.scripts[0].time.ran_us, "{time:?}");
    assert!(client("greedy").calls > 3_000 && client("greedy").ran_us > 0, "{time:?}");
    let metrics = cluster.page(2, "/metrics").await.1;
    assert!(
        metrics.contains("raftcache_redis_commands_total{command=\"set\"} 3000\n"),
        "{metrics}"
    );

    // Another replica stands in for the memory of a dead node, but nobody knows its clients.
    cluster.converged().await;
    cluster.kill(2);
    let memory = until("a whole walk", FORMS, async || {
        let page: TopMemoryPage =
            serde_json::from_str(&cluster.page(at, "/admin/top/memory").await.1).ok()?;
        page.missing_shards.is_empty().then_some(page)
    })
    .await;
    assert_eq!((memory.total.keys, &*memory.keys[0].r#type), (3_001, "list"));
    let prefixes = Vec::from_iter(memory.prefixes.iter().map(|row| (&*row.prefix, row.held.keys)));
    assert_eq!(prefixes, [(r"\u{1b}[2J:", 1), ("app:user:", 3_000)]);
    let partial = ask(&cluster, at, &["top", "time"]);
    assert_eq!(partial.status.code(), Some(1));
    assert!(
        String::from_utf8_lossy(&partial.stdout).contains("partial: node 3 is missing"),
        "{partial:?}"
    );
}
