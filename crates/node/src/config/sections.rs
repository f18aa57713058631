//! The whole configuration, and the sections that only the process itself reads. Every other section is defined in the
//! layer that uses it.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use raftcache_base::auth::AuthSettings;
use raftcache_base::diagnostics::DebugOptions;
use raftcache_base::metrics::legacy::MetricsOptions;
use raftcache_base::runtime::watchdog;
use raftcache_base::tls::TlsSettings;
use raftcache_base::trace::{SlowLogSettings, TraceSettings};
use raftcache_base::transport::transport_options::PeerOptions;
use raftcache_controller::Cluster;
use raftcache_core::section;
use raftcache_core::text::units::{size, time};
use raftcache_core::types::commands::fields::{CacheSettings, Limits};
use raftcache_front::front_handle::Shutdown;
use raftcache_front::front_limits::ClientLimits;
use raftcache_front::http::http_options::HttpOptions;
use raftcache_front::resp::resp_options::RespOptions;
use raftcache_raft::settings::RaftSettings;
use raftcache_service::feed::FeedLimits;
use raftcache_service::{AdmissionLimits, ForwardLimits};
use raftcache_storage::tier::TierSettings;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The whole configuration of one node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    pub durability: Durability,
    pub node: Node,
    pub listen: Listen,
    /// The addresses under which others reach the node.
    pub advertise: Addresses,
    /// Must be the same on every node when the cluster forms.
    pub cluster: Cluster,
    pub auth: AuthSettings,
    pub tls: TlsSettings,
    /// Unused in durability `memory`.
    pub wal: Wal,
    /// Should be the same on every node.
    pub raft: RaftSettings,
    /// Connections to other nodes.
    pub peer: PeerOptions,
    /// Limits of requests forwarded to other nodes.
    pub forward: ForwardLimits,
    /// Limits of watches.
    pub feed: FeedLimits,
    /// Limits of concurrent requests.
    pub admission: AdmissionLimits,
    /// Defaults for writes. Should be the same on every node.
    pub cache: CacheSettings,
    /// Limits of keys, values and requests.
    pub limits: Limits,
    /// Connections and requests of clients.
    pub clients: ClientLimits,
    pub http: HttpOptions,
    pub resp: RespOptions,
    /// Memory limit and memory verification.
    pub memory: Memory,
    /// Cold values on disk.
    pub tier: TierSettings,
    pub metrics: MetricsOptions,
    pub tracing: TraceSettings,
    pub slowlog: SlowLogSettings,
    pub runtime: Runtime,
    pub shutdown: Shutdown,
    pub log: Log,
    pub debug: DebugOptions,
}

/// Which failures an acknowledged write survives, and what a node keeps across a restart.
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
    /// A node's identity and data directory.
    pub struct Node {
        /// At least 1, unique in the cluster, never given to another machine. 0 means "not set" and is refused.
        /// `from-hostname` takes the number at the end of the host name and adds 1, for Kubernetes StatefulSets:
        /// `raftcache-0` is node 1.
        #[serde(deserialize_with = "node_id")]
        id: u64 = 0;
        /// The node's failure domain, 1 to 64 bytes. Three replicas go to three zones where there are three.
        zone: String = "default".to_owned();
        /// Directory for the logs and snapshots of this node alone.
        data_dir: PathBuf = PathBuf::from("data");
    }
}

/// A number, or `from-hostname`.
fn node_id<'de, D: Deserializer<'de>>(input: D) -> Result<u64, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a whole number or from-hostname")]
    enum NodeIdSetting {
        Number(u64),
        Text(String),
    }
    match NodeIdSetting::deserialize(input)? {
        NodeIdSetting::Number(id) => Ok(id),
        NodeIdSetting::Text(text) if text == "from-hostname" => {
            let host = sysinfo::System::host_name().unwrap_or_default();
            id_of_host(&host).ok_or_else(|| {
                D::Error::custom(format!(
                    "needs a host name that ends in a number, and this is {host:?}"
                ))
            })
        }
        NodeIdSetting::Text(_) => Err(D::Error::custom("expected a whole number or from-hostname")),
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
        /// Redis clients.
        resp: SocketAddr = local(7001);
        /// Redis Cluster clients: the node serves only the slots that it leads. An empty value means no such port.
        #[serde(serialize_with = "write_optional", deserialize_with = "read_optional")]
        resp_cluster: Option<SocketAddr> = None;
        /// Other nodes. Not authenticated: keep it on a private network.
        peer: SocketAddr = local(9001);
    }
}

/// Writes `None` as an empty string: TOML has no null, and every key needs a value.
fn write_optional<S: Serializer>(address: &Option<SocketAddr>, out: S) -> Result<S::Ok, S::Error> {
    out.serialize_str(&address.map_or_else(String::new, |address| address.to_string()))
}

fn read_optional<'de, D: Deserializer<'de>>(input: D) -> Result<Option<SocketAddr>, D::Error> {
    let text = String::deserialize(input)?;
    if text.is_empty() { Ok(None) } else { text.parse().map(Some).map_err(D::Error::custom) }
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
    /// Port for Redis clients, which `CLUSTER SLOTS` and `MOVED` name unless there is a cluster port.
    pub resp: String,
    /// Port for Redis Cluster clients, which `CLUSTER SLOTS` and `MOVED` name.
    pub resp_cluster: String,
    /// Peer port, for other nodes.
    pub peer: String,
}

section! {
    /// The write-ahead log.
    pub struct Wal {
        /// The engine of the shards' log and the controller's. A data directory keeps the engine that created it.
        engine: WalEngine = WalEngine::RaftEngine;
        /// Time between flushes in `wal-async`.
        #[serde(with = "time")]
        flush_interval: Duration = time::ms(50), time::ms(1)..=time::secs(10);
        /// Free space to keep on the disk of `node.data_dir`. With less, the node transfers its leaderships, and
        /// refuses writes in the groups where that failed. 0 disables the check.
        #[serde(with = "size")]
        reserve: u64 = 64 << 20, 0..=1 << 40;
        /// Allows a start in durability `memory` on a data directory that holds logs. The logs are moved to its
        /// subdirectory `set-aside` and no longer served. Without this key the node refuses to start.
        discard_logs: bool = false;
        /// How many removed replicas keep their logs and snapshots on this node. Beyond that the oldest are deleted.
        set_aside_replicas_max: usize = 64, 1..=4_096;
        /// How many whole stores the subdirectory `set-aside` keeps: damaged ones and those of `wal.discard_logs`.
        /// Beyond that the oldest are deleted.
        set_aside_stores_max: usize = 4, 1..=64;
    }
}

section! {
    /// Memory limit and memory verification.
    pub struct Memory {
        /// Above this size the node refuses writes that need more memory. 0 means 85 % of the container's limit, or
        /// else 80 % of the machine's memory.
        #[serde(with = "size")]
        process_max: u64 = 0, 0..=1 << 50;
        /// Period in which a node gradually verifies all its data, and replaces replicas whose memory is corrupt. 0
        /// disables the check.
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
        /// Worker threads; 0 means one for each core. Nodes that share a machine should share its cores.
        worker_threads: usize = 0, 0..=1_024;
        /// If no task runs for this long, the process counts as not alive.
        #[serde(with = "time")]
        watchdog_stall: Duration = time::secs(5), time::secs(1)..=time::secs(600);
        /// If no task runs for this long, the process aborts. 0 means never.
        #[serde(with = "time")]
        watchdog_abort: Duration = time::secs(30), time::ms(0)..=time::secs(3_600);
    }
}

impl Runtime {
    pub fn watchdog(&self) -> watchdog::Options {
        let abort = self.watchdog_abort;
        watchdog::Options { stall: self.watchdog_stall, abort: (!abort.is_zero()).then_some(abort) }
    }
}

section! {
    /// Logging to standard error.
    pub struct Log {
        format: LogFormat = LogFormat::Auto;
        /// Directives of `tracing-subscriber`'s `EnvFilter`, for example `info,raftcache::raft=debug`.
        filter: String = "info,openraft=error".to_owned();
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// `human` on a terminal, else `json`.
    Auto,
    /// Plain text.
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
            listen: Listen {
                grpc: local(0),
                http: local(0),
                resp: local(0),
                resp_cluster: None,
                peer: local(0),
            },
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
            resp_cluster: self
                .listen
                .resp_cluster
                .map_or_else(String::new, |listen| or_listen(&self.advertise.resp_cluster, listen)),
            peer: or_listen(&self.advertise.peer, self.listen.peer),
        }
    }
}
