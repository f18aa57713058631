//! The whole configuration, and the sections that only the process itself reads. Every other section is defined in the
//! layer that uses it.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use raftcache_base::auth::AuthSettings;
use raftcache_base::diagnostics::DebugOptions;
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
use raftcache_front::resp::sentinel::SentinelOptions;
use raftcache_raft::settings::RaftSettings;
use raftcache_service::feed::FeedLimits;
use raftcache_service::{AdmissionLimits, ForwardLimits};
use raftcache_storage::tier::TierSettings;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::socket_mode::SocketMode;

/// The whole configuration of one node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Where a write is [stored](docs/guide/concepts.md#writes) before it is acknowledged. `raftcache dev` without
    /// `--data-dir` uses `memory`. Allowed: `memory`, `wal`, `wal-async`.
    pub durability: Durability,
    pub node: Node,
    /// With port 0, the operating system chooses a port. This is meant for tests.
    pub listen: Listen,
    /// The addresses under which clients and peers reach the node. An empty value means the address in `listen`, which
    /// then must not be a wildcard (`0.0.0.0`, `[::]`). The node warns about an advertised wildcard. For clients it
    /// then tries the host in `listen`, another advertised client address, and loopback. It expands no variables.
    pub advertise: Addresses,
    /// Except for `seeds`, `linearizable_reads`, `replace_after`, `spread_by_load`, `pop_delivery`,
    /// `notify_keyspace_events`, the settings of automatic splits and the secret, these keys apply only when the cluster
    /// forms. If a node has other values later, it uses the cluster's values. It reports the difference in its log and
    /// in the `warnings` of `/status`. [`raftcache eviction set`](docs/guide/eviction.md) changes the size, the
    /// entries and the policy of a running cluster. [Deploy](docs/operate/deploy.md#size-the-cluster) explains how to
    /// choose the number and size of shards.
    pub cluster: Cluster,
    /// See [Security](docs/operate/security.md). The node reads the files when it starts.
    pub auth: AuthSettings,
    /// See [TLS](docs/operate/security.md#set-up-tls). The node reads the files again when they change.
    pub tls: TlsSettings,
    /// The write-ahead log. Durability `memory` does not use it.
    pub wal: Wal,
    /// Use the same values on every node.
    pub raft: RaftSettings,
    /// These keys configure the connections to other nodes.
    pub peer: PeerOptions,
    /// These keys limit the requests that a node forwards to leaders on other nodes.
    pub forward: ForwardLimits,
    /// These keys limit the [watches](docs/guide/pubsub.md#watch-keys) at one node.
    pub feed: FeedLimits,
    /// These keys limit the concurrent work of a node, and its rate. The
    /// [overload page](docs/operate/shed-load.md#handle-overload) explains how to handle overload.
    pub admission: AdmissionLimits,
    /// The node that receives a write applies its own setting. Use the same value on every node.
    pub cache: CacheSettings,
    /// Limits of keys, values and requests.
    pub limits: Limits,
    /// Connections and requests of clients.
    pub clients: ClientLimits,
    pub http: HttpOptions,
    /// These keys configure the [Redis protocol](docs/reference/redis.md).
    pub resp: RespOptions,
    /// See [Sentinel](docs/reference/redis.md#fail-over-with-sentinel).
    pub sentinel: SentinelOptions,
    /// At startup, the node caps other limits at a share of `memory.process_max`, and logs each change. Their
    /// descriptions give the shares.
    pub memory: Memory,
    /// The [disk tier](docs/operate/memory.md#use-a-disk-tier) of this node.
    pub tier: TierSettings,
    /// The [`OTEL_*` variables](docs/operate/monitoring.md#use-the-opentelemetry-variables) set these keys too.
    pub tracing: TraceSettings,
    pub slowlog: SlowLogSettings,
    pub runtime: Runtime,
    /// These keys control how a node stops on SIGTERM.
    pub shutdown: Shutdown,
    /// The node logs to standard error.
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
        /// Unique in the cluster. Never run two nodes with one id. The default 0 means "not set" and is refused.
        /// `"from-hostname"` adds 1 to the number at the end of the host name, so the Kubernetes pod `raftcache-0` is
        /// node 1. The node refuses a data directory that belongs to another id. Allowed: from 1, or `from-hostname`.
        #[serde(deserialize_with = "node_id")]
        id: u64 = 0;
        /// The node's failure domain, such as a rack. The cluster places the replicas of a shard in different zones
        /// where possible. Allowed: 1 to 64 bytes.
        zone: String = "default".to_owned();
        /// Directory for this node's logs and snapshots. The path is literal. The node warns about a leading `~`
        /// and surrounding spaces.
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
        /// gRPC clients.
        grpc: SocketAddr = local(8080);
        /// The [HTTP API](docs/reference/http.md), health checks, metrics and status.
        http: SocketAddr = local(8081);
        /// Redis clients.
        resp: SocketAddr = local(7001);
        /// [Redis Cluster clients](docs/reference/redis.md#use-the-cluster-port). Empty means no such port.
        #[serde(serialize_with = "write_optional", deserialize_with = "read_optional")]
        resp_cluster: Option<SocketAddr> = None;
        /// [Sentinel clients](docs/reference/redis.md#fail-over-with-sentinel). Empty means no such port.
        #[serde(serialize_with = "write_optional", deserialize_with = "read_optional")]
        sentinel: Option<SocketAddr> = None;
        /// The data port to which `listen.sentinel` sends its clients. Empty means no such port.
        #[serde(serialize_with = "write_optional", deserialize_with = "read_optional")]
        resp_sentinel: Option<SocketAddr> = None;
        /// A [Unix socket](docs/operate/deploy.md#serve-a-unix-socket) for Redis clients, as Redis's `unixsocket`. Empty
        /// means none.
        unix_socket: PathBuf = PathBuf::new();
        /// Its permissions, as `unixsocketperm`. Allowed: octal 600 to 777.
        unix_socket_mode: SocketMode = SocketMode::OWNER;
        /// Other nodes. Beyond loopback, the port needs [mutual TLS or `cluster.secret`](docs/operate/security.md#set-up-tls).
        peer: SocketAddr = local(9001);
    }
}

impl Listen {
    /// `None` if the node has no Unix socket.
    pub fn unix_path(&self) -> Option<&Path> {
        (!self.unix_socket.as_os_str().is_empty()).then_some(self.unix_socket.as_path())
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
    /// Address for gRPC clients. Allowed: host:port.
    pub grpc: String,
    /// HTTP address for operators. Allowed: host:port.
    pub http: String,
    /// Address that `SENTINEL` names on this port. Also in `CLUSTER SLOTS` and `MOVED`, unless `listen.resp_cluster` is set.
    /// Allowed: host:port.
    pub resp: String,
    /// Address in `CLUSTER SLOTS` and `MOVED`. Needs `listen.resp_cluster`. Allowed: host:port.
    pub resp_cluster: String,
    /// Address of this node in `SENTINEL SENTINELS`. Needs `listen.sentinel`. Allowed: host:port.
    pub sentinel: String,
    /// Address of this node as a master or replica. Needs `listen.resp_sentinel`. Allowed: host:port.
    pub resp_sentinel: String,
    /// Address for other nodes. The node keeps a wildcard here, which only nodes on the same machine can reach.
    /// Allowed: host:port.
    pub peer: String,
}

section! {
    /// The write-ahead log.
    pub struct Wal {
        /// Storage engine of the log. The node refuses a data directory that the other engine created.
        /// [ADR 0002](docs/adr/0002-write-ahead-log.md) compares the engines. Allowed: `sled`, `raft-engine`.
        engine: WalEngine = WalEngine::RaftEngine;
        /// Time between flushes with `wal-async`.
        #[serde(with = "time")]
        flush_interval: Duration = time::ms(50), time::ms(1)..=time::secs(10);
        /// Free space to keep on the disk of `node.data_dir`. Below it, the node transfers the leaderships of shards
        /// with a log on disk. If no replica can take over, or half of it is used, writes that add data fail with
        /// `resource_exhausted`. The node resumes at 125 % of this value. `0B` disables the check.
        #[serde(with = "size")]
        reserve: u64 = 64 << 20, 0..=1 << 40;
        /// Allows a start with durability `memory` on a data directory that has logs (`--discard-logs`). The node moves
        /// the logs and snapshots to the subdirectory `set-aside` and does not serve them. Without this setting, the
        /// node refuses to start.
        discard_logs: bool = false;
        /// Removed replicas whose logs and snapshots the node keeps. Beyond this number, it deletes the oldest and logs
        /// a warning.
        set_aside_replicas_max: usize = 64, 1..=4_096;
        /// Damaged or discarded stores that the node keeps in `set-aside`. Beyond this number, it deletes the oldest
        /// and logs a warning.
        set_aside_stores_max: usize = 4, 1..=64;
    }
}

section! {
    /// Memory limit and memory verification.
    pub struct Memory {
        /// Above this size, the node refuses writes that need more memory, to avoid an out-of-memory kill. Reads and
        /// deletes still work. `0B` means 85 % of the cgroup limit (v1 or v2), or 80 % of the machine's memory without
        /// one.
        #[serde(with = "size")]
        process_max: u64 = 0, 0..=1 << 50;
        /// Period in which the node verifies all its data in the background. It replaces a corrupt replica with a copy
        /// from the other nodes and raises an alarm. `0` disables the check.
        #[serde(with = "time")]
        verify_every: Duration = time::secs(3600), time::secs(0)..=time::secs(30 * 24 * 3600);
        /// The nodes that share the process.
        #[serde(skip)]
        nodes: u16 = 1;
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
        /// Worker threads. 0 means one per core, but one on two cores. If several nodes share a machine, divide the
        /// cores between them.
        worker_threads: usize = 0, 0..=1_024;
        /// `/live` fails if no task has run for this time.
        #[serde(with = "time")]
        watchdog_stall: Duration = time::secs(5), time::secs(1)..=time::secs(600);
        /// The process aborts if no task has run for this time, so that a supervisor can restart it. At least
        /// `runtime.watchdog_stall`. `0ms` disables the abort.
        #[serde(with = "time")]
        watchdog_abort: Duration = time::secs(30), time::ms(0)..=time::secs(3_600);
    }
}

impl Runtime {
    /// Never 0. On two cores a second worker costs more than it adds (docs/adr/0003).
    pub fn workers(&self) -> usize {
        match (self.worker_threads, std::thread::available_parallelism().map_or(1, usize::from)) {
            (0, ..=2) => 1,
            (0, cores) => cores,
            (chosen, _) => chosen,
        }
    }

    pub fn watchdog(&self) -> watchdog::Options {
        let abort = self.watchdog_abort;
        watchdog::Options { stall: self.watchdog_stall, abort: (!abort.is_zero()).then_some(abort) }
    }
}

section! {
    /// Logging to standard error.
    pub struct Log {
        /// `json` writes one object per line. `auto` means `human` on a terminal and `json` otherwise. Allowed: `auto`,
        /// `human`, `json`.
        format: LogFormat = LogFormat::Auto;
        /// Directives for `EnvFilter` of `tracing-subscriber`, for example `info,raftcache::raft=debug`. The levels are
        /// `off` (or `nothing`), `error` (`fatal`, `panic`), `warn` (`warning`), `info` (`notice`), `debug` (`verbose`)
        /// and `trace`. The node warns about a directive that names neither a level nor a module, and uses the default
        /// if none is valid. Startup warnings about settings pass every filter except `off`. You can
        /// [change the filter at run time](docs/operate/monitoring.md#change-the-log-level). Allowed: directives.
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
                peer: local(0),
                ..Listen::default()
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
        let if_open = |advertised: &str, listen: Option<SocketAddr>| {
            listen.map_or_else(String::new, |listen| or_listen(advertised, listen))
        };
        Addresses {
            grpc: or_listen(&self.advertise.grpc, self.listen.grpc),
            http: or_listen(&self.advertise.http, self.listen.http),
            resp: or_listen(&self.advertise.resp, self.listen.resp),
            resp_cluster: if_open(&self.advertise.resp_cluster, self.listen.resp_cluster),
            resp_sentinel: if_open(&self.advertise.resp_sentinel, self.listen.resp_sentinel),
            sentinel: if_open(&self.advertise.sentinel, self.listen.sentinel),
            peer: or_listen(&self.advertise.peer, self.listen.peer),
        }
    }
}
