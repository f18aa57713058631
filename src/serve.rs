//! `raftcache serve`: one node.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use raftcache_node as node;
use raftcache_node::config::{self, Log, Override};

use crate::signals;

/// Precedence, highest first: flags, RAFTCACHE_* variables, the file, the defaults.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// TOML file; see docs/reference/configuration.md for the keys
    #[arg(long, value_name = "FILE", env = "RAFTCACHE_CONFIG")]
    config: Option<PathBuf>,
    /// Print the effective configuration with the source of each value, then exit
    #[arg(long)]
    print_config: bool,
    /// Id of this node, unique in the cluster
    #[arg(long, value_name = "N")]
    node_id: Option<String>,
    /// Failure domain of this node
    #[arg(long)]
    zone: Option<String>,
    /// Directory for logs and snapshots
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Address for gRPC clients
    #[arg(long, value_name = "IP:PORT")]
    grpc: Option<String>,
    /// Address for HTTP clients, health checks and metrics
    #[arg(long, value_name = "IP:PORT")]
    http: Option<String>,
    /// Address for Redis clients
    #[arg(long, value_name = "IP:PORT")]
    resp: Option<String>,
    /// Address for Redis Cluster clients; off by default
    #[arg(long, value_name = "IP:PORT")]
    resp_cluster: Option<String>,
    /// Address for Redis Sentinel clients; off by default
    #[arg(long, value_name = "IP:PORT")]
    sentinel: Option<String>,
    /// Address to which the Sentinel port sends its clients; off by default
    #[arg(long, value_name = "IP:PORT")]
    resp_sentinel: Option<String>,
    /// Unix socket for Redis clients; off by default
    #[arg(long, value_name = "PATH")]
    unix_socket: Option<String>,
    /// Its permissions, for example 770; the default is 700
    #[arg(long, value_name = "MODE")]
    unix_socket_mode: Option<String>,
    /// Address for other nodes
    #[arg(long, value_name = "IP:PORT")]
    peer: Option<String>,
    /// Peer addresses of the nodes that form the cluster
    #[arg(long, value_name = "HOST:PORT,...")]
    seeds: Option<String>,
    /// Nodes to wait for before the cluster forms
    #[arg(long, value_name = "N")]
    expected_nodes: Option<String>,
    /// Number of shards, or auto
    #[arg(long, value_name = "N")]
    shards: Option<String>,
    /// Replicas of each shard: 1, 3 or 5
    #[arg(long, value_name = "N")]
    replicas: Option<String>,
    /// Data of each node, for example 100mb; the default follows the machine's memory
    #[arg(long, value_name = "SIZE")]
    maxmemory: Option<String>,
    /// What a full cache does, for example allkeys-lru or noeviction
    #[arg(long, value_name = "POLICY")]
    maxmemory_policy: Option<String>,
    /// Fixed size of a shard, in place of --maxmemory
    #[arg(long, value_name = "SIZE")]
    shard_size_max: Option<String>,
    /// memory, wal or wal-async
    #[arg(long, value_name = "MODE")]
    durability: Option<String>,
    /// With durability memory, move existing logs to the subdirectory set-aside and start without them
    #[arg(long)]
    discard_logs: bool,
    /// auto, human or json
    #[arg(long, value_name = "FORMAT")]
    log_format: Option<String>,
    /// off, error, warn, info or debug
    #[arg(long, value_name = "LEVEL", conflicts_with = "log_filter", value_parser = Log::filter_of_level)]
    log_level: Option<String>,
    /// Log filter, for example info,raftcache::raft=debug
    #[arg(long, value_name = "DIRECTIVES")]
    log_filter: Option<String>,
    /// Any other key, for example --set raft.heartbeat=100ms
    // Several values, so that clap does not quote the last word of `--set auth.password WORD` as unexpected.
    #[arg(long, value_name = "KEY=VALUE", num_args = 1.., value_parser = KeyValueParser)]
    set: Vec<(String, String)>,
}

/// Unlike clap's own parsers, it does not repeat a bad argument, which may hold a password.
#[derive(Clone)]
struct KeyValueParser;

impl clap::builder::TypedValueParser for KeyValueParser {
    type Value = (String, String);

    fn parse_ref(
        &self,
        command: &clap::Command,
        _: Option<&clap::Arg>,
        input: &OsStr,
    ) -> Result<Self::Value, clap::Error> {
        input.to_str().ok_or_else(|| "not UTF-8".to_owned()).and_then(key_value).map_err(|why| {
            let message = format!("a value of --set is {why}\n");
            clap::Error::raw(clap::error::ErrorKind::ValueValidation, message).with_cmd(command)
        })
    }
}

fn key_value(input: &str) -> Result<(String, String), String> {
    let is_key = |key: &str| !key.is_empty() && !key.trim().contains([':', ' ']);
    match input.split_once('=') {
        Some((key, value)) if is_key(key) => Ok((key.to_owned(), value.to_owned())),
        _ => Err("not KEY=VALUE".to_owned()),
    }
}

impl Args {
    fn overrides(&self) -> Vec<Override> {
        let named = [
            ("--node-id", "node.id", &self.node_id),
            ("--zone", "node.zone", &self.zone),
            ("--data-dir", "node.data_dir", &self.data_dir),
            ("--grpc", "listen.grpc", &self.grpc),
            ("--http", "listen.http", &self.http),
            ("--resp", "listen.resp", &self.resp),
            ("--resp-cluster", "listen.resp_cluster", &self.resp_cluster),
            ("--resp-sentinel", "listen.resp_sentinel", &self.resp_sentinel),
            ("--sentinel", "listen.sentinel", &self.sentinel),
            ("--unix-socket", "listen.unix_socket", &self.unix_socket),
            ("--unix-socket-mode", "listen.unix_socket_mode", &self.unix_socket_mode),
            ("--peer", "listen.peer", &self.peer),
            ("--seeds", "cluster.seeds", &self.seeds),
            ("--expected-nodes", "cluster.expected_nodes", &self.expected_nodes),
            ("--shards", "cluster.shards", &self.shards),
            ("--replicas", "cluster.replicas", &self.replicas),
            ("--maxmemory", "cluster.maxmemory", &self.maxmemory),
            ("--maxmemory-policy", "cluster.eviction", &self.maxmemory_policy),
            ("--shard-size-max", "cluster.shard_size_max", &self.shard_size_max),
            ("--durability", "durability", &self.durability),
            ("--log-format", "log.format", &self.log_format),
            ("--log-level", "log.filter", &self.log_level),
            ("--log-filter", "log.filter", &self.log_filter),
        ];
        let named = named.into_iter().filter_map(|(flag, key, value)| {
            let value = value.clone()?;
            Some(Override { flag: flag.to_owned(), key: key.to_owned(), value })
        });
        let set = self.set.iter().map(|(key, value)| Override {
            flag: format!("--set {key}"),
            key: key.clone(),
            value: value.clone(),
        });
        let discard = self.discard_logs.then(|| Override {
            flag: "--discard-logs".to_owned(),
            key: "wal.discard_logs".to_owned(),
            value: "true".to_owned(),
        });
        named.chain(discard).chain(set).collect()
    }
}

/// Reads the configuration, then runs the node until a signal.
pub fn run(args: Args) -> anyhow::Result<ExitCode> {
    let loaded = config::load_for_process(args.config.clone(), args.overrides())?;
    if args.print_config {
        for warning in &loaded.warnings {
            eprintln!("warning: {warning}");
        }
        print!("{}", loaded.render());
        return Ok(ExitCode::SUCCESS);
    }
    raftcache_node::telemetry::init(&loaded.config.log).context("cannot set up logging")?;
    raftcache_base::runtime::task::only_node(loaded.config.node.id);
    raftcache_node::telemetry::warn_of_settings(&loaded.warnings);
    raftcache_node::open_files::raise();
    if let Some(file) = &args.config {
        let file = std::path::absolute(file).context("cannot resolve the path of --config")?;
        raftcache_base::metrics::process::CONFIG_FILE.get_or_init(|| file);
    }
    raftcache_node::open_files::check(&loaded.config);
    let runtime = loaded.config.runtime.clone();
    signals::run_until_signal(&runtime, |cancel| node::serve::run(loaded.config, cancel))?;
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_value_splits_at_the_first_equals_sign() {
        assert_eq!(key_value("a.b=c=d"), Ok(("a.b".to_owned(), "c=d".to_owned())));
        assert!(key_value("a.b").is_err());
        assert!(key_value("=c").is_err());
    }
}
