//! The configuration as a whole, and the sections that only the process itself reads. The others are
//! where they are worked with.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use raftcache_core::section;
use raftcache_core::types::commands::fields::{CacheSettings, Limits};
use raftcache_core::types::units::{size, time};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use crate::controller::Cluster;
use crate::front::front_limits::ClientLimits;
use crate::front::http::http_options::HttpOptions;
use crate::front::resp::resp_options::RespOptions;
use crate::front::task::Shutdown;
use crate::raft::settings::RaftSettings;
use crate::runtime::watchdog;
use crate::service::{AdmissionLimits, ForwardLimits};
use crate::transport::transport_options::PeerOptions;

/// The whole configuration of one node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// What an acknowledged write has survived.
    pub durability: Durability,
    /// Who this node is.
    pub node: Node,
    /// Where it listens.
    pub listen: Listen,
    /// Under which addresses others reach it.
    pub advertise: Addresses,
    /// The cluster it belongs to. Must be the same on every node when the cluster forms.
    pub cluster: Cluster,
    /// The write-ahead log, where there is one.
    pub wal: Wal,
    /// Timers, queues and choices of the Raft layer. Should be the same on every node.
    pub raft: RaftSettings,
    /// Its connections to other nodes.
    pub peer: PeerOptions,
    /// What may be on its way to them.
    pub forward: ForwardLimits,
    /// What it takes on at once.
    pub admission: AdmissionLimits,
    /// What a write gets that does not ask for it. Should be the same on every node.
    pub cache: CacheSettings,
    /// What a client may ask for.
    pub limits: Limits,
    /// Connections and requests of clients.
    pub clients: ClientLimits,
    /// The HTTP port.
    pub http: HttpOptions,
    /// The port for Redis clients.
    pub resp: RespOptions,
    /// What memory the process takes.
    pub memory: Memory,
    /// The threads it works with.
    pub runtime: Runtime,
    /// How it stops.
    pub shutdown: Shutdown,
    /// What it says.
    pub log: Log,
}

/// What an acknowledged write has survived, and what a node that restarts still has.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Durability {
    /// In the memory of a majority. A node that restarts does not take its replicas back yet; a
    /// shard whose majority restarted starts again empty, in a new generation.
    Memory,
    /// Flushed to the disks of a majority before it is acknowledged.
    #[default]
    Wal,
    /// Written by a majority, flushed every `wal.flush_interval`: survives a crash of the process, not
    /// of the operating system.
    WalAsync,
}

section! {
    /// Who a node is.
    pub struct Node {
        /// Its number: at least 1, unique in the cluster, never given to another machine. 0 means "not
        /// set" and is refused. `from-hostname` takes the number at the end of the host's name and adds 1, as
        /// stateful sets of Kubernetes count: `raftcache-0` is node 1.
        #[serde(deserialize_with = "node_id")]
        id: u64 = 0;
        /// Its failure domain, 1 to 64 bytes. Three replicas go to three zones where there are three.
        zone: String = "default".to_owned();
        /// Directory for the logs and snapshots of this node alone.
        data_dir: PathBuf = PathBuf::from("data");
    }
}

/// A number, or where it comes from.
fn node_id<'de, D: Deserializer<'de>>(input: D) -> Result<u64, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a whole number or from-hostname")]
    enum Given {
        Number(u64),
        Text(String),
    }
    match Given::deserialize(input)? {
        Given::Number(id) => Ok(id),
        Given::Text(text) if text == "from-hostname" => {
            let host = sysinfo::System::host_name().unwrap_or_default();
            id_of_host(&host).ok_or_else(|| {
                D::Error::custom(format!(
                    "needs a host name that ends in a number, and this is {host:?}"
                ))
            })
        }
        Given::Text(_) => Err(D::Error::custom("expected a whole number or from-hostname")),
    }
}

pub(super) fn id_of_host(host: &str) -> Option<u64> {
    let first = host.split('.').next()?;
    let number = first.rsplit(|c: char| !c.is_ascii_digit()).next()?;
    number.parse::<u64>().ok()?.checked_add(1)
}

const fn local(port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port)
}

section! {
    /// Where a node listens. Port 0 lets the operating system choose, which is for tests.
    pub struct Listen {
        /// gRPC for clients.
        grpc: SocketAddr = local(8080);
        /// HTTP for clients, and for operators: readiness, metrics, status.
        http: SocketAddr = local(8081);
        /// Clients of Redis.
        resp: SocketAddr = local(7001);
        /// Other nodes. Not authenticated: keep it on a private network.
        peer: SocketAddr = local(9001);
    }
}

/// Addresses as others reach them, `host:port`. Empty, the default, means "as in `listen`", which
/// needs an address there that others can reach (not `0.0.0.0`).
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Addresses {
    /// gRPC, for clients that are sent to another node.
    pub grpc: String,
    /// HTTP, for operators.
    pub http: String,
    /// Port for Redis clients, which `CLUSTER SLOTS` and `MOVED` name.
    pub resp: String,
    /// Peer port, for other nodes.
    pub peer: String,
}

section! {
    /// The write-ahead log.
    pub struct Wal {
        /// Which engine, for the shards' log and the controller's. A data directory stays with the
        /// engine that made it.
        engine: WalEngine = WalEngine::RaftEngine;
        /// Between flushes in `wal-async`.
        #[serde(with = "time")]
        flush_interval: Duration = time::ms(50), time::ms(1)..=time::secs(10);
        /// Room that stays free on the disk of `node.data_dir`. With less, the node hands its leaderships
        /// over, and refuses writes where it could not. 0 looks at nothing.
        #[serde(with = "size")]
        reserve: u64 = 64 << 20, 0..=1 << 40;
        /// Start in durability `memory` on a data directory that holds logs, which are then moved to its
        /// subdirectory `set-aside` and served no more. Without it the node refuses to start.
        discard_logs: bool = false;
        /// Replicas that the cluster has taken off this node and whose logs and snapshots it keeps. Past
        /// it the oldest are deleted.
        set_aside_replicas_max: usize = 64, 1..=4_096;
        /// Whole stores in the subdirectory `set-aside`, damaged ones and those of `wal.discard_logs`.
        /// Past it the oldest are deleted.
        set_aside_stores_max: usize = 4, 1..=64;
    }
}

section! {
    /// What memory the process takes.
    pub struct Memory {
        /// Above it writes are refused that would take more. 0: 85 % of what its container has, or else 80 % of
        /// what the machine has.
        #[serde(with = "size")]
        process_max: u64 = 0, 0..=1 << 50;
        /// In this time a node reads all that it holds, little by little, and replaces replicas whose memory does not
        /// hold what was written. 0 reads nothing.
        #[serde(with = "time")]
        verify_every: Duration = time::secs(3600), time::secs(0)..=time::secs(30 * 24 * 3600);
    }
}

/// Engine of the write-ahead log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WalEngine {
    /// sled 0.34.7.
    Sled,
    /// raft-engine 0.4.2.
    RaftEngine,
}

section! {
    /// The threads of a node.
    pub struct Runtime {
        /// Threads that do the work; 0 stands for one a core. Nodes that share a machine should share its
        /// cores.
        worker_threads: usize = 0, 0..=1_024;
        /// Without a task that runs for so long the process counts as not alive.
        #[serde(with = "time")]
        watchdog_stall: Duration = time::secs(5), time::secs(1)..=time::secs(600);
        /// And after so long it ends itself; 0: never.
        #[serde(with = "time")]
        watchdog_abort: Duration = time::secs(30), time::ms(0)..=time::secs(3_600);
    }
}

impl Runtime {
    /// How the threads are watched.
    pub fn watchdog(&self) -> watchdog::Options {
        let abort = self.watchdog_abort;
        watchdog::Options { stall: self.watchdog_stall, abort: (!abort.is_zero()).then_some(abort) }
    }
}

section! {
    /// What a node says on standard error.
    pub struct Log {
        /// How lines look.
        format: LogFormat = LogFormat::Auto;
        /// Which lines, as directives of `tracing-subscriber`'s `EnvFilter`, for example
        /// `info,crate::raft=debug`.
        filter: String = "info,openraft=error".to_owned();
    }
}

/// How log lines look.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// `human` on a terminal, else `json`.
    Auto,
    /// For people.
    Human,
    /// One JSON object a line.
    Json,
}

impl Config {
    /// A valid configuration of a cluster of one node in memory: free ports, four small shards,
    /// short timers. Set `node.data_dir` to a directory of the test.
    pub fn for_tests() -> Config {
        Config {
            node: Node { id: 1, ..Node::default() },
            listen: Listen { grpc: local(0), http: local(0), resp: local(0), peer: local(0) },
            cluster: Cluster {
                expected_nodes: 1,
                shards: 4,
                replicas: 1,
                shard_size_max: 4 << 20,
                ..Cluster::default()
            },
            durability: Durability::Memory,
            raft: RaftSettings {
                heartbeat: time::ms(50),
                election_min: time::ms(250),
                election_max: time::ms(500),
                ..RaftSettings::default()
            },
            ..Config::default()
        }
    }

    /// Addresses under which others reach this node: `advertise` where set, else `listen`.
    pub fn advertised(&self) -> Addresses {
        let or_listen = |advertised: &str, listen: SocketAddr| {
            if advertised.is_empty() { listen.to_string() } else { advertised.to_owned() }
        };
        Addresses {
            grpc: or_listen(&self.advertise.grpc, self.listen.grpc),
            http: or_listen(&self.advertise.http, self.listen.http),
            resp: or_listen(&self.advertise.resp, self.listen.resp),
            peer: or_listen(&self.advertise.peer, self.listen.peer),
        }
    }
}
