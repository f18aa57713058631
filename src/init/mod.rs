//! `raftcache init`: writes all files of a new cluster into one directory, and prints the next commands.
//!
//! `hosts.rs` reads the hosts. `redis_conf.rs` reads the file of `--from`, and `conversion.rs` decides what it carries
//! over. Both end in a `Plan`. `node_toml.rs` renders a node's settings from it, and `directory.rs` writes and checks
//! all files. The scripts `deploy.sh` and `install.sh` go with them, and start the nodes.

mod conversion;
mod directory;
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
use self::plan::{LEASE_RISK, Plan, Purpose};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// IP address or DNS name of each node, usually three
    #[arg(value_name = "HOST", required = true)]
    hosts: Vec<String>,
    /// Evict any key when full, and restart a lost shard empty; by default only cache entries are evicted
    #[arg(long, group = "purpose")]
    cache: bool,
    /// Evict nothing, and refuse writes when full
    #[arg(long, group = "purpose")]
    store: bool,
    /// Directory for the files; it must not exist
    #[arg(long, value_name = "DIR", default_value = "raftcache-cluster")]
    dir: PathBuf,
    /// Carry over memory, policy, passwords, users, TLS and notifications from a redis.conf or valkey.conf
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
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
    let text = create(args)?;
    std::io::stdout().write_all(text.as_bytes()).context("cannot write the output")?;
    Ok(ExitCode::SUCCESS)
}

/// Writes the directory, and returns the text to print.
fn create(args: Args) -> anyhow::Result<String> {
    let hosts = hosts::parse(&args.hosts, &args.zones).map_err(Error::Usage)?;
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
    let report = args.from.map(|file| conversion::convert(&file, &mut plan)).transpose();
    let report = report.map_err(|problem| Error::Usage(format!("--from: {problem}")))?;
    directory::create(&args.dir, &plan)?;
    Ok(report.unwrap_or_default() + &next_steps(&args.dir, &plan))
}

fn next_steps(dir: &Path, plan: &Plan) -> String {
    // A shell would search its PATH for `env`, and take a leading `-` for a flag.
    let dir = if dir.is_absolute() || dir.starts_with(".") {
        dir.to_owned()
    } else {
        Path::new(".").join(dir)
    };
    let file = |name: &str| shell_word(&dir.join(name).to_string_lossy());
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
    let tls = match plan.redis_tls() {
        PortTls::Off => "without TLS".to_owned(),
        PortTls::Accept => format!("with or without TLS (CA: {})", file("ca.crt")),
        PortTls::Mutual => format!("with TLS and a client certificate (CA: {})", file("ca.crt")),
        PortTls::On | PortTls::Auto => format!("with TLS (CA: {})", file("ca.crt")),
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
         Redis clients connect to port {port} of any host, {tls}.\n\
         The password of the user {admin} is in {password}.\n\
         For one address that follows a failover, 127.0.0.1:6380, run: haproxy -f {haproxy}\n",
        dir = shell_word(&dir.to_string_lossy()),
        deploy = file("deploy.sh"),
        env = file("env"),
        port = plan::RESP_PORT,
        admin = plan.admin(),
        password = file("password"),
        haproxy = file("haproxy.cfg"),
    )
}
