//! On `listen.resp_cluster`, each node serves and counts only the slots that it leads.

use std::collections::BTreeSet;
use std::process::Command;

use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;
use redis::{Connection, FromRedisValue, RedisResult};

use crate::half_a_turn;
use crate::orders::raftcache;

const KEYS: usize = 100;

async fn start(shards: u16) -> ProcessCluster {
    ProcessCluster::start(Shape { shards, ..Shape::new("memory").with_cluster_ports() }).await
}

fn ports_of(cluster: &ProcessCluster) -> Vec<String> {
    cluster.members.iter().map(|member| member.resp_cluster.clone()).collect()
}

fn connect(address: &str) -> Connection {
    redis::Client::open(format!("redis://{address}")).unwrap().get_connection().unwrap()
}

/// Sends one command on a new connection.
fn call<T: FromRedisValue>(address: &str, arguments: &[&str]) -> RedisResult<T> {
    redis::cmd(arguments[0]).arg(&arguments[1..]).query(&mut connect(address))
}

/// Sends one command on a new connection that has read the slots.
fn call_with_slots<T: FromRedisValue>(address: &str, arguments: &[&str]) -> RedisResult<T> {
    let mut connection = connect(address);
    redis::cmd("CLUSTER").arg("SLOTS").exec(&mut connection)?;
    redis::cmd(arguments[0]).arg(&arguments[1..]).query(&mut connection)
}

/// The address in a `MOVED` reply.
fn moved_to<T>(reply: &RedisResult<T>) -> Option<String> {
    let error = reply.as_ref().err().filter(|error| error.code() == Some("MOVED"))?;
    error.redirect_node().map(|(address, _)| address.to_owned())
}

/// Follows redirects from `first`, which must all name cluster ports. Returns the reply and the port that gave it.
async fn follow(ports: &[String], first: usize, arguments: &[&str]) -> (String, usize) {
    let mut at = first;
    until("a node serves the key", FORMS, async || {
        for _ in ports {
            let reply = call::<String>(&ports[at], arguments);
            let Some(address) = moved_to(&reply) else {
                return reply.ok().map(|reply| (reply, at));
            };
            at = ports.iter().position(|port| *port == address).expect("a cluster port");
        }
        None
    })
    .await
}

fn scan(address: &str) -> RedisResult<Vec<String>> {
    let (mut cursor, mut keys) = ("0".to_owned(), Vec::new());
    loop {
        let (next, page): (String, Vec<String>) = call(address, &["SCAN", &cursor])?;
        keys.extend(page);
        if next == "0" {
            return Ok(keys);
        }
        cursor = next;
    }
}

/// Waits until `DBSIZE` and `KEYS` over all masters have each key once, and `SCAN` at least once. A leader may move between replies.
async fn masters_have(ports: &[String], keys: &[String]) {
    until("the masters have each key once", FORMS, async || {
        let (mut size, mut listed, mut scanned) = (0, Vec::new(), Vec::new());
        for port in ports {
            size += call::<usize>(port, &["DBSIZE"]).ok()?;
            listed.extend(call_with_slots::<Vec<String>>(port, &["KEYS", "*"]).ok()?);
            // Clients scan only the masters that have slots, which end a node's line.
            let nodes: String = call(port, &["CLUSTER", "NODES"]).ok()?;
            if nodes.lines().any(|line| line.contains("myself") && !line.ends_with("connected")) {
                scanned.extend(scan(port).ok()?);
            }
        }
        listed.sort();
        scanned.sort();
        scanned.dedup();
        (size == keys.len() && listed == keys && scanned == keys).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn masters_share_the_keys_and_a_drained_node_redirects_them_all() {
    let _turn = half_a_turn().await;
    let mut cluster = start(4).await;
    let fourth = cluster.add_member();
    let ports = ports_of(&cluster);
    let plain = cluster.members[0].resp.clone();

    let keys: Vec<String> = (0..KEYS).map(|number| format!("key:{number:03}")).collect();
    let mut redirected = 0;
    for key in &keys {
        let (_, at) = follow(&ports, 0, &["SET", key, key]).await;
        redirected += usize::from(at != 0);
    }
    assert!(redirected > 0, "node 1 does not lead every shard");
    masters_have(&ports[..3], &keys).await;
    assert_eq!(call::<usize>(&plain, &["DBSIZE"]).unwrap(), KEYS, "the plain port has all keys");
    let nodes: String = call(&ports[0], &["CLUSTER", "NODES"]).unwrap();
    assert!(
        ports[..3].iter().all(|port| nodes.contains(port)) && !nodes.contains(&plain),
        "{nodes}"
    );
    let mut named = connect(&ports[0]);
    redis::cmd("CLIENT").arg("SETNAME").arg("cluster-client").query::<()>(&mut named).unwrap();
    let clients: String = call(&plain, &["CLIENT", "LIST"]).unwrap();
    assert!(clients.contains("name=cluster-client"), "{clients}");

    raftcache(&cluster, 0, &["rebalance"]);
    let led = scan(&ports[0]).unwrap();
    cluster.launch(fourth);
    cluster.ready(fourth).await;
    let mut drain = Command::new(raftcache_test_support::binary());
    drain.args(["node", "drain", "1", "--timeout-ms", "60000", "--addr", &cluster.members[1].grpc]);
    let drained = drain.env_clear().output().unwrap();
    assert!(drained.status.success(), "{drained:?}");
    until("the drained node redirects every key", FORMS, async || {
        let is_moved = |key: &String| moved_to(&call::<String>(&ports[0], &["GET", key])).is_some();
        keys.iter().all(is_moved).then_some(())
    })
    .await;
    for key in &keys {
        assert_eq!(follow(&ports, 0, &["GET", key]).await.0, *key);
    }
    assert_eq!(call::<()>(&ports[0], &["FLUSHALL"]).unwrap_err().code(), Some("TRYAGAIN"));
    call_with_slots::<()>(&ports[0], &["FLUSHALL"]).unwrap();
    assert_eq!(call::<usize>(&ports[0], &["DBSIZE"]).unwrap(), 0);
    masters_have(&ports, &keys).await;
    let found = scan(&ports[0]).unwrap();
    assert!(!led.is_empty() && led.iter().all(|key| found.contains(key)), "{led:?} in {found:?}");

    cluster.stop(0).await;
    until("FLUSHALL at every master empties the cluster", FORMS, async || {
        for port in &ports[1..] {
            call_with_slots::<()>(port, &["FLUSHALL"]).ok()?;
        }
        (call::<usize>(&cluster.members[1].resp, &["DBSIZE"]).ok()? == 0).then_some(())
    })
    .await;
}

/// A client's scan of all masters, in pages of five keys.
struct MastersScan {
    /// The ports that have pages left, with their cursors.
    cursors: Vec<(String, String)>,
    found: BTreeSet<String>,
}

impl MastersScan {
    fn new<'a>(ports: impl Iterator<Item = &'a String>) -> Self {
        let cursors = ports.map(|port| (port.clone(), "0".to_owned())).collect();
        MastersScan { cursors, found: BTreeSet::new() }
    }

    async fn read_page(&mut self, at: usize) {
        let (port, cursor) = &self.cursors[at];
        let page = async || call(port, &["SCAN", cursor, "COUNT", "5"]).ok();
        let (next, keys): (String, Vec<String>) = until("a page", FORMS, page).await;
        self.found.extend(keys);
        if next == "0" {
            self.cursors.remove(at);
        } else {
            self.cursors[at].1 = next;
        }
    }
}

/// Unfinished scans: of all masters side by side, and of one after the other in each order.
async fn begin_scans(ports: &[String]) -> Vec<MastersScan> {
    let mut side_by_side = MastersScan::new(ports.iter());
    for _ in 0..5 {
        for at in (0..side_by_side.cursors.len()).rev() {
            side_by_side.read_page(at).await;
        }
    }
    let mut scans = vec![side_by_side];
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        let mut in_turn = MastersScan::new(order.iter().map(|at| &ports[*at]));
        while in_turn
            .cursors
            .first()
            .is_some_and(|(port, cursor)| *port == ports[order[0]] || cursor == "0")
        {
            in_turn.read_page(0).await;
        }
        scans.push(in_turn);
    }
    scans
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_of_all_masters_misses_no_key_while_slots_and_leaders_move() {
    let _turn = half_a_turn().await;
    let cluster = start(6).await;
    let ports = ports_of(&cluster);
    let keys: Vec<String> = (0..200).map(|number| format!("key:{number:03}")).collect();
    for key in &keys {
        follow(&ports, 0, &["SET", key, key]).await;
    }
    // Leaders then move only by the orders below.
    raftcache(&cluster, 0, &["rebalance"]);
    for order in ["leader transfer 0 --to 2", "leader transfer 0 --to 3", "shard remove 1"] {
        masters_have(&ports, &keys).await;
        let scans = begin_scans(&ports).await;
        raftcache(&cluster, 0, &Vec::from_iter(order.split(' ')));
        masters_have(&ports, &keys).await;
        for (number, mut scan) in scans.into_iter().enumerate() {
            while !scan.cursors.is_empty() {
                scan.read_page(0).await;
            }
            assert_eq!(scan.found.len(), keys.len(), "scan {number} around `{order}`");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_moves_to_a_master_that_has_answered_leaves_no_key_out() {
    let _turn = half_a_turn().await;
    let cluster = start(6).await;
    let (ports, plain) = (ports_of(&cluster), &cluster.members[0].resp);
    let keys = Vec::from_iter((0..600).map(|number| format!("key:{number:03}")));
    let pairs = keys.iter().flat_map(|key| [key.as_str(), "1"]);
    call::<()>(plain, &Vec::from_iter(["MSET"].into_iter().chain(pairs))).unwrap();
    // Leaders then move only by the orders below.
    raftcache(&cluster, 0, &["rebalance"]);
    let transfer = async |to: &str| {
        raftcache(&cluster, 0, &["leader", "transfer", "0", "--to", to]);
        masters_have(&ports, &keys).await;
    };
    let list = |port: &String| [scan(port).unwrap(), call(port, &["KEYS", "*"]).unwrap()];

    transfer("1").await;
    let mut lists = vec![list(&ports[1]), list(&ports[2])];
    transfer("2").await;
    lists.push(list(&ports[0]));
    for (at, command) in ["SCAN", "KEYS"].into_iter().enumerate() {
        let found = BTreeSet::from_iter(lists.iter().flat_map(|of_master| &of_master[at]));
        assert_eq!(found.len(), keys.len(), "{command}");
    }

    let mut outdated = connect(&ports[1]);
    redis::cmd("CLUSTER").arg("SLOTS").exec(&mut outdated).unwrap();
    for port in [&ports[0], &ports[2]] {
        call_with_slots::<()>(port, &["FLUSHALL"]).unwrap();
    }
    raftcache(&cluster, 0, &["leader", "transfer", "0", "--to", "3"]);
    redis::cmd("FLUSHALL").exec(&mut outdated).unwrap();
    assert_eq!(call::<usize>(plain, &["DBSIZE"]).unwrap(), 0);
}
