//! One run: form, work under faults, heal, demand liveness, compare replicas, check the history.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::random::Random;
use raftcache_base::runtime::task;
use raftcache_core::testing::mutant::disable;
use raftcache_core::testing::probe::Probe;
use raftcache_core::testing::{probe, tiny};
use raftcache_core::types::{GroupId, NodeId};
use raftcache_raft::runtime::seed_thread;
use raftcache_service::ReplicaStatus;
use tokio_util::sync::CancellationToken;

use crate::book::{Book, Counts};
use crate::client::Client;
use crate::cluster::Cluster;
use crate::nemesis::{self, Happened, Nemesis};
use crate::plan::{Bug, Plan};

/// Virtual time in which a healthy cluster must form, or serve again.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The clients of a run go on after its faults until so many of their operations have succeeded.
const ANSWERED_MIN: u64 = 80;

/// Virtual time in which a healthy majority must serve without the rest: a few elections.
const FAILOVER: Duration = Duration::from_secs(10);

/// Virtual time in which a routing table must reach every node of a healthy cluster.
const TABLE_ARRIVES: Duration = Duration::from_secs(3);

thread_local! {
    static PANICS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// What a run came to.
#[derive(Debug, Default)]
pub struct Outcome {
    pub seed: u64,
    /// What was violated; empty if nothing.
    pub violations: Vec<String>,
    pub counts: Counts,
    pub checked: usize,
    pub faults: u64,
    /// Since the cluster has formed.
    pub elections: u64,
    /// Rare states that were reached.
    pub reached: BTreeMap<Probe, u64>,
    pub virtual_ms: u64,
    pub trace: u64,
    pub lines: Vec<String>,
}

/// Remembers the panics of this thread's tasks, which openraft and tokio keep to themselves.
pub fn watch_panics() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            PANICS.with(|panics| panics.borrow_mut().push(info.to_string()));
            before(info);
        }));
    });
}

/// Prints what the nodes log, if `RUST_LOG` asks for it.
fn show_logs() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    if std::env::var_os("RUST_LOG").is_some() {
        let filter = tracing_subscriber::EnvFilter::from_default_env();
        ONCE.call_once(|| {
            tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false).init()
        });
    }
}

/// Does `work` in this thread under virtual time. Also gives the panics of its tasks.
pub fn in_virtual_time<F: Future>(seed: u64, work: F) -> (F::Output, Vec<String>) {
    watch_panics();
    show_logs();
    PANICS.with(|panics| panics.borrow_mut().clear());
    seed_thread(seed);
    drop(probe::take());
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true);
    let runtime = builder.build().expect("a runtime without a driver for sockets");
    let outcome = runtime.block_on(work);
    // Everything ends here, so that a panic while it ends is seen as well.
    drop(runtime);
    let panics = PANICS.with(|panics| std::mem::take(&mut *panics.borrow_mut()));
    (outcome, panics.into_iter().map(|text| format!("panic: {text}")).collect())
}

/// Three seeds in seven have tiny parts, pages and budgets. No other choice of a plan has that period.
fn has_tiny_sizes(seed: u64) -> bool {
    matches!(seed % 7, 2 | 4 | 6)
}

/// As `in_virtual_time`. With some seeds, ordinary requests take the paths of large ones.
pub fn with_seeded_sizes<F: Future>(seed: u64, work: F) -> (F::Output, Vec<String>) {
    let _tiny = has_tiny_sizes(seed).then(tiny::enable);
    in_virtual_time(seed, work)
}

/// Runs `test` on a started cluster under virtual time. No task may panic.
pub fn simulate<T>(plan: Plan, test: impl AsyncFnOnce(Arc<Cluster>) -> T) -> T {
    let seed = plan.seed;
    let run = async { test(started(plan).await.expect("the cluster forms")).await };
    let (outcome, panics) = in_virtual_time(seed, Box::pin(run));
    assert!(panics.is_empty(), "seed {seed}: {panics:?}");
    outcome
}

/// `SEED` alone, or the first seeds: as many as the variable `count` says, else `default`.
pub fn first_seeds(count: &str, default: u64) -> Vec<u64> {
    let all = || Vec::from_iter(1..=crate::env(count).unwrap_or(default));
    crate::env("SEED").map_or_else(all, |seed| vec![seed])
}

/// Tries all cases in two threads side by side: what `run` gives are violations and panics, and there must be none.
pub fn try_all<C: Copy + Debug + Sync>(
    cases: &[C],
    run: impl Fn(C) -> (Vec<String>, Vec<String>) + Sync,
) {
    let (next, failures) = (Mutex::new(cases.iter()), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                loop {
                    let Some(case) = next.lock().next() else { return };
                    let (mut violations, panics) = run(*case);
                    violations.extend(panics);
                    if !violations.is_empty() {
                        failures.lock().push(format!("{case:?}: {violations:#?}"));
                    }
                }
            });
        }
    });
    let failures = failures.into_inner();
    assert!(failures.is_empty(), "{} of {}:\n{}", failures.len(), cases.len(), failures.join("\n"));
}

/// Runs a plan in this thread.
pub fn run(plan: Plan, keep_lines: bool) -> Outcome {
    let _out: Vec<_> = plan.bug.takes_out().iter().map(|which| disable(*which)).collect();
    let seed = plan.seed;
    // A mutant must be found within its seeds, and none of them needs a large request.
    let _tiny = (plan.bug == Bug::None && has_tiny_sizes(seed)).then(tiny::enable);
    // A panic of the run itself is a violation of this seed, and the next seed goes on.
    let drive = AssertUnwindSafe(Box::pin(drive(plan, keep_lines))).catch_unwind();
    let (outcome, panics) = in_virtual_time(seed, drive);
    let mut outcome = outcome.unwrap_or_else(|_| Outcome { seed, ..Outcome::default() });
    outcome.reached = probe::take();
    outcome.violations.extend(panics);
    outcome
}

async fn drive(plan: Plan, keep_lines: bool) -> Outcome {
    let book = Book::new();
    if keep_lines {
        book.trace.keep();
    }
    let cluster = Cluster::new(plan.clone());
    let mut violations = Vec::new();
    let mut happened = Happened::default();
    match start_all(&cluster).await {
        Err(problem) => violations.push(problem),
        Ok(()) => {
            book.note(format_args!("formed"));
            happened = under_faults(&cluster, &book).await;
            if plan.bug.is_healed() {
                violations.extend(heals(&cluster, &book).await);
            }
            if plan.lasting && violations.is_empty() {
                violations.extend(serves_for_good(&cluster, &book).await.err());
            }
        }
    }
    let (violated, checked) = book.close(&plan);
    violations.extend(violated);
    if cluster.digest_mismatches() > 0 {
        violations.push("INV-3: a replica differed from its leader".to_owned());
    }
    let handler_panics = cluster.network.panics();
    if handler_panics > 0 {
        violations.push(format!("{handler_panics} panics of handlers"));
    }
    let counts = *book.counts.lock();
    Outcome {
        seed: plan.seed,
        violations,
        counts,
        checked,
        faults: happened.faults,
        elections: happened.elections + cluster.terms().saturating_sub(happened.terms_before),
        reached: BTreeMap::new(),
        virtual_ms: book.now_ms(),
        trace: book.trace.hash(),
        lines: book.trace.lines(),
    }
}

/// Clients at work.
pub struct Clients {
    stop: CancellationToken,
    tasks: Vec<tokio::task::JoinHandle<Option<()>>>,
}

impl Clients {
    /// As many as the plan has.
    pub fn start(cluster: &Arc<Cluster>, book: &Arc<Book>) -> Self {
        let stop = CancellationToken::new();
        let start = |id| {
            let client = Client::new(id, Arc::clone(cluster), Arc::clone(book));
            task::spawn("client", client.run(stop.clone()))
        };
        let tasks = (1..=cluster.plan.clients).map(start).collect();
        Clients { stop, tasks }
    }

    /// After one more second, in which they see the cluster as it is now.
    pub async fn finish(self) {
        tokio::time::sleep(Duration::from_secs(1)).await;
        self.stop.cancel();
        for client in self.tasks {
            client.await.expect("tasks are guarded");
        }
    }
}

/// Clients and nemesis until the last fault is over.
async fn under_faults(cluster: &Arc<Cluster>, book: &Arc<Book>) -> Happened {
    let clients = Clients::start(cluster, book);
    let happened = if cluster.plan.bug == Bug::BlankRestart {
        nemesis::blank_restart(cluster).await;
        Happened { faults: cluster.plan.nodes, ..Happened::default() }
    } else {
        Nemesis::new(Arc::clone(cluster), Arc::clone(book)).run().await
    };
    // Faults can follow each other so closely that the cluster hardly serves, and the checkers would see little.
    let until = now() + TIMEOUT;
    while cluster.plan.bug == Bug::None && book.counts.lock().ok < ANSWERED_MIN && now() < until {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    clients.finish().await;
    happened
}

/// A cluster whose nodes are all ready.
pub async fn started(plan: Plan) -> Result<Arc<Cluster>, String> {
    let cluster = Cluster::new(plan);
    start_all(&cluster).await.map(|()| cluster)
}

/// Forms the cluster, has the other nodes join it, and waits until they have their replicas.
async fn start_all(cluster: &Cluster) -> Result<(), String> {
    let founders = cluster.plan.founders();
    for id in 1..=founders {
        cluster.start(id).await;
    }
    formed(cluster).await?;
    for id in founders + 1..=cluster.plan.nodes {
        cluster.start(id).await;
    }
    formed(cluster).await?;
    settled(cluster).await
}

/// The clients and faults of a seed, beside `work`, which is told to stop when the cluster has healed. Gives what was
/// violated, and what `work` gave.
pub async fn beside_faults<T>(
    cluster: &Arc<Cluster>,
    book: &Arc<Book>,
    work: impl AsyncFnOnce(&CancellationToken) -> T,
) -> (Vec<String>, T) {
    let stop = CancellationToken::new();
    let faults = async {
        under_faults(cluster, book).await;
        let problems =
            if cluster.plan.bug.is_healed() { heals(cluster, book).await } else { Vec::new() };
        stop.cancel();
        problems
    };
    let (mut violations, done) = tokio::join!(Box::pin(faults), Box::pin(work(&stop)));
    violations.extend(book.close(&cluster.plan).0);
    (violations, done)
}

pub async fn formed(cluster: &Cluster) -> Result<(), String> {
    let until = now() + TIMEOUT;
    loop {
        let statuses = cluster.statuses();
        let waits = statuses.iter().filter(|s| !s.ready);
        let why: Vec<_> = waits.map(|s| (s.node, &s.not_ready_because)).collect();
        if why.is_empty() {
            return Ok(());
        }
        if now() >= until {
            return Err(format!("liveness: not ready after {TIMEOUT:?}: {why:?}"));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Every replica that runs applies what was `seen` committed in its group.
pub async fn caught_up(cluster: &Cluster, seen: &[ReplicaStatus]) -> Result<(), String> {
    let until = now() + TIMEOUT;
    let is_behind = |own: &ReplicaStatus| {
        seen.iter().any(|r| r.group == own.group && r.committed_index > own.applied_index)
    };
    while let Some(behind) = cluster.replicas().into_iter().find(is_behind) {
        if now() >= until {
            return Err(format!("liveness: still behind after {TIMEOUT:?}: {behind:?}"));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Everything is whole again: every node must become ready, every shard must serve, and the
/// replicas of each group must become equal.
pub async fn heals(cluster: &Arc<Cluster>, book: &Arc<Book>) -> Vec<String> {
    cluster.network.set_drop_probability(0.0);
    let mut problems = Vec::new();
    problems.extend(formed(cluster).await.err());
    let mut prober = Client::new(100, Arc::clone(cluster), Arc::clone(book));
    problems.extend(prober.writes_everywhere(TIMEOUT).await.err());
    if cluster.plan.seed.is_multiple_of(10) {
        prober.outlives_its_session().await;
    }
    problems.extend(settled(cluster).await.err());
    problems.extend(tables_arrive(cluster).await.err());
    problems.extend(equal(cluster, book).await.err());
    problems
}

/// Liveness: every node gets the newest routing table that any node has now, also while later ones keep coming.
pub async fn tables_arrive(cluster: &Cluster) -> Result<(), String> {
    let Some(newest) = cluster.table().map(|table| table.epoch) else { return Ok(()) };
    let until = now() + TABLE_ARRIVES;
    for life in cluster.running().into_iter().filter_map(|id| cluster.life(id)) {
        while life.service.table().epoch < newest {
            if now() >= until {
                let (id, epoch) = (life.id, life.service.table().epoch);
                return Err(format!("liveness: n{id} has {epoch:?}, and others had {newest:?}"));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    Ok(())
}

/// Liveness with a fault left in place: one node hears nobody, or nobody hears it. The others must serve every key
/// soon, and from then on without a failure, for several election time-outs.
async fn serves_for_good(cluster: &Arc<Cluster>, book: &Arc<Book>) -> Result<(), String> {
    let mut random = Random::new(cluster.plan.seed ^ 0x1a57);
    let (id, deaf) = (1 + random.bits() % cluster.plan.nodes, random.bits().is_multiple_of(2));
    let fault = if deaf { format!("n{id} hears nobody") } else { format!("nobody hears n{id}") };
    book.note(format_args!("for good: {fault}"));
    for other in cluster.others(id) {
        let (from, to) = if deaf { (other, id) } else { (id, other) };
        cluster.network.cut(NodeId(from), NodeId(to));
    }
    let mut prober = Client::new(101, Arc::clone(cluster), Arc::clone(book));
    prober.through = cluster.others(id);
    for patience in [FAILOVER, Duration::ZERO, Duration::ZERO, Duration::ZERO] {
        tokio::time::sleep(Duration::from_millis(1_500)).await;
        let served = prober.writes_everywhere(patience).await;
        served.map_err(|problem| format!("{problem} while {fault}"))?;
    }
    Ok(())
}

/// Every move comes to its end, of replicas and of slots.
pub async fn settled(cluster: &Cluster) -> Result<(), String> {
    let until = now() + TIMEOUT;
    while cluster.moving() > 0 || cluster.slots_left() > 0 {
        if now() >= until {
            let (moving, slots) = (cluster.moving(), cluster.slots_left());
            return Err(format!("liveness: {moving} replicas and {slots} slots still move"));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// INV-3: at rest all replicas of a group are at the same index, with the same digest.
pub async fn equal(cluster: &Cluster, book: &Book) -> Result<(), String> {
    let until = now() + TIMEOUT;
    loop {
        let mut groups: BTreeMap<GroupId, Vec<(u64, u64, String)>> = BTreeMap::new();
        for status in cluster.statuses() {
            for replica in status.replicas {
                let at = (status.node.0, replica.applied_index, replica.digest);
                groups.entry(replica.group).or_default().push(at);
            }
        }
        let same = |all: &Vec<(u64, u64, String)>| {
            all.windows(2).all(|pair| pair[0].1 == pair[1].1 && pair[0].2 == pair[1].2)
        };
        if groups.values().all(same) {
            book.note(format_args!("{groups:?}"));
            return Ok(());
        }
        if now() >= until {
            return Err(format!("INV-3: replicas did not become equal: {groups:?}"));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
