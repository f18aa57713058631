//! `raftcache dev`: a whole cluster on this machine.

use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use clap::ValueEnum;
use raftcache_base::trace::{Collector, Ratio};
use raftcache_cli::cert;
use raftcache_cli::exit::Error;
use raftcache_core::text::units::size;
use raftcache_core::types::EvictionPolicy;
use raftcache_node as node;
use raftcache_node::config::dev_cluster::{DevOptions, OptionalPort};
use raftcache_node::config::{Config, Durability, Log, Runtime, SocketMode, shard_count};
use tempfile::TempDir;

use crate::signals;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 3)]
    nodes: u16,
    /// Number of shards, or auto; the default is 6, whose slots may gather in one
    #[arg(long, value_name = "N", value_parser = shard_count::parse)]
    shards: Option<u16>,
    /// Where a write is stored before it is acknowledged; the default is wal with --data-dir, and else memory
    #[arg(long, value_enum, ignore_case = true)]
    durability: Option<DurabilityArg>,
    /// Parent of the nodes' data directories; the default is a temporary directory that is removed on exit
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// gRPC port of the first node; each further node adds 2
    #[arg(long, value_name = "PORT", default_value_t = 8080)]
    grpc_port: u16,
    /// HTTP port of the first node; each further node adds 2
    #[arg(long, value_name = "PORT", default_value_t = 8081)]
    http_port: u16,
    /// Redis port of the first node; each further node adds 1
    #[arg(long, value_name = "PORT", default_value_t = 7001)]
    resp_port: u16,
    /// Redis Cluster port of the first node; each further node adds 1; the default is 100 above --resp-port
    #[arg(long, value_name = "PORT")]
    resp_cluster_port: Option<u16>,
    /// Sentinel port of the first node; each further node adds 1; the default is 20000 above --resp-port, up to 32767
    #[arg(long, value_name = "PORT")]
    sentinel_port: Option<u16>,
    /// Data port for Sentinel clients of the first node; each further node adds 1; the default is 20100 above --resp-port,
    /// up to 32767
    #[arg(long, value_name = "PORT")]
    resp_sentinel_port: Option<u16>,
    /// Unix socket for Redis clients of the first node
    #[arg(long, value_name = "PATH")]
    unix_socket: Option<PathBuf>,
    /// Its permissions, for example 770
    #[arg(long, value_name = "MODE", default_value = "700", value_parser = str::parse::<SocketMode>)]
    unix_socket_mode: SocketMode,
    /// Peer port of the first node; each further node adds 1
    #[arg(long, value_name = "PORT", default_value_t = 9001)]
    peer_port: u16,
    /// Data of each node, for example 100mb; the default follows the machine's memory
    #[arg(long, value_name = "SIZE", value_parser = size::parse, conflicts_with = "shard_size_max")]
    maxmemory: Option<u64>,
    /// What a full cache does, for example noeviction; by default it evicts only cache entries
    #[arg(long, value_name = "POLICY", value_parser = str::parse::<EvictionPolicy>)]
    maxmemory_policy: Option<EvictionPolicy>,
    /// Fixed size of a shard, in place of --maxmemory
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    shard_size_max: Option<u64>,
    /// Turn the disk tier on, and keep values of this total size in the memory of each node
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    tier_memory: Option<u64>,
    /// Use durability memory, move existing logs to the subdirectory set-aside, and start without them
    #[arg(long)]
    discard_logs: bool,
    /// Use TLS on every port and require a password; creates both in the subdirectory tls of the data directory
    #[arg(long)]
    tls: bool,
    /// Send a trace of every request to this collector of OTLP over gRPC, for example http://127.0.0.1:4317
    #[arg(long, value_name = "URL", value_parser = |url: &str| Collector::parse(url).map(|_| url.to_owned()))]
    tracing_endpoint: Option<String>,
    /// off, error, warn, info or debug
    #[arg(long, value_name = "LEVEL", conflicts_with = "log_filter", value_parser = Log::filter_of_level)]
    log_level: Option<String>,
    /// Log filter, for example info,raftcache::raft=debug
    #[arg(long, value_name = "DIRECTIVES", default_value = "warn,openraft=error")]
    log_filter: String,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum DurabilityArg {
    /// In the memory of a majority
    Memory,
    /// Flushed to the disks of a majority
    Wal,
    /// Written by a majority, flushed every interval
    #[value(alias = "wal_async")]
    WalAsync,
}

impl From<DurabilityArg> for Durability {
    fn from(mode: DurabilityArg) -> Self {
        match mode {
            DurabilityArg::Memory => Durability::Memory,
            DurabilityArg::Wal => Durability::Wal,
            DurabilityArg::WalAsync => Durability::WalAsync,
        }
    }
}

/// Whoever names a directory expects to find the data there again.
fn durability(args: &Args) -> Durability {
    let keeps_data = args.data_dir.is_some() && !args.discard_logs;
    let default = if keeps_data { Durability::Wal } else { Durability::Memory };
    args.durability.map_or(default, Durability::from)
}

/// Runs the cluster until a signal.
pub fn run(args: Args) -> anyhow::Result<ExitCode> {
    let (data_dir, temporary) = match &args.data_dir {
        Some(dir) => (dir.clone(), None),
        None => {
            let dir = TempDir::with_prefix("raftcache-dev-")
                .context("cannot create a temporary directory")?;
            (dir.path().to_owned(), Some(dir))
        }
    };
    let options = DevOptions {
        nodes: args.nodes,
        shards: args.shards,
        durability: durability(&args),
        data_dir,
        grpc_port: args.grpc_port,
        http_port: args.http_port,
        resp_port: args.resp_port,
        resp_cluster_port: args.resp_cluster_port,
        resp_sentinel_port: args.resp_sentinel_port,
        sentinel_port: args.sentinel_port,
        peer_port: args.peer_port,
        maxmemory: args.maxmemory.unwrap_or(0),
        eviction: args.maxmemory_policy,
        shard_size_max: args.shard_size_max.unwrap_or(0),
        discard_logs: args.discard_logs,
        tier_memory: args.tier_memory,
    };
    let mut configs = options.configs()?;
    if options.resp_cluster_port.is_none() {
        drop_busy_ports(&mut configs, |listen| &mut listen.resp_cluster);
    }
    if options.sentinel_port.is_none() {
        drop_busy_ports(&mut configs, |listen| &mut listen.sentinel);
    }
    if options.resp_sentinel_port.is_none() {
        drop_busy_ports(&mut configs, |listen| &mut listen.resp_sentinel);
    }
    check_ports(&configs)?;
    if let Some(path) = args.unix_socket {
        let first = &mut configs[0];
        (first.listen.unix_socket, first.listen.unix_socket_mode) = (path, args.unix_socket_mode);
        first.validate()?;
    }
    if let Some(endpoint) = &args.tracing_endpoint {
        for Config { tracing, .. } in &mut configs {
            (tracing.endpoint, tracing.sample_ratio) = (endpoint.clone(), Ratio::percent(100));
        }
    }
    if args.tls {
        secure(&mut configs, &options.data_dir)?;
    }
    let mut log = Log { filter: args.log_level.unwrap_or(args.log_filter), ..Log::default() };
    let mut warnings = log.normalize();
    warnings.extend(raftcache_node::config::ignored_by_dev());
    raftcache_node::telemetry::init(&log).context("cannot set up logging")?;
    raftcache_node::telemetry::warn_of_settings(&warnings);
    raftcache_node::open_files::raise();
    announce(&configs, &options, args.tls);
    // All nodes are in this process, each on a runtime of its own.
    signals::run_until_signal(&Runtime::default(), |cancel| node::dev::run(configs, cancel))?;
    if let Some(Err(error)) = temporary.map(TempDir::close) {
        tracing::warn!(%error, dir = %options.data_dir.display(), "cannot remove the temporary directory");
    }
    Ok(ExitCode::SUCCESS)
}

/// Turns on TLS and a password. A data directory keeps its certificates and its password across restarts.
fn secure(configs: &mut [Config], data_dir: &Path) -> anyhow::Result<()> {
    // The printed commands must work in any directory.
    let dir = std::path::absolute(data_dir.join("tls")).context("--data-dir")?;
    let (certificate, password_file) = (dir.join("node.crt"), dir.join("password"));
    if !certificate.exists() {
        cert::create_for_localhost(&dir)?;
    }
    if !password_file.exists() {
        let password = format!("{:032x}\n", rand::random::<u128>());
        cert::write_new(&password_file, &password, cert::PRIVATE)?;
    }
    for config in configs {
        config.tls.cert.clone_from(&certificate);
        config.tls.key = dir.join("node.key");
        config.tls.ca = dir.join("ca.crt");
        config.auth.password_file.clone_from(&password_file);
        config.auth.required = true;
        config.validate()?;
    }
    Ok(())
}

fn announce(configs: &[Config], options: &DevOptions, tls: bool) {
    let optional = |addr: Option<SocketAddr>, flag: &str| {
        addr.map_or_else(|| format!("off (see {flag})"), |addr| addr.to_string())
    };
    for config in configs {
        println!(
            "node {}: gRPC {}  HTTP {}  Redis {}  Redis Cluster {}  Sentinel {}  peers {}",
            config.node.id,
            config.listen.grpc,
            config.listen.http,
            config.listen.resp,
            optional(config.listen.resp_cluster, "--resp-cluster-port"),
            optional(config.listen.sentinel, "--sentinel-port"),
            config.listen.peer
        );
    }
    if let Some(first) = configs.first() {
        if let Some(path) = first.listen.unix_path() {
            println!("node 1: Unix socket {}", path.display());
        }
        let scheme = if tls { "https" } else { "http" };
        println!("console: {scheme}://{}/console", first.listen.http);
    }
    if let Some(notice) = replication_notice(options) {
        println!("{notice}");
    }
    let keys = if options.durability == Durability::Memory { "drops" } else { "keeps" };
    println!("data in {}; Ctrl-C stops, and {keys} the keys", options.data_dir.display());
}

/// A notice that a cluster of fewer than three nodes is not fault tolerant.
fn replication_notice(options: &DevOptions) -> Option<String> {
    let keys = match options.durability {
        Durability::Memory => "lost",
        Durability::Wal | Durability::WalAsync => "unavailable until it restarts",
    };
    let nodes = match options.nodes {
        1 => "1 node",
        2 => "2 nodes",
        _ => return None,
    };
    Some(format!(
        "with {nodes} each shard has one replica: when its node stops, its keys are {keys}; 3 nodes keep \
         three replicas, and any one of them may stop"
    ))
}

/// Starts all nodes without `port` if its default is in use for one of them: nobody asked for it.
fn drop_busy_ports(configs: &mut [Config], port: OptionalPort) {
    let is_busy = |config: &mut Config| {
        port(&mut config.listen).is_some_and(|addr| TcpListener::bind(addr).is_err())
    };
    if configs.iter_mut().any(is_busy) {
        configs.iter_mut().for_each(|config| *port(&mut config.listen) = None);
    }
}

/// Reports all ports that are in use in one error, before the ports are announced.
fn check_ports(configs: &[Config]) -> Result<(), Error> {
    let listens = configs.iter().flat_map(|config| {
        let (id, listen) = (config.node.id, &config.listen);
        [
            (listen.grpc, "--grpc-port", id),
            (listen.http, "--http-port", id),
            (listen.resp, "--resp-port", id),
            (listen.peer, "--peer-port", id),
        ]
        .into_iter()
        .chain(listen.resp_cluster.map(|addr| (addr, "--resp-cluster-port", id)))
        .chain(listen.resp_sentinel.map(|addr| (addr, "--resp-sentinel-port", id)))
        .chain(listen.sentinel.map(|addr| (addr, "--sentinel-port", id)))
    });
    let problems = listens.filter_map(|(addr, flag, id)| {
        let problem = TcpListener::bind(addr).err()?;
        Some(format!("\n  {addr} of node {id}: {problem}; choose other ports with {flag}"))
    });
    let problems: String = problems.collect();
    if problems.is_empty() {
        return Ok(());
    }
    let hint = "is another raftcache dev running?";
    Err(Error::Usage(format!("cannot listen on every port ({hint}){problems}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn taken_ports_are_told_together() {
        let taken = [0; 3].map(|port| TcpListener::bind(("127.0.0.1", port)).unwrap());
        let mut config = Config::for_tests();
        assert!(check_ports(std::slice::from_ref(&config)).is_ok());
        config.listen.grpc = taken[0].local_addr().unwrap();
        config.listen.peer = taken[1].local_addr().unwrap();
        config.listen.resp_cluster = Some(taken[2].local_addr().unwrap());
        let mut defaults = [config.clone()];
        drop_busy_ports(&mut defaults, |listen| &mut listen.resp_cluster);
        assert_eq!(defaults[0].listen.resp_cluster, None);
        let message = check_ports(&[config]).unwrap_err().to_string();
        assert!(message.contains("--grpc-port") && message.contains("--peer-port"), "{message}");
        assert!(message.contains("--resp-cluster-port"), "{message}");
        assert!(!message.contains("--http-port"), "{message}");
    }

    #[test]
    fn fewer_than_three_nodes_say_what_they_give_up() {
        let options = DevOptions::new(PathBuf::new());
        assert_eq!(replication_notice(&options), None);
        let two = replication_notice(&DevOptions { nodes: 2, ..options }).unwrap();
        assert!(two.contains("one replica") && two.contains("keys are lost"), "{two}");
    }
}
