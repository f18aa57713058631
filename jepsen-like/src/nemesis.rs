//! Faults, one after another or some at once: each stands for a while, is undone, and the cluster gets time to recover.

use std::fmt;
use std::time::Duration;

use raftcache_client::shared::clock::{Instant, now};
use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::cluster::{Cluster, Cuts, Damage, Impairment, Reset, SlowDisk};
use crate::nodes::{STEPS, perform};
use crate::workloads::caller::Book;
use crate::{leases, shards, upgrade};

/// A kind of fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Nemesis {
    /// A node is killed (SIGKILL) and started again.
    Kill,
    /// A rolling restart: one node after the other is stopped in order (SIGTERM) and started again.
    Restart,
    /// A node stands still (SIGSTOP) and goes on.
    Pause,
    /// Nodes do not hear each other.
    Partition,
    /// What a node sends and is sent comes late.
    Slow,
    /// The links of a node lose packets, and some of its connections break.
    Lossy,
    /// The peer connections of a leader are reset at both ends, and can be made again at once.
    Reset,
    /// The same, and the leader's peer port refuses connections. The leader still reaches the others.
    ResetRefuse,
    /// Only the others see the reset, and are refused: a leader that still serves clients looks dead to them.
    ResetOneSided,
    /// A node gets a tenth of its time, in pieces.
    Throttle,
    /// Bits flip in the files of a node that was killed, or the files lose their ends; then it starts again.
    Damage,
    /// A node cannot write to its disk.
    Disk,
    /// Each flush of a node's logs takes long; needs strace.
    SlowDisk,
    /// No flush of a leader ends; needs strace.
    HungDisk,
    /// The wall clock of a node jumps, and jumps back; needs libfaketime.
    Clock,
    /// Nodes come, are drained, die, get new disks and go.
    Nodes,
    /// Shards come, are split and go, beside the other faults.
    Shards,
    /// Nodes turn lease reads on and off, beside the other faults.
    Leases,
    /// Nodes go from an old release to the new build, and the level is raised.
    Upgrade,
}

impl Nemesis {
    /// The faults that can be combined, on any cluster that this tool starts.
    pub const USUAL: [Nemesis; 4] =
        [Nemesis::Kill, Nemesis::Restart, Nemesis::Pause, Nemesis::Partition];

    fn needs_leader(self) -> bool {
        matches!(self, Nemesis::Reset | Nemesis::ResetRefuse | Nemesis::ResetOneSided)
            || self == Nemesis::HungDisk
    }

    /// Whether it is done to processes only.
    pub fn needs_processes(self) -> bool {
        !Nemesis::USUAL.contains(&self) && self != Nemesis::Shards
    }
}

impl fmt::Display for Nemesis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Nemesis::Kill => "kill",
            Nemesis::Restart => "restart",
            Nemesis::Pause => "pause",
            Nemesis::Partition => "partition",
            Nemesis::Slow => "slow",
            Nemesis::Lossy => "lossy",
            Nemesis::Reset => "reset",
            Nemesis::ResetRefuse => "reset-refuse",
            Nemesis::ResetOneSided => "reset-one-sided",
            Nemesis::Throttle => "throttle",
            Nemesis::Damage => "damage",
            Nemesis::Disk => "disk",
            Nemesis::SlowDisk => "slow-disk",
            Nemesis::HungDisk => "hung-disk",
            Nemesis::Clock => "clock",
            Nemesis::Nodes => "nodes",
            Nemesis::Shards => "shards",
            Nemesis::Leases => "leases",
            Nemesis::Upgrade => "upgrade",
        })
    }
}

/// How long faults and pauses between them last.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// A fault stands.
    pub fault: Duration,
    /// Then nothing happens.
    pub calm: Duration,
    /// So many stand together; at most as many as there are nodes, and kinds.
    pub at_once: usize,
    /// No fault begins when it could not stand its time before this.
    pub ends: Instant,
}

/// A node that is throttled stands still for so long, and then runs for so long.
const THROTTLED: (Duration, Duration) = (Duration::from_millis(90), Duration::from_millis(10));

/// How far a clock jumps, seconds. Sessions of clients end after 600.
const OFF_S: [i64; 6] = [-3_600, -660, -5, 5, 660, 3_600];

/// How long a slow flush takes, milliseconds: less than a heartbeat, more, and more than an election time-out.
const FLUSH_MS: [u64; 3] = [50, 400, 2_000];

/// How long nodes may take to recover before the next fault comes.
const RECOVERS: Duration = Duration::from_secs(60);

/// Counts the faults that take nodes or shapes in order: drawn ones would leave some out.
#[derive(Clone, Copy, Default)]
pub(crate) struct Turns {
    restarts: usize,
    partitions: usize,
}

impl Turns {
    /// The first is drawn, or short runs would never come to the last.
    pub(crate) fn drawn(random: &mut SmallRng) -> Turns {
        let mut first = || usize::from(random.random::<u16>());
        Turns { restarts: first(), partitions: first() }
    }
}

/// Which links are cut around the node `one` by the shape whose turn it is, and in words.
fn partition(turn: usize, one: usize, nodes: usize, cuts_links: bool) -> (String, Cuts) {
    let others = || (0..nodes).filter(move |other| *other != one);
    let away = |other| (one, other);
    let towards = |other| (other, one);
    let links = || (0..nodes).flat_map(|a| (0..nodes).map(move |b| (a, b)));
    let name = one + 1;
    let shapes = match nodes {
        _ if !cuts_links => 1,
        ..=2 => 3,
        3 => 4,
        _ => 6,
    };
    match turn % shapes {
        1 => (format!("nobody hears node {name}"), others().map(away).collect()),
        2 => (format!("node {name} hears nobody"), others().map(towards).collect()),
        3 => {
            // All others still hear both: a bridge.
            let other = (one + 1) % nodes;
            let text = format!("nodes {name} and {} do not hear each other", other + 1);
            (text, Cuts::from([(one, other), (other, one)]))
        }
        4 => {
            // Each hears its neighbours alone.
            let far = |a: usize, b: usize| a != b && (a + 1) % nodes != b && (b + 1) % nodes != a;
            ("ring".to_owned(), links().filter(|(a, b)| far(*a, *b)).collect())
        }
        5 => {
            let half: Vec<usize> = (one..one + nodes / 2).map(|at| at % nodes).collect();
            let names: Vec<String> = half.iter().map(|at| (at + 1).to_string()).collect();
            let cuts = links().filter(|(a, b)| half.contains(a) != half.contains(b));
            (format!("halves: nodes {} apart", names.join(" and ")), cuts.collect())
        }
        _ => (
            format!("node {name} alone"),
            others().flat_map(|other| [away(other), towards(other)]).collect(),
        ),
    }
}

async fn throttle(cluster: &mut Cluster, at: usize, until: Instant) -> anyhow::Result<()> {
    while now() < until {
        cluster.pause(at, true)?;
        tokio::time::sleep(THROTTLED.0).await;
        cluster.pause(at, false)?;
        tokio::time::sleep(THROTTLED.1).await;
    }
    Ok(())
}

/// A fault that has begun.
pub(crate) struct Standing {
    kind: Nemesis,
    at: usize,
    /// To whom it was done, in words.
    target: String,
    from_us: u64,
    /// The disk that is slow, and by how much.
    slow: Option<(SlowDisk, Duration)>,
}

/// Does a fault to a node. It blocks.
pub(crate) fn begin(
    cluster: &mut Cluster,
    (kind, at): (Nemesis, usize),
    random: &mut SmallRng,
    turns: &mut Turns,
    book: &Book,
) -> anyhow::Result<Standing> {
    let (from_us, nodes) = (book.now_us(), cluster.nodes());
    let (mut target, mut slow) = (nodes[at].name.clone(), None);
    match kind {
        Nemesis::Kill => cluster.kill(at)?,
        Nemesis::Restart => {
            turns.restarts += 1;
            cluster.stop(at)?;
        }
        Nemesis::Pause => cluster.pause(at, true)?,
        Nemesis::Partition => {
            let (text, cuts) = partition(turns.partitions, at, nodes.len(), cluster.cuts_links());
            turns.partitions += 1;
            target = text;
            cluster.cut(&cuts)?;
        }
        Nemesis::Slow => cluster.impair(at, Impairment::Slow)?,
        Nemesis::Lossy => cluster.impair(at, Impairment::Lossy)?,
        Nemesis::Reset => cluster.reset(at, Reset::BothEnds)?,
        Nemesis::ResetRefuse => cluster.reset(at, Reset::Refusing)?,
        Nemesis::ResetOneSided => cluster.reset(at, Reset::OneSided)?,
        Nemesis::Damage => {
            let (how, what) =
                [(Damage::Flip, "bits"), (Damage::Truncate, "ends")][random.random_range(0..2)];
            target += &format!(", {what} of {} files", cluster.damage(at, how, random)?);
        }
        Nemesis::Disk => cluster.fill_disk(at)?,
        Nemesis::SlowDisk => {
            let delay = Duration::from_millis(FLUSH_MS[random.random_range(0..FLUSH_MS.len())]);
            slow = Some((cluster.slow_disk(at, delay)?, delay));
        }
        Nemesis::HungDisk => slow = Some((cluster.slow_disk(at, SlowDisk::HUNG)?, SlowDisk::HUNG)),
        Nemesis::Clock => {
            let off_s = OFF_S[random.random_range(0..OFF_S.len())];
            target += &format!(", {off_s:+} s");
            cluster.set_clock(at, off_s)?;
        }
        // It is done while it stands, and the others are told by themselves.
        Nemesis::Throttle
        | Nemesis::Nodes
        | Nemesis::Shards
        | Nemesis::Leases
        | Nemesis::Upgrade => {}
    }
    eprintln!("{:>6.1} s  {kind}: {target}", from_us as f64 / 1e6);
    Ok(Standing { kind, at, target, from_us, slow })
}

/// Lets faults stand for their time, undoes them, and notes them in the history.
pub(crate) async fn stand(
    cluster: &mut Cluster,
    mut faults: Vec<Standing>,
    time: Duration,
    book: &Book,
) -> anyhow::Result<()> {
    match faults.iter().find(|fault| fault.kind == Nemesis::Throttle) {
        Some(fault) => throttle(cluster, fault.at, now() + time).await?,
        None => tokio::time::sleep(time).await,
    }
    for fault in &mut faults {
        if let Some((slow, delay)) = fault.slow.take() {
            let flushes = tokio::task::block_in_place(|| slow.end())?;
            fault.target += &match fault.kind {
                Nemesis::HungDisk => format!(", {flushes} flushes"),
                _ => format!(", {flushes} flushes of {delay:?}"),
            };
        }
    }
    tokio::task::block_in_place(|| cluster.heal())?;
    for Standing { kind, target, from_us, .. } in faults {
        book.fault(&kind.to_string(), &target, from_us);
    }
    Ok(())
}

/// The kind whose turn it is and others that are drawn, `count` in all, each with a node of its own. That of a
/// restart is the one whose turn it is.
fn together(
    random: &mut SmallRng,
    (first, kinds): (Nemesis, &[Nemesis]),
    nodes: usize,
    count: usize,
    turns: Turns,
) -> Vec<(Nemesis, usize)> {
    let mut others: Vec<Nemesis> = kinds.iter().copied().filter(|kind| *kind != first).collect();
    let mut drawn: Vec<usize> = (0..nodes).collect();
    others.shuffle(random);
    drawn.shuffle(random);
    let faults = Vec::from_iter(std::iter::once(first).chain(others).zip(drawn).take(count));
    // All move on by as many nodes, so they stay apart.
    let restart = faults.iter().find(|(kind, _)| *kind == Nemesis::Restart);
    let shift = restart.map_or(0, |(_, at)| turns.restarts + nodes - at);
    faults.into_iter().map(|(kind, at)| (kind, (at + shift) % nodes)).collect()
}

/// Moves the first of `faults` to the next node that leads a shard. A fault that has that node takes the other one.
async fn move_to_leader(cluster: &Cluster, faults: &mut [(Nemesis, usize)]) {
    let (nodes, drawn) = (cluster.nodes(), faults[0].1);
    let table = match nodes[drawn].table().await {
        Ok(table) => table,
        Err(error) => return eprintln!("the next fault may miss the leaders: {error:#}"),
    };
    let mut candidates = (drawn..nodes.len()).chain(0..drawn);
    let leader = candidates.find(|at| table.is_leader(*at as u64 + 1)).unwrap_or(drawn);
    faults.iter_mut().filter(|fault| fault.1 == leader).for_each(|fault| fault.1 = drawn);
    faults[0].1 = leader;
}

/// The faults among `kinds` that are done to nodes in turn, each listed once.
pub fn of_nodes(kinds: &[Nemesis]) -> Vec<Nemesis> {
    let first = |(at, kind): &(usize, &Nemesis)| !kinds[..*at].contains(kind);
    let once = kinds.iter().enumerate().filter(first).map(|(_, kind)| *kind);
    once.filter(|kind| !matches!(kind, Nemesis::Shards | Nemesis::Leases)).collect()
}

/// Faults of these kinds in turn, and shards and settings that change meanwhile, until the time is over.
///
/// # Errors
/// If something cannot be done or undone, or a node has ended by itself.
pub async fn run(
    cluster: &mut Cluster,
    kinds: &[Nemesis],
    timing: Timing,
    seed: u64,
    book: &Book,
) -> anyhow::Result<()> {
    if kinds.contains(&Nemesis::Upgrade) {
        let mut faults = of_nodes(kinds);
        faults.retain(|kind| *kind != Nemesis::Upgrade);
        return upgrade::run(cluster, faults, timing, seed, book).await;
    }
    let nodes = cluster.nodes();
    let change = async {
        match kinds.contains(&Nemesis::Shards) {
            true => shards::run(&nodes, timing, book).await,
            false => Ok(()),
        }
    };
    let others = of_nodes(kinds);
    let switch = Box::pin(async {
        match kinds.contains(&Nemesis::Leases) {
            true => leases::run(&nodes, timing.ends, seed, book).await,
            false => Ok(()),
        }
    });
    let (changed, switched, done) =
        tokio::join!(change, switch, in_turn(cluster, &others, timing, seed, book));
    done.and(changed).and(switched)
}

async fn in_turn(
    cluster: &mut Cluster,
    kinds: &[Nemesis],
    timing: Timing,
    seed: u64,
    book: &Book,
) -> anyhow::Result<()> {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut turns = Turns::drawn(&mut random);
    let mut steps = STEPS.iter().cycle();
    let mut missing = kinds.to_vec();
    for kind in kinds.iter().cycle() {
        if now() + timing.calm + timing.fault > timing.ends {
            break;
        }
        tokio::time::sleep(timing.calm).await;
        // A kill would hide it: the node is started again afterwards.
        tokio::task::block_in_place(|| cluster.alive())?;
        let (from_us, nodes) = (book.now_us(), cluster.nodes().len());
        let mut next = together(&mut random, (*kind, kinds), nodes, timing.at_once, turns);
        if kind.needs_leader() {
            move_to_leader(cluster, &mut next).await;
        }
        missing.retain(|missed| next.iter().all(|(kind, _)| kind != missed));
        if let (Nemesis::Nodes, Cluster::Processes(processes)) = (kind, &mut *cluster) {
            let Some(step) = steps.next() else { break };
            let target = step.describe(nodes);
            eprintln!("{:>6.1} s  {kind}: {target}", from_us as f64 / 1e6);
            perform(processes, *step).await?;
            book.fault(&kind.to_string(), &target, from_us);
            continue;
        }
        let faults =
            next.into_iter().map(|fault| begin(cluster, fault, &mut random, &mut turns, book));
        let faults = tokio::task::block_in_place(|| faults.collect::<anyhow::Result<_>>())?;
        stand(cluster, faults, timing.fault, book).await?;
        // Two faults that overlap by accident would be measured as one.
        if let Err(error) = cluster.ready(RECOVERS).await {
            eprintln!("{:>6.1} s  {error:#}", book.now_us() as f64 / 1e6);
        }
    }
    if !missing.is_empty() {
        let names = Vec::from_iter(missing.iter().map(ToString::to_string)).join(", ");
        eprintln!("the time was too short for: {names}");
        book.fact("no_time_for", names);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn all_but_one_node_hear_each_other_unless_it_is_a_ring_or_halves() {
        for round in 0..30 {
            let (text, cuts) = partition(round, round % 5, 5, true);
            let whole_without =
                |one: usize| cuts.iter().all(|(from, to)| *from == one || *to == one);
            assert!(!cuts.is_empty() && cuts.iter().all(|(from, to)| from != to), "{text}");
            let halves = text.starts_with("halves");
            assert_eq!((0..5).any(whole_without), text != "ring" && !halves, "{text}: {cuts:?}");
            assert!(!halves || cuts.len() == 2 * 2 * 3, "two from three, both ways: {cuts:?}");
            let (text, cuts) = partition(round, round % 3, 3, false);
            assert_eq!(cuts.len(), 4, "{text}: a container leaves its network as a whole");
        }
    }

    #[test]
    fn every_shape_comes_before_one_comes_again() {
        for (nodes, count) in [(2, 3), (3, 4), (5, 6)] {
            let cuts = |turn| partition(turn, 0, nodes, true).1;
            assert_eq!(BTreeSet::from_iter((0..count).map(cuts)).len(), count, "{nodes} nodes");
            assert_eq!(cuts(count), cuts(0), "{nodes} nodes");
        }
    }

    #[test]
    fn restarts_roll_over_all_nodes_whatever_stands_beside_them() {
        use Nemesis::{Pause, Restart};
        let mut random = SmallRng::seed_from_u64(1);
        for restarts in 0..30 {
            let turns = Turns { restarts, ..Turns::default() };
            let first = [Pause, Restart][restarts % 2];
            let two = together(&mut random, (first, &[Pause, Restart]), 3, 2, turns);
            assert!(two.contains(&(Restart, restarts % 3)) && two[0].1 != two[1].1, "{two:?}");
        }
    }

    #[test]
    fn faults_at_once_share_neither_kind_nor_node() {
        use Nemesis::{Damage, Kill, Pause, Shards};
        let kinds = of_nodes(&[Damage, Shards, Kill, Damage, Pause]);
        assert_eq!(kinds, [Damage, Kill, Pause]);
        let mut random = SmallRng::seed_from_u64(1);
        let mut pairs = BTreeSet::new();
        for _ in 0..200 {
            let two = together(&mut random, (Damage, &kinds), 3, 2, Turns::default());
            let [(Damage, one), (second, other)] = two[..] else { panic!("{two:?}") };
            assert!(second != Damage && one != other, "{two:?}");
            pairs.insert((second.to_string(), one, other));
        }
        assert_eq!(pairs.len(), 2 * 3 * 2, "every pair comes: {pairs:?}");
    }
}
