//! Three processes behind `deploy/haproxy.cfg`, while the master moves, dies, or is missing.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use raftcache_front::testing::caller::Caller;
use raftcache_test_support::harness::{ProcessCluster, Shape};
use raftcache_test_support::ports::free_ports;
use raftcache_test_support::process::until;
use serde_json::json;

use crate::resp::client::{Client, Reply};

const CONFIG: &str = include_str!("../../../deploy/haproxy.cfg");
const PATIENCE: Duration = Duration::from_secs(60);

/// Stopped when this is dropped.
struct HaProxy {
    child: Child,
    addr: String,
    _dir: tempfile::TempDir,
}

impl HaProxy {
    /// Runs `config` with the addresses of `cluster`.
    async fn start(program: &str, config: &str, cluster: &ProcessCluster) -> HaProxy {
        let addr = format!("127.0.0.1:{}", free_ports(1, 1)[0]);
        let mut addrs = vec![("127.0.0.1:6380".to_owned(), addr.clone())];
        for (at, member) in cluster.members.iter().enumerate() {
            let (http, data) = (8081 + 2 * at, 27101 + at);
            addrs.push((format!("127.0.0.1:{data}"), member.resp_sentinel.clone().unwrap()));
            addrs.push((format!("127.0.0.1:{http}"), member.http.clone()));
            addrs.push((http.to_string(), port(&member.http).to_owned()));
        }
        // Word by word, because a new port may equal an old one.
        let replaced = |word: &str| {
            addrs
                .iter()
                .find(|(old, _)| old == word)
                .map_or(word, |(_, new)| new.as_str())
                .to_owned()
        };
        let lines =
            config.lines().map(|line| Vec::from_iter(line.split(' ').map(replaced)).join(" "));
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("haproxy.cfg");
        std::fs::write(&file, Vec::from_iter(lines).join("\n") + "\n").unwrap();
        let child = Command::new(program).args(["-db", "-f"]).arg(&file).spawn().unwrap();
        let proxy = HaProxy { child, addr, _dir: dir };
        until("HAProxy listens", PATIENCE, async || std::net::TcpStream::connect(&proxy.addr).ok())
            .await;
        proxy
    }

    /// Waits until three new connections in a row reach the node at this position, and returns the last.
    async fn client_of(&self, cluster: &ProcessCluster, at: usize) -> Client {
        let data = cluster.members[at].resp_sentinel.as_ref().unwrap();
        let line = format!("tcp_port:{}\r\n", port(data));
        until("HAProxy sends clients to the node", PATIENCE, async || {
            let mut last = None;
            for _ in 0..3 {
                let mut client = Client::connect(&self.addr).await;
                if !client.ask("INFO server").await.text().contains(&line) {
                    return None;
                }
                last = Some(client);
            }
            last
        })
        .await
    }
}

impl Drop for HaProxy {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

fn port(addr: &str) -> &str {
    addr.rsplit_once(':').unwrap().1
}

/// Waits until the check succeeds at only one node, which is not `former`. Returns its position.
async fn master(cluster: &ProcessCluster, former: Option<usize>) -> usize {
    until("one node is the master", PATIENCE, async || {
        let mut masters = Vec::new();
        for at in cluster.up() {
            let answer = Caller::new(cluster.members[at].http.clone()).get("/master").await;
            assert_eq!(answer.json()["master"], answer.status == 200);
            masters.extend((answer.status == 200).then_some(at));
        }
        let [master] = masters[..] else { return None };
        (Some(master) != former).then_some(master)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn haproxy_sends_new_connections_to_the_master_and_closes_none() {
    let runs = |path: &&str| Command::new(path).arg("-v").stdout(Stdio::null()).status().is_ok();
    let Some(program) = ["haproxy", "/usr/sbin/haproxy"].into_iter().find(runs) else {
        return raftcache_test_support::skip::missing("haproxy");
    };
    let mut cluster =
        ProcessCluster::with_sentinels(Shape { shards: 1, ..Shape::new("wal") }).await;
    let first = master(&cluster, None).await;
    let proxy = HaProxy::start(program, CONFIG, &cluster).await;
    let mut early = proxy.client_of(&cluster, first).await;
    assert_eq!(early.ask("INCR n").await, Reply::Integer(1));

    let order = json!({ "node": cluster.members[first].id, "change": "maintenance" });
    let http = Caller::new(cluster.members[first].http.clone());
    assert_eq!(http.post("/admin/nodes", &order).await.status, 200);
    let second = master(&cluster, Some(first)).await;
    assert_eq!(proxy.client_of(&cluster, second).await.ask("INCR n").await, Reply::Integer(2));
    assert_eq!(early.ask("INCR n").await, Reply::Integer(3), "a former master keeps its clients");

    cluster.kill(second);
    let mut next = Client::connect(&proxy.addr).await;
    assert_eq!(next.ask("INCR n").await, Reply::Integer(4), "before any check has failed");
    proxy.client_of(&cluster, master(&cluster, Some(first)).await).await;

    // No node passes this check.
    let config = CONFIG.replace("GET /master", "GET /no-master");
    cluster.all_ready().await;
    let proxy = HaProxy::start(program, &config, &cluster).await;
    let mut fallback = proxy.client_of(&cluster, cluster.up()[0]).await;
    assert_eq!(fallback.ask("INCR n").await, Reply::Integer(5));
}
