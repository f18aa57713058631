//! Nodes in this process.

use std::sync::Arc;
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_controller::Cluster;
use raftcache_core::types::limits::SHARDS_DEFAULT;
use raftcache_core::types::{NodeId, SLOTS, ShardId, Slot};
use raftcache_node::config::{Config, Listen, Node};
use raftcache_node::serve::{self, RunningNode};
use raftcache_test_support::ports::free_ports;

use crate::resp::client::Client;

/// How long a cluster may take to form, on a busy machine.
pub const FORMS: Duration = Duration::from_secs(180);
/// The value of `cluster.shards` until a test sets it. No valid configuration has it.
const SHARDS_UNSET: u16 = u16::MAX;

/// Lets the slots gather unless the test has set the shards or their size. No size depends on the machine's memory.
fn complete_shards(cluster: &mut Cluster) {
    let has_size = cluster.shard_size_max > 0 || cluster.maxmemory > 0;
    if cluster.shards == SHARDS_UNSET {
        cluster.shards = SHARDS_DEFAULT;
        cluster.allows_gathering = Some(cluster.shard_size_max == 0);
        if !has_size {
            cluster.maxmemory = 24 << 20;
        }
    } else if !has_size {
        cluster.shard_size_max = 4 << 20;
    }
}

pub struct Nodes {
    pub served: Vec<RunningNode>,
    /// Where Redis clients reach them.
    pub resp: Vec<String>,
    pub listen: Vec<Listen>,
    _dir: tempfile::TempDir,
}

impl Nodes {
    /// So many nodes, with what `change` makes of their configurations.
    pub async fn start(nodes: u16, change: impl Fn(&mut Config)) -> Nodes {
        let dir = tempfile::tempdir().unwrap();
        let ports = free_ports(4 * usize::from(nodes), 1);
        let address = |port: u16| format!("127.0.0.1:{port}").parse().unwrap();
        let seeds: Vec<String> = ports.chunks(4).map(|p| format!("127.0.0.1:{}", p[2])).collect();
        let (mut served, mut resp, mut listen) = (Vec::new(), Vec::new(), Vec::new());
        for (id, p) in (1..).zip(ports.chunks(4)) {
            let mut config = Config::for_tests();
            config.node =
                Node { id, zone: format!("z{id}"), data_dir: dir.path().join(id.to_string()) };
            config.listen = Listen {
                grpc: address(p[0]),
                http: address(p[1]),
                peer: address(p[2]),
                resp: address(p[3]),
                ..Listen::default()
            };
            config.cluster = Cluster {
                seeds: if nodes == 1 { Vec::new() } else { seeds.clone() },
                expected_nodes: nodes,
                replicas: if nodes < 3 { 1 } else { 3 },
                shards: SHARDS_UNSET,
                shard_size_max: 0,
                ..config.cluster
            };
            config.shutdown.hand_over = Duration::ZERO;
            if nodes > 1 {
                // No test here is about elections: a stall of the machine must not cause one.
                config.raft.election_min = Duration::from_secs(2);
                config.raft.election_max = Duration::from_secs(3);
            }
            change(&mut config);
            complete_shards(&mut config.cluster);
            config.validate().unwrap();
            resp.push(config.listen.resp.to_string());
            served.push(serve::start(&config).await.unwrap());
            listen.push(config.listen);
        }
        let nodes = Nodes { served, resp, listen, _dir: dir };
        nodes.until("all nodes are ready", || nodes.served.iter().all(|n| n.readiness().0)).await;
        nodes
    }

    /// Like [`Nodes::start`], with `listen.sentinel`.
    pub async fn with_sentinels(nodes: u16, change: impl Fn(&mut Config)) -> Nodes {
        Nodes::start(nodes, |config| {
            config.listen.resp_sentinel = Some(([127, 0, 0, 1], free_ports(1, 1)[0]).into());
            config.listen.sentinel = Some(([127, 0, 0, 1], free_ports(1, 1)[0]).into());
            change(config);
        })
        .await
    }

    /// Like [`Nodes::start`], with `listen.resp_cluster`.
    pub async fn with_cluster_ports(nodes: u16, change: impl Fn(&mut Config)) -> Nodes {
        Nodes::start(nodes, |config| {
            config.listen.resp_cluster = Some(([127, 0, 0, 1], free_ports(1, 1)[0]).into());
            change(config);
        })
        .await
    }

    /// A client of a node's Sentinel port.
    pub async fn sentinel(&self, at: usize) -> Client {
        Client::connect(&self.listen[at].sentinel.unwrap().to_string()).await
    }

    /// One node with the defaults of tests.
    pub async fn one() -> Nodes {
        Nodes::start(1, |_| {}).await
    }

    /// Nodes with six shards whose slots stay spread, and the position of one that is not their coordinator.
    pub async fn six_shards(count: u16) -> (Nodes, usize) {
        let nodes = Nodes::start(count, |config| {
            (config.cluster.shards, config.cluster.shard_size_max) = (6, 64 << 20);
        })
        .await;
        let mut coordinator = None;
        let is_led = || {
            coordinator = nodes.served.iter().position(|served| {
                let service = served.node().service();
                service.leader(ShardId(0)) == Some(service.status().node)
            });
            coordinator.is_some()
        };
        nodes.until("the lowest shard has a leader", is_led).await;
        let at = (coordinator.unwrap() + 1) % nodes.served.len();
        (nodes, at)
    }

    pub async fn until(&self, what: &str, mut holds: impl FnMut() -> bool) {
        let deadline = now() + FORMS;
        while !holds() {
            assert!(now() < deadline, "{what}: not within {FORMS:?}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// The port of a node's Redis listener.
    pub fn resp_port(&self, at: usize) -> u16 {
        self.listen[at].resp.port()
    }

    pub async fn client(&self, at: usize) -> Client {
        Client::connect(&self.resp[at]).await
    }

    /// Position of the node that leads the shard of `slot`, once all nodes agree.
    pub async fn leader_at(&self, slot: Slot) -> usize {
        let mut found = None;
        self.until("a leader is agreed on", || {
            let leaders: Vec<_> = self
                .served
                .iter()
                .map(|served| {
                    let service = Arc::new(served.node().service().clone());
                    let shard: Option<ShardId> = service.table().owner(slot);
                    shard.and_then(|shard| service.leader(shard))
                })
                .collect();
            found = leaders[0].filter(|_| leaders.iter().all(|leader| *leader == leaders[0]));
            found.is_some()
        })
        .await;
        let NodeId(id) = found.unwrap();
        usize::try_from(id).unwrap() - 1
    }

    /// Waits until every shard has a leader that all nodes know.
    pub async fn leader_of_each_shard(&self) {
        let table = self.served[0].node().service().table();
        for shard in table.shards.keys() {
            let of_shard = |slot: &u16| table.owner(Slot(*slot)) == Some(*shard);
            let slot = (0..SLOTS).find(of_shard).expect("a shard has slots");
            self.leader_at(Slot(slot)).await;
        }
    }

    pub async fn stop(self) {
        futures_util::future::join_all(self.served.into_iter().map(RunningNode::stop_with_all))
            .await;
    }
}
