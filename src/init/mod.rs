//! `raftcache init`: writes all files of a new cluster into one directory, and prints the next commands.
//!
//! `hosts.rs` reads the hosts. `redis_conf.rs` reads the file of `--from`, and `conversion.rs` decides what it carries
//! over. Both end in a `Plan`. `node_toml.rs` renders a node's settings from it, and `directory.rs` writes and checks
//! all files. The scripts `deploy.sh` and `install.sh` go with them, and start the nodes. `addition.rs` adds hosts
//! to such a directory.

mod addition;
mod conversion;
mod directory;
mod haproxy;
mod hosts;
mod node_toml;
mod plan;
mod redis_conf;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use raftcache_base::tls::PortTls;
use raftcache_cli::cert;
use raftcache_cli::exit::Error;
use raftcache_core::text::units::size;
use raftcache_core::types::EvictionPolicy;

use self::directory::shell_word;
pub(crate) use self::plan::{ADMIN_PASSWORD_FILE, ADMIN_USER};
use self::plan::{LEASE_RISK, Plan, Purpose, SentinelLogin};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// IP address or DNS name of each node, usually three
    #[arg(value_name = "HOST", required = true)]
    hosts: Vec<String>,
    /// Add these hosts to the cluster of --dir, with its CA, passwords and settings
    #[arg(long, conflicts_with_all = ["purpose", "from", "maxmemory", "lease_reads", "replicas", "redis_tls"])]
    add: bool,
    /// Evict any key when full, and restart a lost shard empty; by default only cache entries are evicted
    #[arg(long, group = "purpose")]
    cache: bool,
    /// Evict nothing, and refuse writes when full
    #[arg(long, group = "purpose")]
    store: bool,
    /// Directory for the files; without --add, it must not exist
    #[arg(long, value_name = "DIR", default_value = "raftcache-cluster")]
    dir: PathBuf,
    /// Carry over memory, policy, passwords, users, TLS and limits from a redis.conf or valkey.conf; repeat it for a sentinel.conf
    #[arg(long, value_name = "FILE")]
    from: Vec<PathBuf>,
    /// The data that one node holds, such as 4GiB; the default follows the memory of the smallest node
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    maxmemory: Option<u64>,
    /// Faster reads. The risk: a machine that is paused with its clocks can answer with old values for a moment
    #[arg(long)]
    lease_reads: bool,
    /// The zone or rack of each host, in their order
    #[arg(long, value_name = "ZONE,...", value_delimiter = ',')]
    zones: Vec<String>,
    /// Replicas of each shard: 1, 3 or 5. The default is 3, or 1 with one host
    #[arg(long, value_name = "N")]
    replicas: Option<u16>,
    /// TLS on the Redis ports; the default is on, or as in the file of --from. The other ports always use TLS
    #[arg(long, value_name = "MODE")]
    redis_tls: Option<RedisTls>,
    /// A further name or address for the certificate, such as that of a load balancer
    #[arg(long = "name", value_name = "HOST", value_delimiter = ',', value_parser = cert::host)]
    names: Vec<String>,
    /// Sign with ca.crt and ca.key of this directory, instead of a new CA. Its certificates log in as their common name
    #[arg(long, value_name = "DIR")]
    ca: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum RedisTls {
    On,
    Off,
    Accept,
    Mutual,
}

pub(crate) fn run(args: Args) -> anyhow::Result<ExitCode> {
    let text = if args.add { add(&args)? } else { create(args)? };
    std::io::stdout().write_all(text.as_bytes()).context("cannot write the output")?;
    Ok(ExitCode::SUCCESS)
}

/// Writes the directory, and returns the text to print.
fn create(args: Args) -> anyhow::Result<String> {
    let hosts = hosts::parse(&args.hosts, &args.zones, &[]).map_err(Error::Usage)?;
    let mut plan = Plan {
        replicas: args.replicas.unwrap_or(if hosts.len() == 1 { 1 } else { 3 }),
        hosts,
        purpose: args.store.then_some(Purpose::Store).or(args.cache.then_some(Purpose::Cache)),
        lease_reads: args.lease_reads,
        maxmemory: args.maxmemory,
        redis_tls: args.redis_tls.map(|mode| match mode {
            RedisTls::On => PortTls::On,
            RedisTls::Off => PortTls::Off,
            RedisTls::Accept => PortTls::Accept,
            RedisTls::Mutual => PortTls::Mutual,
        }),
        names: args.names,
        ca_dir: args.ca,
        ..Plan::default()
    };
    let report = conversion::convert(&args.from, &mut plan);
    let report = report.map_err(|problem| Error::Usage(format!("--from: {problem}")))?;
    directory::create(&args.dir, &plan)?;
    Ok(report + &next_steps(&args.dir, &plan))
}

/// Adds hosts to the directory, and returns the text to print.
fn add(args: &Args) -> anyhow::Result<String> {
    let Args { dir, hosts, zones, names, ca, .. } = args;
    let nodes = addition::Addition { dir, hosts, zones, names, ca_dir: ca.as_deref() }.write()?;
    let added = nodes.iter().map(|(id, host)| format!("Added {host} as node {id}.\n"));
    let hosts = Vec::from_iter(nodes.iter().map(|(_, host)| host.as_str())).join(",");
    Ok(format!(
        "{added}\nInstall the raftcache package there. Then start the new nodes over SSH, and spread the data:\n\n  \
         {deploy} --only {hosts}\n  . {env}\n  raftcache rebalance\n\n\
         Then reload each HAProxy with {haproxy}.\n",
        added = String::from_iter(added),
        deploy = shell_path(dir, "deploy.sh"),
        env = shell_path(dir, "env"),
        haproxy = shell_path(dir, "haproxy.cfg"),
    ))
}

/// A shell would search its PATH for `env`, and take a leading `-` for a flag.
fn shell_path(dir: &Path, name: &str) -> String {
    let start = if dir.starts_with(".") { "" } else { "." };
    shell_word(Path::new(start).join(dir).join(name).to_string_lossy().trim_end_matches('/'))
}

/// How clients reach the cluster.
fn client_steps(dir: &Path, plan: &Plan) -> String {
    let file = |name: &str| shell_path(dir, name);
    let tls = match plan.redis_tls() {
        PortTls::Off => "without TLS".to_owned(),
        PortTls::Accept => format!("with or without TLS (CA: {})", file("ca.crt")),
        PortTls::Mutual => format!("with TLS and a client certificate (CA: {})", file("ca.crt")),
        PortTls::On | PortTls::Auto => format!("with TLS (CA: {})", file("ca.crt")),
    };
    let hosts = if plan.is_local { "127.0.0.1 on each host" } else { "any host" };
    let mut text = format!(
        "Redis clients connect to port {} of {hosts}, {tls}.\nThe password of the user {} is in {}.\n",
        plan::RESP_PORT,
        plan.admin(),
        file("password")
    );
    if plan.default_password.is_some() {
        text += &format!("That of the user default is in {}.\n", file("default-password"));
    }
    if plan.is_local {
        return text;
    }
    let names = match &plan.master_names[..] {
        [] => "mymaster".to_owned(),
        names => names.join(" or ").escape_debug().to_string(),
    };
    let login = match plan.sentinel_login {
        SentinelLogin::New => format!("the new password in {}", file("sentinel-password")),
        SentinelLogin::Kept(_) => "their old password".to_owned(),
        SentinelLogin::Open => "no password".to_owned(),
    };
    format!(
        "{text}Sentinel clients ask port {} for {names}, with {login}.\n\
         For one address that follows a failover, 127.0.0.1:6380, run: haproxy -f {}\n",
        plan::SENTINEL_PORT,
        file("haproxy.cfg")
    )
}

fn next_steps(dir: &Path, plan: &Plan) -> String {
    let purpose = match plan.eviction() {
        None => "a cluster that evicts only cache entries when it is full",
        Some(EvictionPolicy::NoEviction) => "a store that refuses writes when it is full",
        Some(_) => "a cache that evicts keys when it is full",
    };
    let nodes = match plan.hosts.len() {
        1 => "1 node, which survives no failure".to_owned(),
        count if plan.replicas == 1 => format!("{count} nodes without replicas, so none may fail"),
        count => format!("{count} nodes"),
    };
    let risk = if plan.lease_reads {
        format!("Lease reads are on. {LEASE_RISK}\n")
    } else {
        String::new()
    };
    format!(
        "Wrote {dir}: {purpose}, on {nodes}.\n\
         It holds keys and passwords. Keep it safe, and out of version control.\n\
         {risk}\n\
         Install the raftcache package on each host. Then start the nodes over SSH, and check them:\n\n  \
         {deploy}\n  . {env}\n  raftcache doctor\n\n\
         {clients}",
        clients = client_steps(dir, plan),
        deploy = shell_path(dir, "deploy.sh"),
        env = shell_path(dir, "env"),
        dir = shell_path(dir, ""),
    )
}
