//! A run: clients of every workload and faults at the same time, then the last reads, then the verdict.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, LineWriter};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use raftcache_client::shared::clock::now;
use raftcache_client::shared::task;
use raftcache_client::{Client, Options as ClientOptions, ScanOptions};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::check::{self, Judgement};
use crate::cluster::{Cluster, Node, Table};
use crate::foreign::{Foreign, Library};
use crate::history::{
    FAILED, Facts, History, Line, OUTAGE_MAX_US, Protocol, SCRIPT_WORKLOADS, WORK_UNTIL_US,
};
use crate::near_limit::{self, Pass};
use crate::nemesis::{self, Nemesis, Timing};
use crate::outages;
use crate::recopying;
use crate::shards;
use crate::spilling;
use crate::steady_leaders::Terms;
use crate::strategy;
use crate::upgrade;
use crate::wire::{Grpc, Http, Resp, Wire};
use crate::workloads::caller::{Book, Pace};
use crate::workloads::{Caller, Kind, capacity};

/// What to do.
#[derive(Clone, Debug)]
pub struct Plan {
    /// For how long clients work, faults included.
    pub time: Duration,
    /// What they do.
    pub workloads: Vec<Kind>,
    /// What happens meanwhile.
    pub nemeses: Vec<Nemesis>,
    /// A fault stands so long, and so long nothing happens between two.
    pub fault: (Duration, Duration),
    /// Faults that stand together, each of another kind.
    pub at_once: usize,
    /// Steps a second, of all processes together; most are one operation, some are a few.
    pub rate: f64,
    /// Processes of each workload.
    pub processes: usize,
    /// Decides what clients do and which faults come.
    pub seed: u64,
    /// Longest operation, attempts of the client included.
    pub deadline: Duration,
    /// Longest time for which a shard may answer nobody.
    pub outage_max: Option<Duration>,
    /// Whether clients try again under their request ids.
    pub retries: bool,
    /// The strategy for hot keys that is turned on.
    pub hot_keys: Option<String>,
    /// The nodes have compression and a disk tier, and the workloads must use both.
    pub tier: bool,
    /// Client libraries of others that work beside them.
    pub foreign: Vec<Library>,
    /// At least `resp.readonly_staleness` of the nodes.
    pub staleness: Duration,
    /// Longest search for an order, for each workload.
    pub check: Duration,
    /// Where the history goes.
    pub out: PathBuf,
}

/// How long a cluster may take to form, and to recover at the end.
const FORMS: Duration = Duration::from_secs(180);
/// How long the last reads may take.
const LAST: Duration = Duration::from_secs(120);

/// What came of it.
#[derive(Debug)]
pub struct Ended {
    /// All that happened.
    pub history: History,
    /// A verdict for each workload.
    pub judgements: Vec<Judgement>,
    pub path: PathBuf,
}

/// Runs it, and checks what clients saw.
///
/// # Errors
/// If the cluster does not form, or the history cannot be written. A run that has begun fails if a node ends by itself,
/// something cannot be done to it, or the cluster does not recover: then no workload is `valid`.
pub async fn run(plan: &Plan, cluster: &mut Cluster) -> anyhow::Result<Ended> {
    let count = cluster.nodes().len();
    ensure!(plan.at_once <= count, "--at-once: {} faults, but {count} nodes", plan.at_once);
    eprintln!("waiting for {}", cluster.describe());
    cluster.ready(FORMS).await?;
    let nodes = cluster.nodes();
    let (client, table) = (connect(plan, &nodes).await?, nodes[0].table().await?);
    std::fs::create_dir_all(&plan.out)?;
    let path = plan.out.join("history.jsonl");
    let file = File::create(&path).with_context(|| path.display().to_string())?;
    let first = table.clone();
    let book = Arc::new(Book::new(LineWriter::new(file), move |key| first.shard_of(key)));
    book.write(&Line::Run { run: facts(plan, cluster) });
    book.fact(SCRIPT_WORKLOADS, script_workloads(plan, &nodes, &client));
    if let Some(max) = plan.outage_max {
        book.fact(OUTAGE_MAX_US, json!(max.as_micros()));
    }
    let name = format!("jepsen-{:08x}", rand::random::<u32>());
    let target = (name.as_str(), &nodes[..], &table);
    let working = Box::pin(async {
        match plan.workloads.contains(&Kind::Capacity) {
            true => Box::pin(work_near_limit(plan, cluster, target, &client, &book)).await,
            false if plan.workloads.contains(&Kind::Follower) => {
                Box::pin(work_with_follower(plan, cluster, target, &client, &book)).await
            }
            false => work(plan, cluster, target, &client, &book).await,
        }
    });
    let working = Box::pin(spilling::exercise(plan.tier, &nodes, &book, working));
    let worked = strategy::exercise(plan.hot_keys.as_deref(), &nodes, &book, working).await;
    // What clients saw until then is checked all the same: it may show why.
    if let Err(error) = worked {
        eprintln!("the run failed: {error:#}");
        book.fact(FAILED, format!("{error:#}"));
    }
    if matches!(cluster, Cluster::Addresses(_) | Cluster::Compose(_)) {
        remove(&client, &name).await;
    }
    book.close().with_context(|| path.display().to_string())?;
    eprintln!("checking {}", path.display());
    let (history, judgements) = judge(&path, plan.check)?;
    Ok(Ended { history, judgements, path })
}

/// Reads a history and checks it.
///
/// # Errors
/// If the file cannot be read, or has lines that the format does not know.
pub fn judge(path: &Path, limit: Duration) -> anyhow::Result<(History, Vec<Judgement>)> {
    let said = || path.display().to_string();
    let file = File::open(path).with_context(said)?;
    let history = History::read(BufReader::new(file)).with_context(said)?;
    let mut judgements = check::check(&history, limit).with_context(said)?;
    outages::judge(&history, &mut judgements);
    Ok((history, judgements))
}

fn facts(plan: &Plan, cluster: &Cluster) -> Facts {
    let names = |all: &[Nemesis]| all.iter().map(ToString::to_string).collect::<Vec<_>>();
    let facts: [(&str, Value); 7] = [
        ("cluster", cluster.describe().into()),
        ("tls", cluster.nodes().iter().all(|node| node.clients.security.has_tls()).into()),
        ("seed", plan.seed.into()),
        ("nemeses", names(&plan.nemeses).into()),
        ("rate", plan.rate.into()),
        ("deadline_ms", json!(plan.deadline.as_millis())),
        ("client_retries", plan.retries.into()),
    ];
    facts.map(|(name, value)| (name.to_owned(), value)).into()
}

/// The workloads in which a script must succeed. Only Redis clients send scripts.
fn script_workloads(plan: &Plan, nodes: &[Node], client: &Client) -> Vec<String> {
    let is_resp = |number| wire(plan, nodes, client, number).protocol() == Protocol::Resp;
    let is_sent = (0..plan.processes).any(is_resp);
    let workloads = plan.workloads.iter().filter(|kind| is_sent && kind.has_scripts());
    workloads.map(ToString::to_string).collect()
}

async fn connect(plan: &Plan, nodes: &[Node]) -> anyhow::Result<Client> {
    let options = ClientOptions::new(nodes.iter().map(|node| node.grpc.clone()));
    let options = ClientOptions {
        deadline: plan.deadline,
        attempt: ClientOptions::new([""; 0]).attempt.min(plan.deadline),
        attempts_max: if plan.retries { options.attempts_max } else { 1 },
        ..options
    };
    Ok(Client::connect_with(options, nodes[0].clients.security.clone()).await?)
}

/// Clients and faults, until all is over and read a last time.
async fn work(
    plan: &Plan,
    cluster: &mut Cluster,
    (name, nodes, table): (&str, &[Node], &Table),
    client: &Client,
    book: &Arc<Book>,
) -> anyhow::Result<()> {
    let terms = Terms::if_steady(cluster, &plan.nemeses).await?;
    let start = |library: &Library| Foreign::start(*library, name, nodes, plan.deadline, book);
    let foreign = plan.foreign.iter().map(start).collect::<anyhow::Result<Vec<Foreign>>>()?;
    let ends = now() + plan.time;
    book.fact(WORK_UNTIL_US, json!(u128::from(book.now_us()) + plan.time.as_micros()));
    let processes = (plan.workloads.len() * plan.processes).max(1);
    let pause = Duration::from_secs_f64(processes as f64 / plan.rate);
    let together = plan.hot_keys.is_some();
    let Plan { staleness, tier: large_values, .. } = *plan;
    let is_at_level_6 = !plan.nemeses.contains(&Nemesis::Upgrade);
    let pace = Pace { ends, pause, together, staleness, is_at_level_6, large_values };
    let healed = watch::Sender::new(false);
    let mut working = Vec::new();
    let mut process = 0;
    for kind in &plan.workloads {
        let caller = |number| {
            process += 1;
            let wire = wire(plan, nodes, client, number);
            let who = (process, number, *kind);
            Caller::new(who, (wire, client.clone()), (pace, plan.seed), Arc::clone(book))
        };
        let callers: Vec<Caller> = (0..plan.processes).map(caller).collect();
        let (kind, name, mut whole) = (*kind, name.to_owned(), healed.subscribe());
        let table = table.clone();
        working.push(task::spawn("jepsen workload", async move {
            // An error means that nobody heals any more.
            let healed = async move { drop(whole.wait_for(|healed| *healed).await) };
            kind.run(callers, (&name, &table), healed).await
        }));
    }
    eprintln!("{processes} clients work for up to {:?}", plan.time);
    let (fault, calm) = plan.fault;
    let timing = Timing { fault, calm, at_once: plan.at_once, ends };
    let faults = nemesis::run(cluster, &plan.nemeses, timing, plan.seed, book).await;
    if !book.work_ended() {
        tokio::time::sleep_until(ends).await;
    }
    let whole = tokio::task::block_in_place(|| cluster.heal());
    let ready = cluster.ready(FORMS).await;
    eprintln!("last reads");
    healed.send_replace(true);
    let all = async {
        for work in &mut working {
            work.await?.context("a workload panicked")??;
        }
        anyhow::Ok(())
    };
    let read = tokio::time::timeout(LAST, all).await.context("the last reads are not all answered");
    working.iter().for_each(tokio::task::JoinHandle::abort);
    let foreign =
        tokio::task::block_in_place(|| foreign.into_iter().try_for_each(|one| one.finish(book)));
    let alive = tokio::task::block_in_place(|| cluster.alive());
    faults.and(whole).and(ready).and(alive).and(read.flatten()).and(foreign)?;
    if plan.nemeses.contains(&Nemesis::Upgrade) {
        upgrade::digests_agree(cluster).await?;
    }
    if let Some(terms) = terms {
        terms.expect_unchanged(nodes).await?;
    }
    shards::expect_splits(cluster, book).await
}

/// [`work`] in a cluster that is filled before, and whose backup is restored and read afterwards.
async fn work_near_limit(
    plan: &Plan,
    cluster: &mut Cluster,
    (name, nodes, table): (&str, &[Node], &Table),
    client: &Client,
    book: &Arc<Book>,
) -> anyhow::Result<()> {
    let tags = capacity::tags(table)?;
    let keys = || capacity::Clients::new(&format!("{name}:{}", Kind::Capacity), &tags);
    let pace = Pace {
        ends: now(),
        pause: Duration::ZERO,
        together: false,
        staleness: plan.staleness,
        is_at_level_6: true,
        large_values: false,
    };
    // Their numbers follow those of the processes of `work`.
    let mut process = u32::try_from(plan.processes)?;
    let mut callers = |nodes: &[Node], client: &Client| {
        let caller = |number| {
            process += 1;
            let (who, wire) =
                ((process, number, Kind::Capacity), wire(plan, nodes, client, number));
            Caller::new(who, (wire, client.clone()), (pace, plan.seed), Arc::clone(book))
        };
        Vec::from_iter((0..near_limit::PROCESSES).map(caller))
    };
    eprintln!("{} clients fill the cluster", near_limit::PROCESSES);
    near_limit::every_key(Pass::Fill, keys(), callers(nodes, client)).await?;
    let work = Box::pin(work(plan, cluster, (name, nodes, table), client, book));
    let (worked, moves) = near_limit::count_moves(nodes, table.clone(), &tags, work).await;
    eprintln!("large hash tags changed their shard {moves} times");
    book.fact("tag_moves", moves);
    worked?;
    let mut copy = near_limit::restored_copy(cluster, book).await?;
    let nodes = copy.nodes();
    let readers = callers(&nodes, &connect(plan, &nodes).await?);
    near_limit::every_key(Pass::ReadRestored, keys(), readers).await?;
    copy.alive()?;
    // A cluster that refuses every order evicts nothing, and proves nothing.
    ensure!(moves > 0 || !plan.nemeses.contains(&Nemesis::Shards), "no large hash tag has moved");
    Ok(())
}

/// [`work`] in a cluster whose follower is read meanwhile.
async fn work_with_follower(
    plan: &Plan,
    cluster: &mut Cluster,
    (name, nodes, table): (&str, &[Node], &Table),
    client: &Client,
    book: &Arc<Book>,
) -> anyhow::Result<()> {
    let mut follower = recopying::launch(cluster).await?;
    let its_nodes = follower.nodes();
    let its_client = connect(plan, &its_nodes).await?;
    let pace = Pace {
        ends: now() + plan.time,
        pause: recopying::PAUSE,
        together: false,
        staleness: plan.staleness,
        is_at_level_6: true,
        large_values: false,
    };
    // Their numbers follow those of the processes of `work`.
    let mut process = u32::try_from(plan.workloads.len() * plan.processes)?;
    let mut caller = |nodes: &[Node], client: &Client, number| {
        process += 1;
        let (who, wire) = ((process, number, Kind::Follower), wire(plan, nodes, client, number));
        Caller::new(who, (wire, client.clone()), (pace, plan.seed), Arc::clone(book))
    };
    let mut writer = caller(nodes, client, 0);
    let readers = (0..plan.processes).map(|number| caller(&its_nodes, &its_client, number));
    let (worked, copied) = tokio::join!(
        Box::pin(work(plan, cluster, (name, nodes, table), client, book)),
        Box::pin(recopying::exercise((nodes, &follower), &mut writer, readers.collect(), book))
    );
    worked.and(copied)?;
    recopying::converge(&mut writer, &mut caller(&its_nodes, &its_client, 0)).await?;
    follower.alive()
}

/// Protocols take turns, and so do nodes.
fn wire(plan: &Plan, nodes: &[Node], client: &Client, number: usize) -> Wire {
    let node = &nodes[(number / 3 + number) % nodes.len()];
    match (number % 3, &node.resp) {
        (1, Some(resp)) => Wire::Resp(Resp::new(resp, &node.clients.security, plan.deadline)),
        (2, _) => Wire::Http(Http::new(node, plan.deadline, plan.retries)),
        _ => Wire::Grpc(Grpc(client.clone())),
    }
}

/// Leaves nothing of ours in a cluster that goes on. Locks expire by themselves.
async fn remove(client: &Client, name: &str) {
    let pattern = Some(format!("*{name}:*").into());
    let options = ScanOptions { pattern, count: 1_000, ..ScanOptions::default() };
    let mut left: BTreeMap<String, usize> = BTreeMap::new();
    match client.scan(options).all().await {
        Ok(keys) => {
            for key in keys {
                if let Err(error) = client.delete(&key).await
                    && error.reason != "wrong_kind"
                {
                    *left.entry(error.reason).or_default() += 1;
                }
            }
        }
        Err(error) => eprintln!("keys that begin with {name} are left: {error}"),
    }
    for (reason, count) in left {
        eprintln!("{count} keys that begin with {name} are left: {reason}");
    }
}
