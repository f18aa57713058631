//! `raftcache bench`: arguments of the load generator.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use raftcache_admin_model::user_input::{address_list, parse_address};
use raftcache_base::runtime::clock::{Clock as _, SystemClock};
use raftcache_client::Security;
use raftcache_core::text::units::{size, time};
use raftcache_loadgen::keys::Distribution;
use raftcache_loadgen::{Options, Sizes, System, Target, Via, plot, replay};
use tokio::runtime::{Builder, Runtime};

use crate::connection::ports::{self, PortKind};
use crate::connection::security_args::SecurityArgs;
use crate::{render, trace_file};

/// Without --rate the load is a closed loop: each caller sends its next operation after the previous reply.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// System to measure: raftcache, redis, redis-cluster or etcd
    #[arg(long, value_name = "PROGRAM", default_value = "raftcache")]
    target: System,
    /// Addresses, used round-robin. For raftcache, give the gRPC ports, or the Redis or HTTP ports with --via resp or
    /// http. RAFTCACHE_ADDR is ignored
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',', value_parser = parse_address)]
    addr: Vec<String>,
    /// Protocol and client: unary, unary-keyed (with idempotency keys), pipeline, smart, smart-unary, resp, resp-cluster
    /// or http
    #[arg(long, value_name = "WAY")]
    via: Option<Via>,
    /// Also measure this system under the same load; can be repeated
    #[arg(long, value_name = "PROGRAM[/WAY]=HOST:PORT,...")]
    compare: Vec<Target>,
    /// Replay this file's keys, one a line, and print the hit ratio: get each key, and set it after a miss. Works
    /// with --via pipeline (the default), resp and resp-cluster
    #[arg(long, value_name = "FILE", conflicts_with_all = [
        "compare", "op", "reads", "connections", "depth", "keys", "distribution", "rate", "warmup",
        "duration", "no_fill", "pids", "plot",
    ])]
    trace: Option<PathBuf>,
    /// Operations: set, get, mixed (nine gets per set), or lock (wait for a lock and release it; contended with --keys 1)
    #[arg(long, value_name = "KIND", default_value = "set",
          value_parser = ["set", "get", "mixed", "lock"])]
    op: String,
    /// Share of gets, 0 to 1; the rest are sets
    #[arg(long, value_name = "SHARE", conflicts_with = "op")]
    reads: Option<f64>,
    /// Maximum operations in flight, over all connections
    #[arg(long, value_name = "N", default_value_t = 64)]
    callers: usize,
    /// Connections, over all addresses; http uses one per caller
    #[arg(long, value_name = "N", default_value_t = 6)]
    connections: usize,
    /// Operations in flight on each connection, instead of --connections
    #[arg(long, value_name = "N", conflicts_with = "connections")]
    depth: Option<usize>,
    /// Number of keys
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    keys: u64,
    /// Key distribution: uniform, zipf[:EXPONENT], hot[:SHARE]
    #[arg(long, value_name = "HOW", default_value = "uniform")]
    distribution: Distribution,
    /// Bytes of a value, or a range of them, for example 100 or 1KiB-8KiB
    #[arg(long, value_name = "BYTES[-BYTES]", default_value = "64", value_parser = sizes)]
    value_bytes: Sizes,
    /// Open loop: operations to start per second; latency counts from the scheduled start
    #[arg(long, value_name = "N")]
    rate: Option<f64>,
    /// Time before measuring: seconds, or a duration such as 500ms
    #[arg(long, value_name = "DURATION", default_value = "2", value_parser = time::parse_or_seconds)]
    warmup: Duration,
    /// Time measured: seconds, or a duration such as 5m
    #[arg(long, value_name = "DURATION", default_value = "10", value_parser = time::parse_or_seconds)]
    duration: Duration,
    /// Random seed; the same seed gives the same operations
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Do not write all keys before a load that reads
    #[arg(long)]
    no_fill: bool,
    /// Server processes on this machine (Linux): report their CPU microseconds per operation
    #[arg(long, value_name = "PID,...", value_delimiter = ',', conflicts_with = "compare")]
    pids: Vec<u32>,
    /// Threads of the load generator; the default is one per core
    #[arg(long, value_name = "N")]
    threads: Option<NonZeroUsize>,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
    /// Plot latency by percentile and throughput over time
    #[arg(long, value_name = "FILE.svg")]
    plot: Option<PathBuf>,
    #[command(flatten)]
    security: SecurityArgs,
}

/// One size or a range, each with or without a unit.
fn sizes(text: &str) -> Result<Sizes, String> {
    let (min, max) = text.split_once('-').unwrap_or((text, text));
    format!("{}-{}", size::parse(min)?, size::parse(max)?).parse()
}

/// The ports of `raftcache dev`, or the other system's default port.
fn addr_default(system: System, via: Via) -> &'static [&'static str] {
    match (system, via) {
        (System::Raftcache, Via::Resp) => &["127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003"],
        (System::Raftcache, Via::RespCluster) => {
            &["127.0.0.1:7101", "127.0.0.1:7102", "127.0.0.1:7103"]
        }
        (System::Raftcache, Via::Http) => &["127.0.0.1:8081", "127.0.0.1:8083", "127.0.0.1:8085"],
        (System::Raftcache, _) => &["127.0.0.1:8080", "127.0.0.1:8082", "127.0.0.1:8084"],
        (System::Redis, _) => &["127.0.0.1:6379"],
        (System::RedisCluster, _) => &["127.0.0.1:7000"],
        (System::Etcd, _) => &["127.0.0.1:2379"],
    }
}

fn port_of(via: Via) -> PortKind {
    match via {
        Via::Resp | Via::RespCluster => PortKind::Resp,
        Via::Http => PortKind::Http,
        _ => PortKind::Grpc,
    }
}

fn options(args: Args) -> anyhow::Result<Options> {
    let via = args.via.unwrap_or(match args.target {
        System::Raftcache if args.trace.is_some() => Via::Pipeline,
        system => Target::via_default(system),
    });
    let addrs = if args.addr.is_empty() {
        addr_default(args.target, via).iter().map(|addr| (*addr).to_owned()).collect()
    } else {
        args.addr
    };
    let mut targets =
        vec![Target { system: args.target, via, addrs, security: Security::default() }];
    targets.extend(args.compare);
    for target in &mut targets {
        target.addrs = address_list(std::mem::take(&mut target.addrs));
        // One program's password must not reach another.
        let flags = if target.system == args.target {
            args.security.clone()
        } else {
            SecurityArgs::default()
        };
        let builder = Security::builder();
        let builder = if target.system == System::Raftcache { builder.env() } else { builder };
        target.security = flags.load(builder, &mut target.addrs)?;
    }
    let connections = args.depth.map_or(args.connections, |depth| {
        // A depth of 0 gives a number of connections that is refused.
        args.callers.checked_div(depth).map_or(0, |count| count.max(1))
    });
    Ok(Options {
        targets,
        reads: args.reads.unwrap_or(match args.op.as_str() {
            "set" | "lock" => 0.0,
            "get" => 1.0,
            _ => 0.9,
        }),
        locks: args.op == "lock",
        callers: args.callers,
        connections,
        keys: args.keys,
        distribution: args.distribution,
        sizes: args.value_bytes,
        rate: args.rate,
        warmup: args.warmup,
        duration: args.duration,
        seed: args.seed,
        fill: !args.no_fill,
        pids: args.pids,
    })
}

fn runtime(threads: Option<NonZeroUsize>) -> std::io::Result<Runtime> {
    match threads.map(NonZeroUsize::get) {
        Some(1) => Builder::new_current_thread().enable_all().build(),
        Some(threads) => Builder::new_multi_thread().worker_threads(threads).enable_all().build(),
        None => Builder::new_multi_thread().enable_all().build(),
    }
}

/// Measures and prints. Exit code 1 if an operation failed.
pub fn run(args: Args) -> anyhow::Result<ExitCode> {
    let (json, plot_path) = (args.json, args.plot.clone());
    let runtime = runtime(args.threads)?;
    let trace = args.trace.as_deref().map(trace_file::read).transpose()?;
    let options = options(args)?;
    for target in options.targets.iter().filter(|target| target.system == System::Raftcache) {
        runtime.block_on(ports::check(&target.addrs, &target.security, port_of(target.via)))?;
    }
    if let Some(trace) = trace {
        let report = runtime.block_on(replay::run(&trace, &options))?;
        print!("{}", if json { format!("{}\n", report.to_json()) } else { report.to_string() });
        return Ok(ExitCode::SUCCESS);
    }
    let report = runtime.block_on(raftcache_loadgen::run(options))?;
    if let Some(path) = plot_path {
        std::fs::write(&path, plot::svg(&report, &render::utc(SystemClock.wall_ms()))?)
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    if json {
        println!("{}", report.to_json());
    } else {
        print!("{report}");
    }
    Ok(if report.errors() == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    #[test]
    fn a_trace_is_pipelined_and_excludes_generated_load() {
        let parse = |flag| Line::try_parse_from(["bench", "--trace=keys.txt", flag]);
        let via = |flag| options(parse(flag).unwrap().args).unwrap().targets[0].via;
        assert_eq!((via("--callers=8"), via("--target=redis")), (Via::Pipeline, Via::Resp));
        assert!(parse("--duration=5").is_err());
    }

    #[test]
    fn sizes_and_durations_may_have_units() {
        let read = |line: &str| {
            let options = options(Line::try_parse_from(line.split(' ')).unwrap().args).unwrap();
            (options.sizes.to_string(), options.warmup, options.duration)
        };
        let plain = read("bench --value-bytes 100 --warmup 0 --duration 30");
        assert_eq!(plain, ("100".to_owned(), time::secs(0), time::secs(30)));
        let units = read("bench --value-bytes 1k-8KiB --warmup 500ms --duration 2m");
        assert_eq!(units, ("1000-8192".to_owned(), time::ms(500), time::secs(120)));
        assert!(sizes("2MiB").is_err() && sizes("2kb-1kb").is_err());
    }
}
