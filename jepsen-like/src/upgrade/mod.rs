//! The nemesis `upgrade`: a cluster of the release before goes to the new build and its level while clients work.
//!
//! Nodes go forward one by one, all go back and forward again, and `finish` raises the level. The other nemeses strike
//! between the steps and during `finish`. Any step that does not happen fails the run.

mod level;
mod old_build;
mod replica_states;
mod settings;

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use raftcache_client::shared::clock::now;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
pub use replica_states::digests_agree;

use crate::cluster::{Build, Cluster, Processes};
use crate::history::UPGRADED_US;
use crate::nemesis::{Nemesis, Timing, Turns, begin, stand};
use crate::nodes::{Step, perform};
use crate::workloads::caller::Book;

/// Nemeses that may go with it. They leave the files and the set of nodes as they are.
pub const COMPANIONS: [Nemesis; 3] = [Nemesis::Kill, Nemesis::Partition, Nemesis::Pause];
/// With fewer, a node that restarts takes the majority with it.
pub const NODES_MIN: u16 = 3;

/// Longest that the cluster may take to reach the state that a step waits for.
const SETTLES: Duration = Duration::from_secs(90);
/// Longest that one node may take to answer.
const ANSWERS: Duration = Duration::from_secs(10);
/// Between two looks.
const LOOK: Duration = Duration::from_millis(100);
/// Latest that a fault begins after `finish` was ordered, milliseconds.
const INTO_FINISH_MS_MAX: u64 = 150;

/// What one look at the cluster has shown.
#[derive(PartialEq, Eq, Debug)]
enum Progress {
    Reached,
    /// Why not.
    NotYet(String),
}

/// Looks until the state is reached. An error of `look` ends the wait at once.
async fn wait_for(
    state: &str,
    mut look: impl AsyncFnMut() -> anyhow::Result<Progress>,
) -> anyhow::Result<()> {
    let ends = now() + SETTLES;
    while let Progress::NotYet(why) = look().await? {
        ensure!(now() < ends, "waited {SETTLES:?} for {state}: {why}");
        tokio::time::sleep(LOOK).await;
    }
    Ok(())
}

fn processes(cluster: &mut Cluster) -> anyhow::Result<&mut Processes> {
    let Cluster::Processes(processes) = cluster else { bail!("only processes are upgraded") };
    Ok(processes)
}

struct Upgrade<'a> {
    cluster: &'a mut Cluster,
    book: &'a Book,
    timing: Timing,
    /// The other nemeses, the next one first.
    faults: Vec<Nemesis>,
    random: SmallRng,
    turns: Turns,
}

/// Does all steps, with `faults` meanwhile, and then ends the clients' work. Each step is noted in the history.
///
/// # Errors
/// If a step fails, a node does what its level forbids, or the clients' time ends first.
pub async fn run(
    cluster: &mut Cluster,
    mut faults: Vec<Nemesis>,
    timing: Timing,
    seed: u64,
    book: &Book,
) -> anyhow::Result<()> {
    let mut random = SmallRng::seed_from_u64(seed);
    faults.shuffle(&mut random);
    let turns = Turns::drawn(&mut random);
    let mut upgrade = Upgrade { cluster, book, timing, faults, random, turns };
    let done = tokio::time::timeout_at(timing.ends, Box::pin(upgrade.steps())).await;
    book.end_work();
    done.context("--time: it ended before the last step of the upgrade")?
}

impl Upgrade<'_> {
    async fn steps(&mut self) -> anyhow::Result<()> {
        let nodes = self.cluster.nodes();
        let shape = processes(self.cluster)?.shape().clone();
        let keys = level::key_of_each_shard(&nodes[0].table().await?);
        let mut order = Vec::from_iter(0..nodes.len());
        order.shuffle(&mut self.random);
        let (first, last) = (order[0], order[nodes.len() - 1]);
        self.rest().await?;
        let old_level = level::of_cluster(&nodes[first]).await?;
        level::modules_work(&nodes, &keys).await?;
        for &at in &order {
            if at == last {
                // That the nodes go back later shows that this refusal has changed no directory.
                level::finish_is_refused(processes(self.cluster)?, &nodes[first])?;
            }
            self.roll(at, Build::New).await?;
        }
        level::is_kept(&nodes, &keys, old_level).await?;
        for build in [Build::Old, Build::New] {
            for &at in &order {
                self.roll(at, build).await?;
            }
            settings::are_old(&nodes, &shape).await?;
        }
        level::is_kept(&nodes, &keys, old_level).await?;
        let keeps_old_entries = shape.keeps_old_entries();
        let old_entries = replica_states::applied(&nodes[first]).await?;
        self.finish().await?;
        settings::are_new(&nodes, &shape).await?;
        level::modules_are_kept(&nodes, &keys).await?;
        level::modules_work(&nodes, &keys).await?;
        self.rest().await?;
        self.book.fact(UPGRADED_US, self.book.now_us());

        let from_us = self.announce("level", "the old build is refused");
        old_build::is_refused(processes(self.cluster)?, first).await?;
        self.book.fault("level", "the old build is refused", from_us);
        self.rest().await?;
        self.fault((Nemesis::Kill, last)).await?;
        if keeps_old_entries {
            replica_states::replayed(&nodes[last], &old_entries).await?;
        }
        let target = Step::Comes.describe(nodes.len());
        let from_us = self.announce("nodes", &target);
        perform(processes(self.cluster)?, Step::Comes).await?;
        self.book.fault("nodes", &target, from_us);
        self.rest().await?;
        let nodes = self.cluster.nodes();
        if keeps_old_entries {
            replica_states::replayed(&nodes[nodes.len() - 1], &old_entries).await?;
        }
        settings::are_new(&nodes, &shape).await?;
        level::modules_work(&nodes, &keys).await
    }

    /// Prints that a step begins; when it does.
    fn announce(&self, kind: &str, target: &str) -> u64 {
        let from_us = self.book.now_us();
        eprintln!("{:>6.1} s  {kind}: {target}", from_us as f64 / 1e6);
        from_us
    }

    /// Waits until every group has all its replicas, and lets clients work. In `memory` durability a restart loses
    /// replicas, and the next one must not come before they are replaced.
    async fn rest(&mut self) -> anyhow::Result<()> {
        self.cluster.ready(SETTLES).await?;
        replica_states::complete(&self.cluster.nodes()).await?;
        settings::password_is_needed(&self.cluster.nodes()).await?;
        tokio::time::sleep(self.timing.calm).await;
        // A restart would hide it.
        self.cluster.alive()
    }

    /// Restarts a node on this build as an operator does. The next of the other faults follows.
    async fn roll(&mut self, at: usize, build: Build) -> anyhow::Result<()> {
        let target = format!("node {} to the {build} build", at + 1);
        let from_us = self.announce("upgrade", &target);
        tokio::task::block_in_place(|| self.cluster.stop(at))?;
        processes(self.cluster)?.start_as(at, build)?;
        self.cluster.ready(SETTLES).await?;
        self.book.fault("upgrade", &target, from_us);
        self.rest().await?;
        match self.next_fault() {
            Some(fault) => self.fault(fault).await,
            None => Ok(()),
        }
    }

    /// The kind whose turn it is, and a node that is drawn.
    fn next_fault(&mut self) -> Option<(Nemesis, usize)> {
        let kind = *self.faults.first()?;
        self.faults.rotate_left(1);
        Some((kind, self.random.random_range(0..self.cluster.nodes().len())))
    }

    async fn fault(&mut self, fault: (Nemesis, usize)) -> anyhow::Result<()> {
        let Upgrade { cluster, book, timing, random, turns, .. } = self;
        let fault = tokio::task::block_in_place(|| begin(cluster, fault, random, turns, book))?;
        stand(cluster, vec![fault], timing.fault, book).await?;
        self.rest().await
    }

    /// Orders `finish` once under each kind of fault, and then until it is done. The first fault stands before the order
    /// comes, so that something is left to interrupt; the others begin while the order runs.
    async fn finish(&mut self) -> anyhow::Result<()> {
        let (nodes, from_us) = (self.cluster.nodes(), self.announce("upgrade", "finish"));
        for round in 0..self.faults.len() {
            let Some(fault) = self.next_fault() else { break };
            let asked = &nodes[self.random.random_range(0..nodes.len())];
            let drawn = Duration::from_millis(self.random.random_range(0..=INTO_FINISH_MS_MAX));
            let (order_after, fault_after) = match round {
                0 => (drawn + LOOK, Duration::ZERO),
                _ => (Duration::ZERO, drawn),
            };
            let order = async {
                tokio::time::sleep(order_after).await;
                level::order_finish(asked).await
            };
            let fault = async {
                tokio::time::sleep(fault_after).await;
                self.fault(fault).await
            };
            let (ordered, stood) = tokio::join!(order, fault);
            stood?;
            self.announce("upgrade", &format!("finish at {}: {ordered:?}", asked.name));
        }
        level::finish(processes(self.cluster)?).await?;
        self.book.fault("upgrade", "finish", from_us);
        Ok(())
    }
}
