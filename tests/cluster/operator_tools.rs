//! The tools around a cluster report on the whole of it, and on no other: alarms, the console's verdict, the start script,
//! and the chart's scale-down.

use std::fs::File;
use std::io::Write as _;
use std::process::{Command, Output};

use raftcache_client::Batch;
use raftcache_jepsen::spilling;
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::ports::free_ports;
use raftcache_test_support::process::until;
use raftcache_test_support::{binary, skip};
use redis::Commands as _;

use crate::backup::connect;
use crate::half_a_turn;
use crate::orders::{ask, raftcache};

fn redis_at(cluster: &ProcessCluster) -> redis::Connection {
    let client = redis::Client::open(format!("redis://{}", cluster.members[0].resp)).unwrap();
    client.get_connection().unwrap()
}

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_lists_the_alarm_of_one() {
    let _turn = half_a_turn().await;
    // With one shard, only one leader refuses writes.
    let mut cluster = ProcessCluster::start(Shape { shards: 1, ..Shape::new("memory") }).await;
    let (client, mut batch) = (connect(&cluster).await, Batch::default());
    (0..100).for_each(|n| _ = batch.set(format!("k{n}"), "v"));
    assert!(client.batch(&batch).await.iter().all(Result::is_ok));
    raftcache(&cluster, 0, &["eviction", "set", "noeviction", "--entries", "10"]);
    let full = until("a node refuses writes", FORMS, async || {
        for at in cluster.up() {
            if !cluster.status(at).await.status.refuses_writes.is_empty() {
                return Some(at);
            }
        }
        None
    })
    .await;
    let alarm = format!("node {}: ", full + 1);
    for at in cluster.up() {
        let listed = ask(&cluster, at, &["alarm", "list"]);
        assert!(listed.status.code() == Some(1) && said(&listed).contains(&alarm), "{listed:?}");
        assert!(raftcache(&cluster, at, &["alarm", "ack", "--all"]).contains(&alarm));
        assert!(cluster.page(at, "/admin/alarms").await.1.contains(&alarm));
    }
    let verdict = console_verdict(&cluster, full).await;
    assert!(verdict.is_none_or(|text| text.starts_with("Degraded: ") && text.contains("refuses")));

    let dead = (full + 1) % 3;
    cluster.kill(dead);
    let listed = said(&ask(&cluster, full, &["alarm", "list"]));
    assert!(listed.contains(&format!("node {} does not answer", dead + 1)), "{listed}");
    client.flush().await.unwrap();
    until("only the silent node is left", FORMS, async || {
        (ask(&cluster, full, &["alarm", "list"]).status.code() == Some(3)).then_some(())
    })
    .await;
    let listed = ask(&cluster, full, &["alarm", "list", "--json"]);
    let page: serde_json::Value = serde_json::from_slice(&listed.stdout).unwrap();
    assert_eq!(page["silent_nodes"], serde_json::json!([dead + 1]));
}

/// The word and the titles of the findings, by the scripts that the node serves. `None` without Node.js.
async fn console_verdict(cluster: &ProcessCluster, at: usize) -> Option<String> {
    verdict_after(cluster, at, "").await
}

/// The console's verdict after the JavaScript `change` has edited `status`.
async fn verdict_after(cluster: &ProcessCluster, at: usize, change: &str) -> Option<String> {
    const PRINT: &str = "import { findings, verdict } from './findings.js';
        const status = JSON.parse(process.argv[1]);
        CHANGE
        const found = findings(status, []);
        console.log(`${verdict(status, found).word}: ${found.map((it) => it.title)}`);";
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("package.json"), r#"{"type": "module"}"#).unwrap();
    for name in ["findings.js", "format.js", "history.js"] {
        let (_, script) = cluster.page(at, &format!("/console/{name}")).await;
        std::fs::write(dir.path().join(name), script).unwrap();
    }
    let (_, status) = cluster.page(at, "/admin/cluster/status").await;
    let mut node = Command::new("node");
    node.args(["--input-type=module", "--eval", &PRINT.replace("CHANGE", change), &status])
        .current_dir(dir.path());
    let output = node.output().inspect_err(|error| skip::missing(format!("node: {error}"))).ok()?;
    assert!(output.status.success(), "{}", said(&output));
    Some(said(&output))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_console_tells_a_stopped_script_from_a_dead_node() {
    let _turn = half_a_turn().await;
    let flags = &["--set", "limits.script_time_max=100ms"];
    // With one shard, no other election changes the verdict.
    let mut cluster =
        ProcessCluster::start(Shape { shards: 1, flags, ..Shape::new("memory") }).await;
    let mut script = redis::cmd("EVAL");
    let stopped = script.arg("while true do end").arg(1).arg("k").exec(&mut redis_at(&cluster));
    assert!(stopped.unwrap_err().to_string().contains("script_time_max"));
    let Some(verdict) = console_verdict(&cluster, 0).await else { return };
    assert!(verdict.starts_with("Healthy, with warnings: Node"), "{verdict}");
    let low_disk = "status.nodes[0].warnings.push('disk: low');";
    assert!(verdict_after(&cluster, 0, low_disk).await.unwrap().starts_with("Degraded"));
    cluster.kill(2);
    until("the console shows the dead node", FORMS, async || {
        let verdict = console_verdict(&cluster, 0).await?;
        verdict.starts_with("Degraded: No answer from node 3").then_some(())
    })
    .await;
}

/// A cluster of `make start-cluster`, which is stopped on drop.
struct ScriptedCluster {
    dir: tempfile::TempDir,
    ports: Vec<u16>,
}

impl ScriptedCluster {
    fn on(ports: Vec<u16>) -> Self {
        ScriptedCluster { dir: tempfile::tempdir().unwrap(), ports }
    }

    fn script(&self, action: &str) -> Command {
        let mut script = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/cluster.sh"));
        script.arg(action).env("RUN_DIR", self.dir.path());
        script.envs([("NODES", "1 2 3"), ("WAIT_S", "120"), ("DURABILITY", "memory")]);
        script.envs([("SHARDS", "1"), ("WORKERS", "1")]);
        script.envs(self.port_variables());
        script
    }

    fn port_variables(&self) -> [(String, String); 5] {
        [("GRPC", 0), ("HTTP", 1), ("PEER", 6), ("RESP", 9), ("RESP_CLUSTER", 12)]
            .map(|(name, at)| (format!("{name}_PORT"), self.ports[at].to_string()))
    }

    /// Runs a target with the Makefile's default durability.
    fn make(&self, target: &str) {
        let mut make = Command::new("make");
        make.args([target, "WAIT_S=120"]).current_dir(env!("CARGO_MANIFEST_DIR"));
        make.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
        make.env("BINARY", binary()).env("RUN_DIR", self.dir.path()).envs(self.port_variables());
        let done = make.output().unwrap();
        assert!(done.status.success(), "{}", said(&done));
    }

    fn start(&self) -> Output {
        self.script("start").arg(binary()).output().unwrap()
    }
}

impl Drop for ScriptedCluster {
    fn drop(&mut self) {
        let stopped = self.script("stop").output().unwrap();
        assert!(stopped.status.success() || std::thread::panicking(), "{}", said(&stopped));
    }
}

#[tokio::test]
async fn the_start_script_refuses_the_ports_of_another_cluster() {
    let _turn = half_a_turn().await;
    let first = ScriptedCluster::on(free_ports(15, 1));
    let started = first.start();
    assert!(started.status.success() && said(&started).contains("node 3 is ready"), "{started:?}");

    let mut one_taken = free_ports(15, 1);
    one_taken[9] = first.ports[9];
    for ports in [first.ports.clone(), one_taken] {
        let second = ScriptedCluster::on(ports);
        let refused = second.start();
        assert!(!refused.status.success() && said(&refused).contains("is in use"), "{refused:?}");
        assert!(!second.dir.path().join("node1.pid").exists());
    }
}

#[tokio::test]
async fn make_start_cluster_keeps_its_keys() {
    let _turn = half_a_turn().await;
    let cluster = ScriptedCluster::on(free_ports(15, 1));
    let ask = |line: &str| {
        let mut command = Command::new(binary());
        let addr = format!("127.0.0.1:{}", cluster.ports[0]);
        said(
            &command
                .args(line.split(' '))
                .env_clear()
                .env("RAFTCACHE_ADDR", addr)
                .output()
                .unwrap(),
        )
    };
    cluster.make("start-cluster");
    ask("set greeting hello");
    cluster.make("stop-cluster");
    cluster.make("start-cluster");
    assert_eq!(ask("get greeting").trim(), "hello");
}

/// Four founders of 1740 MiB give a shard 116 MiB. Three pods of 2 GiB take 682 MiB each, not six times that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scale_down_lowers_the_shard_memory_of_a_larger_cluster() {
    let _turn = half_a_turn().await;
    let flags = &["--set=cluster.shard_memory_max=116MiB", "--set=cluster.replicas=3"];
    let shape = Shape { nodes: 4, shards: 6, flags, ..Shape::new("memory") };
    let mut cluster = ProcessCluster::prepare(shape);
    for at in 0..4 {
        let mut config = File::options().append(true).open(cluster.config(at)).unwrap();
        config.write_all(spilling::settings(at, &cluster.data_dir(at)).as_bytes()).unwrap();
        cluster.launch(at);
    }
    cluster.all_ready().await;
    redis_at(&cluster).rpush::<_, _, ()>("list", "v".repeat(300_000)).unwrap();
    let scale_down = |memory: &str| {
        let mut command = Command::new(binary());
        command.args([
            "kubernetes",
            "scale-down",
            "--to=3",
            "--wait=2m",
            "--node-memory-max",
            memory,
        ]);
        command.args(["--http", &cluster.members[0].http]).env_clear().output().unwrap()
    };
    let too_wide = scale_down("682Mi");
    assert!(said(&too_wide).contains("first run raftcache replicas set 3"), "{too_wide:?}");
    raftcache(&cluster, 0, &["replicas", "set", "3"]);
    let refused = scale_down("2Mi");
    assert!(refused.status.code() == Some(2) && said(&refused).contains("evict"), "{refused:?}");
    let drained = scale_down("682Mi");
    assert!(drained.status.success() && said(&drained).contains("lowered"), "{drained:?}");
    let (_, page) = cluster.page(0, "/admin/eviction").await;
    assert!(page.contains(&format!("\"shard_memory_max\":{}", 227 << 19)), "{page}");
    assert_eq!(redis_at(&cluster).llen::<_, u32>("list").unwrap(), 1);
}
