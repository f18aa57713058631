//! What operators order beside nodes that come and go: who leads, a node that is worked on, memory that is read, a
//! controller that is begun anew.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Output, Stdio};

use bytes::Bytes;
use http::Method;
use raftcache_core::types::GroupId;
use raftcache_core::types::limits::SHARDS_DEFAULT;
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::http_calls::http_call;
use raftcache_test_support::process::until;

use crate::half_a_turn;
use crate::load::{Load, PATIENT};

const SHARDS: u16 = 6;

/// What `raftcache` says; it must succeed.
pub fn raftcache(cluster: &ProcessCluster, asked: usize, args: &[&str]) -> String {
    let output = ask(cluster, asked, args);
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

pub fn ask(cluster: &ProcessCluster, asked: usize, args: &[&str]) -> Output {
    let addr = ["--addr", &cluster.members[asked].grpc, "--timeout-ms", "60000"];
    let mut command = Command::new(raftcache_test_support::binary());
    command.args(args).args(addr).env_clear().output().unwrap()
}

/// Shards that the node leads, by its own word.
async fn leads(cluster: &ProcessCluster, at: usize) -> Vec<u16> {
    let replicas = cluster.status(at).await.status.replicas;
    let led = replicas.iter().filter(|replica| replica.role == "leader");
    led.filter_map(|replica| Some(replica.group.shard()?.0)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_are_chosen_and_a_node_is_worked_on() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape { shards: SHARDS, ..Shape::new("wal") }).await;
    let load = Load::start(&cluster, "orders", 48, (SHARDS, PATIENT)).await;
    for shard in 0..SHARDS {
        raftcache(&cluster, 2, &["leader", "transfer", &shard.to_string(), "--to", "2"]);
        assert!(leads(&cluster, 1).await.contains(&shard));
    }
    let listed = raftcache(&cluster, 0, &["shard", "list"]);
    assert_eq!(listed.lines().count(), usize::from(SHARDS) + 1, "{listed}");
    let spread = raftcache(&cluster, 0, &["rebalance"]);
    assert_eq!(spread.matches(" instead of node 2\n").count(), 4, "{spread}");
    until("two shards are led by each node", FORMS, async || {
        let counts = [0, 1, 2].map(async |at| leads(&cluster, at).await.len());
        let counts = futures_util::future::join_all(counts).await;
        (counts == [2, 2, 2]).then_some(())
    })
    .await;

    let nodes = raftcache(&cluster, 0, &["node", "maintenance", "3"]);
    assert!(nodes.lines().any(|row| row.starts_with("3     maintenance  6 ")), "{nodes}");
    until("node 3 leads nothing", FORMS, async || {
        leads(&cluster, 2).await.is_empty().then_some(())
    })
    .await;
    let second = ask(&cluster, 0, &["node", "maintenance", "2"]);
    let why = String::from_utf8(second.stderr).unwrap();
    assert!(second.status.code() == Some(2) && why.contains("would have no quorum"), "{why}");
    cluster.kill(2);
    load.acknowledged(5).await;
    cluster.launch(2);
    cluster.ready(2).await;
    raftcache(&cluster, 0, &["node", "join", "3"]);
    until("node 3 leads again", FORMS, async || {
        (!leads(&cluster, 2).await.is_empty()).then_some(())
    })
    .await;
    let checked = raftcache(&cluster, 1, &["check"]);
    assert_eq!(checked.matches("intact").count(), 3 * usize::from(SHARDS), "{checked}");
    load.finish(&cluster).await;
}

/// Nobody waits for "ready", and still no shard loses its majority: a node stops only when the others have what it has.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_memory_nodes_that_restart_in_a_hurry_lose_nothing() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape::new("memory")).await;
    let load = Load::start(&cluster, "hurry", 48, (SHARDS_DEFAULT, PATIENT)).await;
    for at in [0, 1, 2, 0] {
        let took = cluster.stop(at).await;
        println!("node {} stopped in {took:?}", at + 1);
        cluster.launch(at);
    }
    cluster.all_ready().await;
    let page = cluster.status(0).await;
    assert!(page.table.shards.iter().all(|shard| shard.generation.0 == 1), "{page:#?}");
    let seen = load.finish(&cluster).await;
    println!("{} writes, {} reads, {:#?}", seen.writes, seen.reads, seen.failures);
    cluster.converged().await;
}

/// Two of three disks are gone, and with them the controller's majority. A new one begins from what the third node
/// knows, and the cluster serves again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_controller_that_lost_its_majority_is_begun_anew() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape { shards: SHARDS, ..Shape::new("wal") }).await;
    crate::function_store::load(&cluster, 1, "f", 7).await;
    for at in [1, 2] {
        cluster.kill(at);
        std::fs::remove_dir_all(cluster.data_dir(at)).unwrap();
    }
    let recover = |more: &[&str]| {
        ask(&cluster, 0, &[&["controller", "recover", "--from", "1", "--gone"], more].concat())
    };
    for (more, text) in
        [("2", "no majority of the controller"), ("2,3", "shards 0-5 would have no")]
    {
        let refused = recover(&[more]);
        let why = String::from_utf8(refused.stderr).unwrap();
        assert!(refused.status.code() == Some(2) && why.contains(text), "{why}");
    }
    let order = Bytes::from_static(b"{\"gone\": [2, 3], \"accept_data_loss\": true}");
    let (http, path) = (cluster.members[0].http.clone(), "/admin/controller/recover");
    until("the controller is begun anew", FORMS, async || {
        let answer = http_call(&http, Method::POST, path, order.clone(), FORMS).await.unwrap();
        println!("{answer:?}");
        (answer.0 == 200).then_some(())
    })
    .await;
    // It goes on by itself wherever it was interrupted, and a second time nothing is to be done.
    let again = recover(&["2,3", "--accept-data-loss"]);
    assert_eq!(again.status.code(), Some(2), "{again:?}");
    cluster.launch(1);
    cluster.launch(2);
    cluster.all_ready().await;
    until("the controller has three replicas", FORMS, async || {
        let mut running = 0;
        for at in cluster.up() {
            let replicas = cluster.status(at).await.status.replicas;
            let votes =
                replicas.iter().filter(|r| ["leader", "follower"].contains(&r.role.as_str()));
            running += votes.filter(|replica| replica.group == GroupId::CONTROLLER).count();
        }
        (running == 3).then_some(())
    })
    .await;
    raftcache(&cluster, 0, &["shard", "recover"]);
    let load = Load::start(&cluster, "anew", 48, (SHARDS, PATIENT)).await;
    load.acknowledged(3).await;
    // Whatever was in the old controller's log, its successors survive a restart of all nodes.
    (0..3).for_each(|at| cluster.kill(at));
    (0..3).for_each(|at| cluster.launch(at));
    cluster.all_ready().await;
    load.finish(&cluster).await;
    cluster.converged().await;
    crate::function_store::assert_returns(&cluster, "f", Some(7)).await;
}

/// Slots move while clients write, and a node dies in the middle: nothing is lost, and all slots come where they belong.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_come_and_go_while_a_node_dies() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape { shards: SHARDS, ..Shape::new("wal") }).await;
    let load = Load::start(&cluster, "slots", 48, (SHARDS, PATIENT)).await;
    load.acknowledged(5).await;
    let added = raftcache(&cluster, 0, &["shard", "add", "2"]);
    assert!(added.ends_with("8 shards, 0 slots to move\n"), "{added}");
    raftcache(&cluster, 1, &["shard", "remove", "1", "--no-wait"]);
    raftcache(&cluster, 1, &["shard", "split-hot", "0", "--no-wait"]);
    cluster.kill(2);
    load.acknowledged(5).await;
    cluster.launch(2);
    cluster.ready(2).await;
    until("all slots are where they belong", FORMS, async || {
        raftcache(&cluster, 2, &["migrations"])
            .starts_with("8 shards, 0 slots to move\n")
            .then_some(())
    })
    .await;
    let listed = raftcache(&cluster, 0, &["shard", "list"]);
    let slots = listed.lines().skip(1).map(|row| row.split_whitespace().nth(2).unwrap());
    assert_eq!(slots.map(|slots| slots.parse::<u32>().unwrap()).sum::<u32>(), 16_384, "{listed}");
    load.finish(&cluster).await;
}

/// Each order that is answered with 200 has its own shards, whichever nodes take the orders.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn orders_that_come_at_once_all_take_effect() {
    let _turn = half_a_turn().await;
    let cluster = ProcessCluster::start(Shape { shards: 2, ..Shape::new("memory") }).await;
    let orders = [(0, r#"{"split": 0}"#), (1, r#"{"split": 1}"#), (1, r#"{"add": 2}"#)];
    let answers = orders.map(|(at, order)| {
        let order = Bytes::from_static(order.as_bytes());
        http_call(&cluster.members[at].http, Method::POST, "/admin/slots", order, FORMS)
    });
    for answer in futures_util::future::join_all(answers).await {
        let (code, body) = answer.unwrap();
        assert_eq!(code, 200, "{body:?}");
    }
    let shards = [0, 1].map(async |at| cluster.status(at).await.table.shards.len());
    assert_eq!(futures_util::future::join_all(shards).await.into_iter().max(), Some(6));
}

/// Starts a command that waits, and returns once it says how far it is.
fn waiting(addrs: &str, args: &[&str]) -> Child {
    let mut command = Command::new(raftcache_test_support::binary());
    command.args(args).args(["--addr", addrs, "--timeout-ms", "60000"]).env_clear();
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(child.stderr.as_mut().unwrap()).read_line(&mut line).unwrap();
    assert!(line.contains(" move") || line.contains(" holds "), "{args:?}: {line}");
    child
}

/// Node 5 is the only one of `--addr` that runs when the commands begin, and node 4 the only one when they end.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_that_wait_go_on_with_another_node() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape { shards: 1, ..Shape::new("wal") }).await;
    let (next, first) = (cluster.add_member(), cluster.add_member());
    for at in [next, first] {
        cluster.launch(at);
        cluster.ready(at).await;
    }
    // So the replicas of node 3 go to node 4, and do not arrive before it is back.
    raftcache(&cluster, 0, &["node", "drain", "5"]);
    cluster.kill(next);
    let addrs = [first, next].map(|at| cluster.members[at].grpc.clone()).join(",");
    let mut commands = [&["node", "drain", "3"][..], &["rebalance"], &["shard", "add"]]
        .map(|args| (args, waiting(&addrs, args)));
    cluster.kill(first);
    cluster.launch(next);
    for (args, child) in &mut commands {
        let ended = until("the command ends", FORMS, async || child.try_wait().unwrap()).await;
        let said = std::io::read_to_string(child.stderr.take().unwrap()).unwrap();
        assert!(ended.success(), "{args:?}: {said}");
    }
    let table = cluster.status(next).await.table;
    assert_eq!(table.nodes[2].holds, 0, "{table:#?}");
    assert_eq!(Vec::from_iter(table.shards.iter().map(|shard| shard.slots)), [8_192, 8_192]);
}
