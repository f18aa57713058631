//! Faults, one after another: each stands for a while, is undone, and the cluster gets time to recover.

use std::fmt;
use std::time::Duration;

use raftcache_client::shared::clock::{Instant, now};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::cluster::{Cluster, Cuts, Damage, Impairment};
use crate::nodes::{STEPS, perform};
use crate::shards;
use crate::workloads::caller::Book;

/// A kind of fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Nemesis {
    /// A node is killed (SIGKILL) and started again.
    Kill,
    /// A node is stopped in order (SIGTERM) and started again.
    Restart,
    /// A node stands still (SIGSTOP) and goes on.
    Pause,
    /// Nodes do not hear each other.
    Partition,
    /// What a node sends and is sent comes late.
    Slow,
    /// The links of a node lose packets, and some of its connections break.
    Lossy,
    /// A node gets a tenth of its time, in pieces.
    Throttle,
    /// Bits flip in the files of a node that was killed, or the files lose their ends; then it starts again.
    Damage,
    /// A node cannot write to its disk.
    Disk,
    /// Each flush of a node's logs takes long; needs strace.
    SlowDisk,
    /// The wall clock of a node jumps, and jumps back; needs libfaketime.
    Clock,
    /// Nodes come, are drained, die, get new disks and go.
    Nodes,
    /// Shards come, are split and go, beside the other faults.
    Shards,
}

impl Nemesis {
    /// Those that go together, on any cluster that is ours.
    pub const USUAL: [Nemesis; 4] =
        [Nemesis::Kill, Nemesis::Restart, Nemesis::Pause, Nemesis::Partition];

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
            Nemesis::Throttle => "throttle",
            Nemesis::Damage => "damage",
            Nemesis::Disk => "disk",
            Nemesis::SlowDisk => "slow-disk",
            Nemesis::Clock => "clock",
            Nemesis::Nodes => "nodes",
            Nemesis::Shards => "shards",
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

/// Which links are cut, and in words.
fn partition(random: &mut SmallRng, nodes: usize, cuts_links: bool) -> (String, Cuts) {
    let one = random.random_range(0..nodes);
    let others = || (0..nodes).filter(move |other| *other != one);
    let away = |other| (one, other);
    let towards = |other| (other, one);
    let name = one + 1;
    let shapes = if cuts_links { 5 } else { 1 };
    match random.random_range(0..shapes) {
        1 => (format!("nobody hears node {name}"), others().map(away).collect()),
        2 => (format!("node {name} hears nobody"), others().map(towards).collect()),
        3 if nodes > 2 => {
            // All others still hear both: a bridge.
            let other = (one + 1) % nodes;
            let text = format!("nodes {name} and {} do not hear each other", other + 1);
            (text, Cuts::from([(one, other), (other, one)]))
        }
        4 if nodes > 3 => {
            // Each hears its neighbours alone.
            let far = |a: usize, b: usize| a != b && (a + 1) % nodes != b && (b + 1) % nodes != a;
            let all = (0..nodes).flat_map(|a| (0..nodes).map(move |b| (a, b)));
            ("ring".to_owned(), all.filter(|(a, b)| far(*a, *b)).collect())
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

/// Answers what was held up, to stand behind the node's name.
async fn slow_disk(
    cluster: &Cluster,
    at: usize,
    timing: Timing,
    random: &mut SmallRng,
) -> anyhow::Result<String> {
    let delay = Duration::from_millis(FLUSH_MS[random.random_range(0..FLUSH_MS.len())]);
    let slow = cluster.slow_disk(at, delay)?;
    tokio::time::sleep(timing.fault).await;
    let flushes = tokio::task::block_in_place(|| slow.end())?;
    Ok(format!(", {flushes} flushes of {delay:?}"))
}

/// Faults of these kinds in turn, and shards that change meanwhile, until the time is over. They are noted in the history.
///
/// # Errors
/// If something cannot be done, or undone.
pub async fn run(
    cluster: &mut Cluster,
    kinds: &[Nemesis],
    timing: Timing,
    seed: u64,
    book: &Book,
) -> anyhow::Result<()> {
    let nodes = cluster.nodes();
    let change = async {
        match kinds.contains(&Nemesis::Shards) {
            true => shards::run(&nodes, timing, book).await,
            false => Ok(()),
        }
    };
    let others: Vec<Nemesis> =
        kinds.iter().copied().filter(|kind| *kind != Nemesis::Shards).collect();
    let (changed, done) = tokio::join!(change, in_turn(cluster, &others, timing, seed, book));
    done.and(changed)
}

async fn in_turn(
    cluster: &mut Cluster,
    kinds: &[Nemesis],
    timing: Timing,
    seed: u64,
    book: &Book,
) -> anyhow::Result<()> {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut steps = STEPS.iter().cycle();
    for kind in kinds.iter().cycle() {
        if now() + timing.calm + timing.fault > timing.ends {
            break;
        }
        tokio::time::sleep(timing.calm).await;
        let (from_us, nodes) = (book.now_us(), cluster.nodes().len());
        if let (Nemesis::Nodes, Cluster::Processes(processes)) = (kind, &mut *cluster) {
            let Some(step) = steps.next() else { break };
            let target = step.describe(nodes);
            eprintln!("{:>6.1} s  {kind}: {target}", from_us as f64 / 1e6);
            perform(processes, *step).await?;
            book.fault(&kind.to_string(), &target, from_us);
            continue;
        }
        let at = random.random_range(0..nodes);
        let mut target = cluster.nodes()[at].name.clone();
        tokio::task::block_in_place(|| match kind {
            Nemesis::Kill => cluster.kill(at),
            Nemesis::Restart => cluster.stop(at),
            Nemesis::Pause => cluster.pause(at, true),
            Nemesis::Partition => {
                let (text, cuts) = partition(&mut random, nodes, cluster.cuts_links());
                target = text;
                cluster.cut(&cuts)
            }
            Nemesis::Slow => cluster.impair(at, Impairment::Slow),
            Nemesis::Lossy => cluster.impair(at, Impairment::Lossy),
            Nemesis::Damage => {
                let (how, what) =
                    [(Damage::Flip, "bits"), (Damage::Truncate, "ends")][random.random_range(0..2)];
                let files = cluster.damage(at, how, &mut random);
                files.map(|files| target = format!("{target}, {what} of {files} files"))
            }
            Nemesis::Disk => cluster.fill_disk(at),
            Nemesis::Clock => {
                let off_s = OFF_S[random.random_range(0..OFF_S.len())];
                target = format!("{target}, {off_s:+} s");
                cluster.set_clock(at, off_s)
            }
            // It is done while it stands, and the others are told by themselves.
            Nemesis::Throttle | Nemesis::SlowDisk | Nemesis::Nodes | Nemesis::Shards => Ok(()),
        })?;
        eprintln!("{:>6.1} s  {kind}: {target}", from_us as f64 / 1e6);
        match kind {
            Nemesis::Throttle => throttle(cluster, at, now() + timing.fault).await?,
            Nemesis::SlowDisk => target += &slow_disk(cluster, at, timing, &mut random).await?,
            _ => tokio::time::sleep(timing.fault).await,
        }
        tokio::task::block_in_place(|| cluster.heal())?;
        book.fault(&kind.to_string(), &target, from_us);
        // Two faults that overlap by accident would be measured as one.
        if let Err(error) = cluster.ready(RECOVERS).await {
            eprintln!("{:>6.1} s  {error:#}", book.now_us() as f64 / 1e6);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn all_but_one_node_hear_each_other_unless_it_is_a_ring() {
        let mut random = SmallRng::seed_from_u64(1);
        let mut shapes = BTreeSet::new();
        for _ in 0..200 {
            let (text, cuts) = partition(&mut random, 5, true);
            let whole_without =
                |one: usize| cuts.iter().all(|(from, to)| *from == one || *to == one);
            assert!(!cuts.is_empty() && cuts.iter().all(|(from, to)| from != to), "{text}");
            assert_eq!((0..5).any(whole_without), text != "ring", "{text}: {cuts:?}");
            shapes.insert(text.replace(|c: char| c.is_ascii_digit(), ""));
            let (text, cuts) = partition(&mut random, 3, false);
            assert_eq!(cuts.len(), 4, "{text}: a container leaves its network as a whole");
        }
        assert_eq!(shapes.len(), 5, "{shapes:?}");
    }
}
