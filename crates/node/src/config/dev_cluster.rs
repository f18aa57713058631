//! The nodes of `raftcache dev`: a whole cluster on this machine, in one process.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use raftcache_base::diagnostics::DebugOptions;
use raftcache_controller::{Cluster, shard_count};
use raftcache_core::types::{EvictionPolicy, limits};
use raftcache_storage::tier::TierSettings;

use super::sections::Memory;
use super::{Config, Durability, Listen, Node, Problem, Wal};

/// How far a node's default cluster port is above its Redis port. More than the 64 nodes that there can be.
const RESP_CLUSTER_OFFSET: u16 = 100;
/// The same for the Sentinel port. Redis has this distance too, and its own 26379 stays free.
const SENTINEL_OFFSET: u16 = 20_000;
/// The same for the data port of Sentinel clients. A port near 7001 might be that of a second cluster.
const RESP_SENTINEL_OFFSET: u16 = SENTINEL_OFFSET + 100;
/// From here on, Linux gives ports to outgoing connections, also to those of the nodes that start first.
const EPHEMERAL_PORT_MIN: u16 = 32_768;

/// The options of `raftcache dev`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DevOptions {
    /// Nodes, 1..=64.
    pub nodes: u16,
    /// Shards, 1..=1024, or `shard_count::AUTO`. With `None`, the slots of the default shards may gather.
    pub shards: Option<u16>,
    pub durability: Durability,
    /// Parent of the nodes' directories `node1`, `node2`, ...
    pub data_dir: PathBuf,
    /// gRPC port of the first node; each next one has 2 more.
    pub grpc_port: u16,
    /// HTTP port of the first node; each next one has 2 more.
    pub http_port: u16,
    /// Port for Redis clients of the first node; each next one has 1 more.
    pub resp_port: u16,
    /// Port for Redis Cluster clients of the first node; each next one has 1 more. `None` follows `resp_port`, so that
    /// a second cluster with other Redis ports needs no further flag.
    pub resp_cluster_port: Option<u16>,
    /// Port for Sentinel clients of the first node; each next one has 1 more. `None` follows `resp_port`.
    pub sentinel_port: Option<u16>,
    /// Data port for Sentinel clients of the first node; each next one has 1 more. `None` follows `resp_port`.
    pub resp_sentinel_port: Option<u16>,
    /// Peer port of the first node; each next one has 1 more.
    pub peer_port: u16,
    /// Logical bytes of each node; 0 divides the machine among them.
    pub maxmemory: u64,
    pub eviction: Option<EvictionPolicy>,
    /// Logical bytes a shard may hold; 0 follows `maxmemory`.
    pub shard_size_max: u64,
    /// Whether logs that `durability` would not use are moved aside.
    pub discard_logs: bool,
    /// `tier.memory_max` of a tier in each node's directory; `None` for no tier.
    pub tier_memory: Option<u64>,
}

/// Selects a port that a node can do without.
pub type OptionalPort = fn(&mut Listen) -> &mut Option<SocketAddr>;

fn problem(flag: &str, problem: String) -> super::Error {
    super::Error(vec![Problem { key: flag.to_owned(), problem, from: String::new() }])
}

impl DevOptions {
    /// Three nodes in memory on the usual ports, data below `data_dir`.
    pub fn new(data_dir: PathBuf) -> Self {
        DevOptions {
            nodes: 3,
            shards: None,
            durability: Durability::Memory,
            data_dir,
            grpc_port: 8080,
            http_port: 8081,
            resp_port: 7001,
            resp_cluster_port: None,
            resp_sentinel_port: None,
            sentinel_port: None,
            peer_port: 9001,
            maxmemory: 0,
            eviction: None,
            shard_size_max: 0,
            discard_logs: false,
            tier_memory: None,
        }
    }

    /// One configuration for each node, validated together.
    pub fn configs(&self) -> Result<Vec<Config>, super::Error> {
        if !(1..=64).contains(&self.nodes) {
            return Err(problem("--nodes", format!("is {}, but 1 to 64 are allowed", self.nodes)));
        }
        if self.shards == Some(shard_count::AUTO)
            && (self.shard_size_max > 0 || self.tier_memory.is_some())
        {
            return Err(problem(
                "--shards",
                "is auto, but a tier or a shard size needs a number".to_owned(),
            ));
        }
        let listens = self.listens()?;
        let seeds: Vec<String> = listens.iter().map(|listen| listen.peer.to_string()).collect();
        let mut configs: Vec<Config> =
            (1..).zip(listens).map(|(id, listen)| self.config(id, listen, &seeds)).collect();
        for config in &mut configs {
            // The combination of which it warns was refused above.
            config.normalize_shards(self.shards.is_some());
            config.validate()?;
        }
        Ok(configs)
    }

    /// The address of the node at position `i`.
    fn address(
        &self,
        flag: &str,
        first: u16,
        step: u16,
        i: u16,
    ) -> Result<SocketAddr, super::Error> {
        let port = first.checked_add(step * i).ok_or_else(|| {
            problem(flag, format!("is {first}, which leaves no room for {} ports", self.nodes))
        })?;
        Ok(SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port))
    }

    fn listens(&self) -> Result<Vec<Listen>, super::Error> {
        let mut listens = Vec::new();
        for i in 0..self.nodes {
            listens.push(Listen {
                grpc: self.address("--grpc-port", self.grpc_port, 2, i)?,
                http: self.address("--http-port", self.http_port, 2, i)?,
                resp: self.address("--resp-port", self.resp_port, 1, i)?,
                peer: self.address("--peer-port", self.peer_port, 1, i)?,
                ..Listen::default()
            });
        }
        let twice = |flag: &str, address: SocketAddr| {
            problem(flag, format!("and others want {address} twice"))
        };
        let mut taken = BTreeSet::new();
        for address in listens.iter().flat_map(|l| [l.grpc, l.http, l.resp, l.peer]) {
            if !taken.insert(address) {
                return Err(twice("--grpc-port", address));
            }
        }
        let mut optional: [(_, _, _, OptionalPort); 3] = [
            ("--resp-cluster-port", self.resp_cluster_port, RESP_CLUSTER_OFFSET, |it| {
                &mut it.resp_cluster
            }),
            ("--sentinel-port", self.sentinel_port, SENTINEL_OFFSET, |it| &mut it.sentinel),
            ("--resp-sentinel-port", self.resp_sentinel_port, RESP_SENTINEL_OFFSET, |it| {
                &mut it.resp_sentinel
            }),
        ];
        // A default gives way to every flag, so that it refuses none that was valid before it existed.
        optional.sort_by_key(|(_, given, ..)| given.is_none());
        for (flag, given, offset, port) in optional {
            let Some(first) = given.or(self.resp_port.checked_add(offset)) else { continue };
            let is_ephemeral = first > EPHEMERAL_PORT_MIN - self.nodes;
            if given.is_none() && offset >= SENTINEL_OFFSET && is_ephemeral {
                continue;
            }
            let free = |i| {
                let address = self.address(flag, first, 1, i)?;
                if taken.contains(&address) { Err(twice(flag, address)) } else { Ok(address) }
            };
            let addresses = match (0..self.nodes).map(free).collect::<Result<Vec<_>, _>>() {
                Err(_) if given.is_none() => continue,
                addresses => addresses?,
            };
            for (listen, address) in listens.iter_mut().zip(addresses) {
                taken.insert(address);
                *port(listen) = Some(address);
            }
        }
        Ok(listens)
    }

    fn config(&self, id: u64, listen: Listen, seeds: &[String]) -> Config {
        Config {
            node: Node {
                id,
                zone: format!("dev{id}"),
                data_dir: self.data_dir.join(format!("node{id}")),
            },
            listen,
            cluster: Cluster {
                seeds: seeds.to_vec(),
                expected_nodes: self.nodes,
                shards: self.shards.unwrap_or(limits::SHARDS_DEFAULT),
                // With fewer than three nodes use one replica: two are no safer.
                replicas: if self.nodes < 3 { 1 } else { 3 },
                maxmemory: self.maxmemory,
                eviction: self.eviction,
                shard_size_max: self.shard_size_max,
                ..Cluster::default()
            },
            memory: Memory { nodes: self.nodes, ..Memory::default() },
            durability: self.durability,
            wal: Wal { discard_logs: self.discard_logs, ..Wal::default() },
            tier: self.tier_memory.map_or_else(TierSettings::default, |memory_max| TierSettings {
                dir: self.data_dir.join(format!("node{id}/tier")),
                memory_max,
                ..TierSettings::default()
            }),
            debug: DebugOptions { profiling: true },
            ..Config::default()
        }
    }
}
