//! A cluster of processes.

use std::path::PathBuf;
use std::time::Duration;

use raftcache_admin_model::StatusPage;
use raftcache_base::runtime::clock::now;
use raftcache_core::types::limits::SHARDS_DEFAULT;

use crate::http_calls::http_get;
use crate::mount::Mount;
use crate::ports::free_ports;
use crate::process::{Process, until};

/// How long a cluster may take to form, on a busy machine.
pub const FORMS: Duration = Duration::from_secs(180);
/// The settings of `Shape::patient`.
const PATIENT: &str = "[admission]\ndelay_target = \"1m\"\n[raft]\nqueue_delay_target = \"1m\"\n";
/// How long one page may take.
const PAGE: Duration = Duration::from_secs(20);

/// Shape of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    pub nodes: usize,
    /// 0, the default, leaves `cluster.shards` unset, so that the slots may gather.
    pub shards: u16,
    pub durability: &'static str,
    /// More flags of `serve`.
    pub flags: &'static [&'static str],
    /// Turns shedding by delay off. Only for a test that saturates the machine with gRPC or HTTP callers that do not
    /// retry, and whose subject is not that shedding.
    pub patient: bool,
    /// Opens `listen.resp_cluster`.
    pub cluster_ports: bool,
}

impl Shape {
    pub fn new(durability: &'static str) -> Shape {
        Shape { nodes: 3, shards: 0, durability, flags: &[], patient: false, cluster_ports: false }
    }

    pub fn with_cluster_ports(self) -> Shape {
        Shape { cluster_ports: true, ..self }
    }

    /// The shards with which the cluster forms.
    pub fn shard_count(&self) -> u16 {
        if self.shards == 0 { SHARDS_DEFAULT } else { self.shards }
    }
}

fn addr(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

/// Where a node is reached.
#[derive(Clone, Debug)]
pub struct Member {
    pub id: usize,
    pub grpc: String,
    pub http: String,
    #[allow(dead_code, reason = "not every test binary speaks to this front end")]
    pub resp: String,
    /// `listen.resp_cluster`; empty unless the shape has `cluster_ports`.
    pub resp_cluster: String,
    /// `listen.sentinel`, from the next launch on.
    pub sentinel: Option<String>,
    /// `listen.resp_sentinel`, from the next launch on.
    pub resp_sentinel: Option<String>,
    config: PathBuf,
}

/// Nodes as processes; all are killed when this is dropped.
#[derive(Debug)]
pub struct ProcessCluster {
    pub members: Vec<Member>,
    /// By position, not by id.
    pub running: Vec<Option<Process>>,
    /// Unmounted when the processes are gone and before the directory goes.
    pub mounts: Vec<Mount>,
    shape: Shape,
    /// Peer addresses of the first nodes.
    seeds: Vec<String>,
    pub dir: tempfile::TempDir,
}

impl Drop for ProcessCluster {
    /// What failed is looked into: logs and data stay.
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.dir.disable_cleanup(true);
            eprintln!("logs and data of the nodes are in {}", self.dir.path().display());
        }
    }
}

impl ProcessCluster {
    /// Writes the configurations; starts nothing.
    pub fn prepare(shape: Shape) -> ProcessCluster {
        let dir = tempfile::tempdir().unwrap();
        let ports = free_ports(4 * shape.nodes, 1);
        let seeds = ports.chunks(4).map(|ports| addr(ports[2])).collect();
        let (members, running, mounts) = (Vec::new(), Vec::new(), Vec::new());
        let mut cluster = ProcessCluster { members, running, mounts, shape, seeds, dir };
        ports.chunks(4).for_each(|ports| cluster.add(ports));
        cluster
    }

    /// Writes the configuration of one more node, which finds the cluster by the same seeds; starts nothing.
    #[allow(dead_code, reason = "not every test binary needs it")]
    pub fn add_member(&mut self) -> usize {
        self.add(&free_ports(4, 1));
        self.members.len() - 1
    }

    fn add(&mut self, ports: &[u16]) {
        let (shape, seeds, id) = (self.shape, &self.seeds, self.members.len() + 1);
        let config = self.dir.path().join(format!("node{id}.toml"));
        let (grpc, http, peer) = (addr(ports[0]), addr(ports[1]), addr(ports[2]));
        let resp = addr(ports[3]);
        let resp_cluster =
            if shape.cluster_ports { addr(free_ports(1, 1)[0]) } else { String::new() };
        let data = self.data_dir(id - 1);
        let shards =
            if shape.shards == 0 { String::new() } else { format!("shards = {}\n", shape.shards) };
        let text = format!(
            "durability = {:?}\n[node]\nid = {id}\nzone = \"zone{id}\"\ndata_dir = {data:?}\n\
             [listen]\ngrpc = {grpc:?}\nhttp = {http:?}\npeer = {peer:?}\nresp = {resp:?}\n\
             [cluster]\nseeds = {seeds:?}\nexpected_nodes = {}\n{shards}replicas = {}\n{}",
            shape.durability,
            shape.nodes,
            shape.nodes,
            if shape.patient { PATIENT } else { "" }
        );
        std::fs::write(&config, text).unwrap();
        self.members.push(Member {
            id,
            grpc,
            http,
            resp,
            resp_cluster,
            sentinel: None,
            resp_sentinel: None,
            config,
        });
        self.running.push(None);
    }

    /// Gives a node a small disk of its own for its logs; false, and why on standard error, where
    /// mounting is not permitted.
    pub fn small_disk(&mut self, at: usize, mebibytes: u32) -> bool {
        match Mount::tmpfs(&self.data_dir(at), mebibytes) {
            Ok(mount) => self.mounts.push(mount),
            Err(why) => {
                crate::skip::unsupported(format!("mounting a small disk: {why}"));
                return false;
            }
        }
        true
    }

    /// Starts all nodes and waits until all are ready.
    pub async fn start(shape: Shape) -> ProcessCluster {
        let mut cluster = Self::prepare(shape);
        let started = now();
        (0..shape.nodes).for_each(|at| cluster.launch(at));
        cluster.all_ready().await;
        println!("{} nodes, {}: ready after {:?}", shape.nodes, shape.durability, now() - started);
        cluster
    }

    /// Like [`ProcessCluster::start`], with a Sentinel port on each node.
    pub async fn with_sentinels(shape: Shape) -> ProcessCluster {
        let mut cluster = Self::prepare(shape);
        for (at, ports) in free_ports(2 * shape.nodes, 1).chunks(2).enumerate() {
            cluster.members[at].sentinel = Some(addr(ports[0]));
            cluster.members[at].resp_sentinel = Some(addr(ports[1]));
            cluster.launch(at);
        }
        cluster.all_ready().await;
        cluster
    }

    /// Starts a node, for the first time or again.
    pub fn launch(&mut self, at: usize) {
        self.launch_with(at, &[]);
    }

    /// As `launch`, with more flags for this life.
    #[allow(dead_code, reason = "not every test binary needs it")]
    pub fn launch_with(&mut self, at: usize, flags: &[&str]) {
        assert!(self.running[at].is_none(), "node {} runs", at + 1);
        let member = &self.members[at];
        let config = member.config.to_str().unwrap();
        let mut args = [&["serve", "--config", config], self.shape.flags, flags].concat();
        if self.shape.cluster_ports {
            args.extend(["--resp-cluster", member.resp_cluster.as_str()]);
        }
        if let Some(sentinel) = &member.sentinel {
            args.extend(["--sentinel", sentinel.as_str()]);
        }
        if let Some(data) = &member.resp_sentinel {
            args.extend(["--resp-sentinel", data.as_str()]);
        }
        // Or the size would depend on this machine's memory.
        let sizes = ["maxmemory", "shard-size-max", "shard_size_max"];
        let name = |arg: &str| arg.split('=').next().unwrap_or_default().to_owned();
        if !args.iter().any(|arg| sizes.iter().any(|size| name(arg).ends_with(size))) {
            // A size for each shard keeps the slots spread.
            args.extend(match self.shape.shards {
                0 => ["--maxmemory", "960MiB"],
                _ => ["--shard-size-max", "160MiB"],
            });
        }
        self.running[at] =
            Some(Process::start(&format!("node{}", member.id), self.dir.path(), &args));
    }

    /// The configuration of a node.
    #[allow(dead_code, reason = "not every test binary needs it")]
    pub fn config(&self, at: usize) -> &std::path::Path {
        &self.members[at].config
    }

    /// Where a node keeps its logs.
    pub fn data_dir(&self, at: usize) -> std::path::PathBuf {
        self.dir.path().join(format!("data{}", at + 1))
    }

    /// The process of a node that runs.
    pub fn process(&mut self, at: usize) -> &mut Process {
        self.running[at].as_mut().expect("the node runs")
    }

    /// SIGKILL.
    pub fn kill(&mut self, at: usize) {
        self.running[at].take().expect("the node runs").kill();
    }

    /// SIGTERM, and waits for the end, which must be in order. How long it took.
    pub async fn stop(&mut self, at: usize) -> Duration {
        let mut process = self.running[at].take().expect("the node runs");
        let started = now();
        process.signal("TERM");
        let status = process.exit(Duration::from_secs(30)).await;
        assert_eq!(status.code(), Some(0), "graceful stop of node {}", at + 1);
        now() - started
    }

    /// Waits until every node that runs is ready.
    pub async fn all_ready(&mut self) {
        for at in 0..self.members.len() {
            if self.running[at].is_some() {
                self.ready(at).await;
            }
        }
    }

    /// Waits until this node is ready.
    pub async fn ready(&mut self, at: usize) {
        let started = now();
        loop {
            if let Some(status) = self.process(at).ended() {
                panic!("node {} ended: {status}", at + 1);
            }
            let (code, body) = self.page(at, "/ready").await;
            if code == 200 {
                return;
            }
            assert!(now() - started < FORMS, "node {} is not ready: {body}", at + 1);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// `GET path` of a node; code 0 if it does not answer.
    pub async fn page(&self, at: usize, path: &str) -> (u16, String) {
        match http_get(&self.members[at].http, path, PAGE).await {
            Ok((code, body)) => (code, String::from_utf8(body.to_vec()).unwrap()),
            Err(error) => (0, error.to_string()),
        }
    }

    /// What a node that runs says of itself.
    pub async fn status(&self, at: usize) -> StatusPage {
        let (code, page) = self.page(at, "/status").await;
        assert_eq!(code, 200, "{page}");
        serde_json::from_str(&page).unwrap()
    }

    /// Positions of nodes that run.
    pub fn up(&self) -> Vec<usize> {
        (0..self.members.len()).filter(|at| self.running[*at].is_some()).collect()
    }

    /// Waits until all replicas of every group have applied the same and hold the same (INV-3).
    pub async fn converged(&self) {
        until("equal replicas on all nodes", Duration::from_secs(30), async || {
            let mut groups = std::collections::BTreeMap::<_, Vec<_>>::new();
            for at in self.up() {
                for replica in self.status(at).await.status.replicas {
                    let shown = (replica.applied_index, replica.digest);
                    groups.entry(replica.group).or_default().push(shown);
                }
            }
            let equal = |shown: &Vec<_>| shown.iter().all(|one| *one == shown[0]);
            let complete = |shown: &Vec<_>| shown.len() == self.up().len();
            groups.values().all(|shown| equal(shown) && complete(shown)).then_some(())
        })
        .await;
    }
}
