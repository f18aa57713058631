//! `raftcache-jepsen`: see `docs/guide/fault-tests.md`.
#![forbid(unsafe_code)]

use std::cmp::Reverse;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::error::ErrorKind;
use clap::{ArgGroup, Args, Parser, Subcommand};
use raftcache_jepsen::check::{Judgement, Told, overall};
use raftcache_jepsen::cluster::{
    ClientSettings, Cluster, Compose, Node, Processes, SecurityArgs, Shape, Table,
};
use raftcache_jepsen::foreign::Library;
use raftcache_jepsen::history::History;
use raftcache_jepsen::nemesis::Nemesis;
use raftcache_jepsen::report::numbers::{Numbers, longest_wait_us};
use raftcache_jepsen::run::{Ended, Plan, judge, run};
use raftcache_jepsen::strategy::STRATEGIES;
use raftcache_jepsen::workloads::{Kind, capacity};
use raftcache_jepsen::{binary, demo, nemesis, report, upgrade};

/// Faults that are told with their longest gap.
const FAULTS_TOLD: usize = 12;
/// Default of `--time`.
const TIME: Duration = Duration::from_secs(60);
/// Default of `--time` for an upgrade, which ends by itself.
const UPGRADE_TIME: Duration = Duration::from_secs(1200);

/// Tests a raftcache cluster under faults, and checks what its clients saw.
///
/// Exit codes: 0 valid, 1 invalid, 2 wrong arguments, 3 no verdict.
#[derive(Debug, Parser)]
#[command(name = "raftcache-jepsen", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Put clients and faults on a cluster, check what the clients saw, and write a report.
    Run(Box<RunArgs>),
    /// Watch a cluster whose nodes come, are drained, die, get new disks and go, while clients write.
    Demo {
        /// The server to start; by default the one beside this program, or what cargo builds.
        #[arg(long)]
        binary: Option<PathBuf>,
    },
    /// Check a history, whoever wrote it.
    Check {
        /// One JSON object a line; docs/guide/fault-tests.md describes them.
        history: PathBuf,
        /// Longest search for an order, for each workload.
        #[arg(long, default_value = "60s", value_parser = duration)]
        limit: Duration,
    },
    /// Check a history, and write one page of HTML about it.
    Report {
        /// As of `check`.
        history: PathBuf,
        /// Where the page goes.
        #[arg(long, short, default_value = "report.html")]
        output: PathBuf,
        /// As of `check`.
        #[arg(long, default_value = "60s", value_parser = duration)]
        limit: Duration,
    },
}

#[derive(Debug, Args)]
struct RunArgs {
    /// How long clients work, faults included; by default 60s. The nemesis `upgrade` ends with its last step, and this is
    /// its limit; by default 20m.
    #[arg(long, value_parser = duration)]
    time: Option<Duration>,
    /// What clients do: names with commas, or `all`. `capacity` is not among `all`: it goes alone, and fills a small cluster
    /// that is started here. Nor are `workers` and `consumers`, or `follower`, which starts a second cluster. `cross` means
    /// `cross-*` but `cross-full`, which goes alone, as `full-order` does.
    /// `all,cross` means both sets. `give-up` is in neither.
    #[arg(long, default_value = "all", value_parser = workloads)]
    workload: Several<Kind>,
    /// What happens to the nodes, in turn: names with commas, `all` or `none`. By default all, and nothing where
    /// only --addr is given. `shards` (they come, are split and go) goes beside the others, on any cluster. On a cluster that
    /// is started here there are `slow` and `lossy` (links), `throttle` (a node gets a tenth of its time), `damage` (to the
    /// files of a node), `disk` (full), `slow-disk`, `hung-disk`, `clock` and, alone, `nodes`
    /// (they come, are drained, die, get new disks and go).
    /// `reset`, `reset-refuse` and `reset-one-sided` end the peer connections of a living leader there.
    /// `leases` turns lease reads on and off there, node by node, beside the others.
    /// `upgrade` needs --old-binary, and goes alone or with `kill`, `partition` and `pause`.
    #[arg(long, value_parser = nemeses)]
    nemesis: Option<Several<Nemesis>>,
    /// How long a fault stands.
    #[arg(long, default_value = "5s", value_parser = duration)]
    fault: Duration,
    /// How long nothing happens between two faults.
    #[arg(long, default_value = "4s", value_parser = duration)]
    calm: Duration,
    /// Faults that stand together, each of another kind and at another node. Two of three nodes are then away at times:
    /// a cluster in `memory` durability may lose all keys.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=9))]
    at_once: u16,
    /// Steps of clients a second, all together.
    #[arg(long, default_value_t = 300.0, value_parser = rate)]
    rate: f64,
    /// Processes of each workload; protocols and nodes take turns.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u16).range(1..=100))]
    processes: u16,
    /// Decides what clients do and which faults come. By default drawn, and printed.
    #[arg(long)]
    seed: Option<u64>,
    /// Longest operation, with all attempts of the client.
    #[arg(long, default_value = "3s", value_parser = duration)]
    deadline: Duration,
    /// The run is invalid if a shard answers nobody for longer. For idle machines, and faults that leave a majority.
    #[arg(long, value_parser = duration)]
    outage_max: Option<Duration>,
    /// Clients do not try again.
    #[arg(long)]
    no_retries: bool,
    /// Turns this strategy on for all busy keys of the new processes. The run fails if it is never used.
    #[arg(long, value_name = "STRATEGY", value_parser = STRATEGIES.map(|(name, _)| name))]
    #[arg(conflicts_with_all = ["addr", "compose_project", "old_binary"])]
    hot_keys: Option<String>,
    /// Gives the new processes compression and a tiny disk tier, and writes large values. The run fails unless both are used.
    #[arg(long, conflicts_with_all = ["addr", "compose_project", "old_binary"])]
    tier: bool,
    /// redis-py does the workload `counter` too, on keys of its own.
    #[arg(long)]
    redis_py: bool,
    /// The same with grpcio.
    #[arg(long)]
    grpcio: bool,
    /// `resp.readonly_staleness` of the nodes, or more.
    #[arg(long, default_value = "5s", value_parser = duration)]
    readonly_staleness: Duration,
    /// Longest search for an order, for each workload.
    #[arg(long, default_value = "60s", value_parser = duration)]
    limit: Duration,
    /// Directory for history.jsonl and report.html.
    #[arg(long, default_value = "run/jepsen")]
    out: PathBuf,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Which cluster. Without --addr and --compose-project one of processes is started, and stopped at the end.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("running").args(["addr", "compose_project"]).multiple(true))]
struct ClusterArgs {
    /// gRPC addresses of nodes that run already, with commas. Nothing is done to them, unless --compose-project names
    /// their containers.
    #[arg(long, value_delimiter = ',')]
    addr: Vec<String>,
    /// Their addresses for Redis clients, in the order of their node ids; without them those are left out.
    #[arg(long, value_delimiter = ',', requires = "addr")]
    resp: Vec<String>,
    /// A project of Docker Compose that runs already: its containers are killed, paused and cut off. Without --addr
    /// clients use the ports that they publish on this machine.
    #[arg(long)]
    compose_project: Option<String>,
    /// The server to start; by default the one beside this program, or what cargo builds.
    #[arg(long)]
    binary: Option<PathBuf>,
    /// The server of the release before, for the nemesis `upgrade`: the nodes start on it.
    #[arg(long)]
    old_binary: Option<PathBuf>,
    /// Keeps the default log size in an upgrade in memory durability, so that snapshots pass between the builds.
    /// The replay of old entries is then not checked.
    #[arg(long, requires = "old_binary")]
    default_log_size: bool,
    /// Nodes to start.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: u16,
    /// Shards of the cluster that is started.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u16).range(1..=1024))]
    shards: u16,
    /// The cluster that is started begins with one shard, and must split by itself. For workloads within one slot.
    #[arg(long, conflicts_with_all = ["running", "shards", "old_binary", "tier"])]
    auto_shards: bool,
    /// The cluster that is started sets no number of shards, and must gather its slots. For the workload cross.
    #[arg(long, conflicts_with_all = ["running", "shards", "auto_shards", "old_binary", "tier"])]
    gather: bool,
    /// Durability of the cluster that is started.
    #[arg(long, default_value = "wal", value_parser = ["memory", "wal", "wal-async"])]
    durability: String,
    /// The cluster that is started serves linearizable reads by the leader's lease.
    #[arg(long, conflicts_with = "running")]
    lease_reads: bool,
    #[command(flatten)]
    security: SecurityArgs,
}

/// Names with commas.
#[derive(Clone, Debug)]
struct Several<T>(Vec<T>);

fn several<T: clap::ValueEnum>(text: &str) -> Result<Several<T>, String> {
    let all = T::value_variants().to_vec();
    match text {
        "all" => Ok(Several(all)),
        "none" => Ok(Several(Vec::new())),
        _ => text
            .split(',')
            .map(|name| T::from_str(name, false))
            .collect::<Result<_, _>>()
            .map(Several)
            .map_err(|error| {
                let names = all.iter().filter_map(T::to_possible_value);
                let names: Vec<String> = names.map(|name| name.get_name().to_owned()).collect();
                format!("{error}; there are {}, all and none", names.join(", "))
            }),
    }
}

/// `all` are those that go on any cluster of ours, together.
fn nemeses(text: &str) -> Result<Several<Nemesis>, String> {
    if text == "all" { Ok(Several(Nemesis::USUAL.to_vec())) } else { several(text) }
}

fn workloads(text: &str) -> Result<Several<Kind>, String> {
    Kind::set_named(text).map_or_else(|| several(text), |set| Ok(Several(set)))
}

fn duration(text: &str) -> Result<Duration, String> {
    let unit = text.trim_start_matches(|c: char| c.is_ascii_digit());
    let number = text[..text.len() - unit.len()].parse::<u64>();
    let ms = match unit {
        "ms" => Some(1),
        "s" => Some(1_000),
        "m" => Some(60_000),
        "h" => Some(3_600_000),
        _ => None,
    };
    let time = number.ok().zip(ms).and_then(|(number, ms)| number.checked_mul(ms));
    match time {
        Some(ms @ 1..=86_400_000) => Ok(Duration::from_millis(ms)),
        _ => Err("a whole number with ms, s, m or h, at most a day, for example 60s".to_owned()),
    }
}

fn rate(text: &str) -> Result<f64, String> {
    let rate = text.parse().ok().filter(|rate| (0.1..=100_000.0).contains(rate));
    rate.ok_or_else(|| "a number from 0.1 to 100000".to_owned())
}

impl RunArgs {
    /// Refuses flags that do not go together, before a cluster is started or touched.
    fn check(&self, nemeses: &[Nemesis]) -> Result<(), String> {
        let of_nodes = nemesis::of_nodes(nemeses);
        if (!of_nodes.is_empty() || nemeses.contains(&Nemesis::Leases))
            && !self.cluster.takes_faults()
        {
            return Err("--nemesis: nothing can be done to nodes that somebody else runs; give \
                        --compose-project, or --nemesis none or shards"
                .to_owned());
        }
        let (containers, at_once) =
            (self.cluster.compose_project.is_some(), usize::from(self.at_once));
        if let Some(kind) = nemeses.iter().find(|kind| containers && kind.needs_processes()) {
            return Err(format!(
                "--nemesis: {kind} goes only without --addr and --compose-project"
            ));
        }
        if nemeses.contains(&Nemesis::Nodes) && nemeses.len() > 1 {
            return Err("--nemesis: nodes goes alone".to_owned());
        }
        if at_once > of_nodes.len().max(1) {
            return Err(format!("--at-once: {at_once} faults need as many nemeses beside shards"));
        }
        if !containers && self.at_once > self.cluster.nodes {
            return Err(format!("--at-once: {at_once} faults need as many --nodes"));
        }
        Ok(())
    }

    /// The keys of `capacity` are sized for one shape of cluster, and must not meet anybody's data.
    fn check_capacity(&self, kind: Kind, nemeses: &[Nemesis]) -> Result<(), String> {
        let ClusterArgs { addr, compose_project, nodes, shards, .. } = &self.cluster;
        if self.tier {
            return Err(format!("--tier: compressed values do not fill the cluster of {kind}"));
        }
        if self.workload.0.len() > 1 || self.redis_py || self.grpcio {
            return Err(format!("--workload: {kind} goes alone"));
        }
        if !addr.is_empty() || compose_project.is_some() {
            return Err(format!(
                "--workload: {kind} fills a cluster, and goes only without --addr and --compose-project"
            ));
        }
        if *shards != capacity::SHARDS
            || self.cluster.auto_shards
            || *nodes > 3
            || nemeses.contains(&Nemesis::Nodes)
        {
            return Err(format!(
                "--workload: {kind} needs {} shards on at most 3 nodes, without the nemesis nodes",
                capacity::SHARDS
            ));
        }
        Ok(())
    }

    fn check_upgrade(&self, nemeses: &[Nemesis]) -> Result<(), String> {
        let ClusterArgs { addr, compose_project, old_binary, nodes, .. } = &self.cluster;
        let fits = |kind: &Nemesis| *kind == Nemesis::Upgrade || upgrade::COMPANIONS.contains(kind);
        if !nemeses.contains(&Nemesis::Upgrade) {
            return match old_binary {
                Some(_) => Err("--old-binary: goes only with --nemesis upgrade".to_owned()),
                None => Ok(()),
            };
        }
        if !addr.is_empty() || compose_project.is_some() {
            return Err(
                "--nemesis: upgrade goes only without --addr and --compose-project".to_owned()
            );
        }
        if !nemeses.iter().all(fits) || self.at_once > 1 {
            return Err(
                "--nemesis: upgrade goes only with kill, partition and pause, one at a time"
                    .to_owned(),
            );
        }
        if self.cluster.security.tls {
            return Err("--tls: the nemesis upgrade has no TLS".to_owned());
        }
        if *nodes < upgrade::NODES_MIN {
            return Err(format!("--nodes: upgrade needs at least {}", upgrade::NODES_MIN));
        }
        if self.workload.0.contains(&Kind::Capacity) {
            return Err("--workload: capacity does not go with the nemesis upgrade".to_owned());
        }
        match old_binary {
            Some(path) if path.is_file() => Ok(()),
            Some(path) => Err(format!("--old-binary: there is no file {}", path.display())),
            None => Err("--nemesis: upgrade needs --old-binary".to_owned()),
        }
    }

    fn plan(&self) -> Result<Plan, String> {
        let nemeses = self.nemesis.clone();
        let usual = || self.cluster.takes_faults().then(|| Several(Nemesis::USUAL.to_vec()));
        let nemeses = nemeses.or_else(usual).map(|all| all.0).unwrap_or_default();
        self.check_upgrade(&nemeses)?;
        self.check(&nemeses)?;
        if let Some(kind) = self.workload.0.iter().find(|kind| kind.fills_cluster()) {
            self.check_capacity(*kind, &nemeses)?;
        }
        let time = if nemeses.contains(&Nemesis::Upgrade) { UPGRADE_TIME } else { TIME };
        Ok(Plan {
            time: self.time.unwrap_or(time),
            workloads: self.workload.0.clone(),
            nemeses,
            fault: (self.fault, self.calm),
            at_once: usize::from(self.at_once),
            rate: self.rate,
            processes: usize::from(self.processes),
            seed: self.seed.unwrap_or_else(|| u64::from(rand::random::<u32>())),
            deadline: self.deadline,
            outage_max: self.outage_max,
            retries: !self.no_retries,
            hot_keys: self.hot_keys.clone(),
            tier: self.tier,
            foreign: [(self.redis_py, Library::RedisPy), (self.grpcio, Library::Grpcio)]
                .into_iter()
                .filter_map(|(asked, library)| asked.then_some(library))
                .collect(),
            staleness: self.readonly_staleness,
            check: self.limit,
            out: self.out.clone(),
        })
    }
}

impl ClusterArgs {
    fn takes_faults(&self) -> bool {
        self.addr.is_empty() || self.compose_project.is_some()
    }

    /// A cluster that is started here has settings of its own.
    fn client_settings(&self) -> Result<ClientSettings, String> {
        if self.addr.is_empty() && self.compose_project.is_none() {
            return Ok(ClientSettings::default());
        }
        ClientSettings::of_running(&self.security).map_err(|error| error.to_string())
    }

    /// The nodes that --addr leads to.
    async fn nodes(&self, clients: &Arc<ClientSettings>) -> anyhow::Result<Option<Vec<Node>>> {
        let Some(first) = self.addr.first() else { return Ok(None) };
        let mut nodes: Vec<Node> = Table::ask(first, &clients.security).await?.nodes(clients);
        if !self.resp.is_empty() && self.resp.len() != nodes.len() {
            bail!("--resp: {} addresses for {} nodes", self.resp.len(), nodes.len());
        }
        for (node, resp) in nodes.iter_mut().zip(&self.resp) {
            node.resp = Some(resp.clone());
        }
        Ok(Some(nodes))
    }

    /// One that suits the faults and workloads of the plan, if it is started here.
    async fn cluster(&self, plan: &Plan, clients: &Arc<ClientSettings>) -> anyhow::Result<Cluster> {
        let Plan { nemeses, workloads, .. } = plan;
        let nodes = self.nodes(clients).await?;
        if let Some(project) = &self.compose_project {
            return Ok(Cluster::Compose(Compose::find(project, nodes, clients)?));
        }
        if let Some(nodes) = nodes {
            return Ok(Cluster::Addresses(nodes));
        }
        let adds = nemeses.contains(&Nemesis::Nodes) || nemeses.contains(&Nemesis::Upgrade);
        let capacity = workloads.iter().find_map(|kind| kind.limits());
        let reads = self.lease_reads.then(|| "linearizable_reads = \"lease\"\n".to_owned());
        // Such a run takes every election for a failure.
        let steady = (*nemeses == [Nemesis::Reset]).then(|| "spread_by_load = false\n".to_owned());
        let shape = Shape {
            binary: binary::find(self.binary.as_deref())?,
            old_binary: self.old_binary.as_deref().map(Path::canonicalize).transpose()?,
            nodes: usize::from(self.nodes),
            spares: if adds { demo::SPARES } else { 0 },
            shards: if self.auto_shards {
                Shape::AUTO_SHARDS
            } else if self.gather {
                Shape::UNSET_SHARDS
            } else {
                self.shards
            },
            limits: Some(reads.into_iter().chain(steady).chain(capacity).collect()),
            default_log_size: self.default_log_size,
            durability: self.durability.clone(),
            own_clocks: nemeses.contains(&Nemesis::Clock),
            tls: self.security.tls,
            password: self.security.with_password,
            tier: plan.tier,
        };
        Ok(Cluster::Processes(Processes::launch(shape).await?))
    }
}

/// Says what came of it, and its exit code.
fn tell(history: &History, judgements: &[Judgement]) -> ExitCode {
    for judgement in judgements {
        println!("{}", Told(history, judgement));
    }
    let numbers = Numbers::new(history);
    let gaps = numbers.shards.iter().map(|(shard, of)| (shard, of.gap.length_us()));
    if let Some((shard, gap)) = gaps.max_by_key(|gap| gap.1) {
        println!("longest time without an answer: {:.2} s, shard {shard}", gap as f64 / 1e6);
    }
    println!("longest wait of a client: {:.2} s", longest_wait_us(history) as f64 / 1e6);
    let mut faults: Vec<_> = history.faults.iter().zip(&numbers.faults).collect();
    faults.retain(|_| !numbers.shards.is_empty());
    faults.sort_by_key(|(_, gap)| Reverse(gap.length_us()));
    for (fault, gap) in faults.into_iter().take(FAULTS_TOLD) {
        println!("{:6.2} s while {fault}", gap.length_us() as f64 / 1e6);
    }
    let verdict = overall(judgements);
    println!("{verdict}");
    match verdict {
        "valid" => ExitCode::SUCCESS,
        "invalid" => ExitCode::from(1),
        _ => ExitCode::from(3),
    }
}

fn write(page: &Path, history: &History, judgements: &[Judgement]) -> anyhow::Result<()> {
    let text = report::page(history, judgements);
    std::fs::write(page, text).with_context(|| page.display().to_string())?;
    eprintln!("report: {}", page.display());
    Ok(())
}

async fn run_it(args: &RunArgs) -> anyhow::Result<ExitCode> {
    let wrong = |why| clap::Error::raw(ErrorKind::ArgumentConflict, format!("{why}\n")).exit();
    let checked = args.plan().and_then(|plan| Ok((plan, args.cluster.client_settings()?)));
    let (plan, clients) = checked.unwrap_or_else(wrong);
    eprintln!("seed {}", plan.seed);
    let mut cluster = args.cluster.cluster(&plan, &Arc::new(clients)).await?;
    let ended = run(&plan, &mut cluster).await;
    let valid = matches!(&ended, Ok(ended) if overall(&ended.judgements) == "valid");
    if let Cluster::Processes(processes) = &mut cluster {
        let panics = processes.panics();
        panics.iter().for_each(|panic| eprintln!("{panic}"));
        if !valid || !panics.is_empty() {
            processes.keep_files();
            eprintln!("logs and data of the nodes: {}", processes.dir().display());
        }
    }
    let Ended { history, judgements, path } = ended?;
    write(&path.with_file_name("report.html"), &history, &judgements)?;
    Ok(tell(&history, &judgements))
}

async fn command(cli: Cli) -> anyhow::Result<ExitCode> {
    match cli.command {
        // Whoever ends it gets everything cleaned up: the cluster is dropped with the run.
        Command::Run(args) => tokio::select! {
            ended = run_it(&args) => ended,
            signal = ended_by_signal() => bail!("ended by {}", signal?),
        },
        Command::Demo { binary } => tokio::select! {
            ended = demo::run(binary::find(binary.as_deref())?) => ended,
            signal = ended_by_signal() => bail!("ended by {}", signal?),
        },
        Command::Check { history, limit } => {
            let (history, judgements) = judge(&history, limit)?;
            Ok(tell(&history, &judgements))
        }
        Command::Report { history, output, limit } => {
            let (history, judgements) = judge(&history, limit)?;
            write(&output, &history, &judgements)?;
            Ok(tell(&history, &judgements))
        }
    }
}

async fn ended_by_signal() -> std::io::Result<&'static str> {
    use tokio::signal::unix::{SignalKind, signal};
    let (mut int, mut term) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    Ok(tokio::select! {
        _ = int.recv() => "SIGINT",
        _ = term.recv() => "SIGTERM",
    })
}

#[tokio::main]
async fn main() -> ExitCode {
    match command(Cli::parse()).await {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(3)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_that_make_no_sense_are_refused() {
        assert_eq!(duration("90s"), Ok(Duration::from_secs(90)));
        assert!(
            ["90", "s", "1d", "0s", "-1s", "25h", "999999999999999999h"]
                .iter()
                .all(|text| duration(text).is_err())
        );
        assert!(rate("0").is_err() && rate("NaN").is_err() && rate("20").is_ok());
        let wrong = several::<Nemesis>("kill,rain").unwrap_err();
        let known = "kill, restart, pause, partition, slow, lossy, reset, reset-refuse, reset-one-sided, \
                     throttle, damage, disk, slow-disk, hung-disk, clock, nodes, shards, leases, upgrade";
        assert!(wrong.ends_with(&format!("there are {known}, all and none")), "{wrong}");
        let run =
            |args: &[&str]| Cli::try_parse_from([&["raftcache-jepsen", "run"], args].concat());
        assert!(run(&["--resp", "a:1"]).is_err());
        assert!(run(&["--tls"]).is_ok() && run(&["--cacert", "ca.crt"]).is_err());
        let secured = run(&["--compose-project", "p", "--password", "sesame"]).unwrap();
        assert!(!format!("{secured:?}").contains("sesame"));
    }

    #[test]
    fn an_upgrade_needs_an_old_binary_and_processes() {
        let old = std::env::current_exe().unwrap();
        let plan = |args: &str| {
            let args =
                args.split(' ').map(|arg| if arg == "OLD" { old.to_str().unwrap() } else { arg });
            let cli = Cli::parse_from(["raftcache-jepsen", "run"].into_iter().chain(args));
            let Command::Run(args) = cli.command else { panic!("it is a run") };
            args.plan()
        };
        assert_eq!(plan("--nemesis upgrade,kill --old-binary OLD").unwrap().time, UPGRADE_TIME);
        assert!(!plan("--nemesis all").unwrap().nemeses.contains(&Nemesis::Upgrade));
        for (args, why) in [
            ("--nemesis upgrade", "needs --old-binary"),
            ("--nemesis upgrade --old-binary no/such", "no file no/such"),
            ("--old-binary OLD", "only with --nemesis upgrade"),
            ("--nemesis upgrade --old-binary OLD --addr a:1", "only without --addr"),
            ("--nemesis upgrade --old-binary OLD --compose-project p", "only without --addr"),
            ("--nemesis upgrade,damage --old-binary OLD", "only with kill"),
            ("--nemesis upgrade --old-binary OLD --nodes 2", "at least 3"),
            ("--nemesis upgrade --old-binary OLD --tls", "has no TLS"),
            ("--nemesis upgrade --old-binary OLD --workload capacity", "capacity"),
        ] {
            assert!(plan(args).unwrap_err().contains(why), "{args}");
        }
    }

    #[test]
    fn nothing_is_done_to_nodes_of_others_by_default() {
        let plan = |args: &[&str]| {
            let cli = Cli::parse_from([&["raftcache-jepsen", "run"], args].concat());
            let Command::Run(args) = cli.command else { panic!("it is a run") };
            args.plan().unwrap()
        };
        assert_eq!(plan(&[]).nemeses, Nemesis::USUAL);
        assert!(!plan(&["--addr", "a:1"]).workloads.contains(&Kind::Capacity));
        assert!(plan(&["--addr", "a:1"]).nemeses.is_empty());
        assert_eq!(plan(&["--addr", "a:1", "--compose-project", "p"]).nemeses, Nemesis::USUAL);
        assert_eq!(plan(&["--nemesis", "kill,pause"]).nemeses, [Nemesis::Kill, Nemesis::Pause]);
    }
}
