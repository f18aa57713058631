//! A backup follows a cluster under the faults of the seeds. The logs up to each cut give a state that the cluster had
//! while the cut was taken (INV-9).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use raftcache_base::log_backup::replay::ShardReplay;
use raftcache_base::log_backup::{Cut, CutShard, LogChunk, ProgressReport, ShardLog};
use raftcache_base::runtime::clock::now;
use raftcache_core::shard::machine::{Lookup, Machine};
use raftcache_core::types::Generation;
use raftcache_core::types::request::ShardSpan;
use raftcache_core::types::slot::slot_of;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::requests::{command, transaction};
use super::{layouts, plan};
use crate::book::Book;
use crate::client::{Client, Tried};
use crate::cluster::Cluster;
use crate::nemesis::Nemesis;
use crate::plan::Plan;
use crate::record::sum_of;
use crate::run::{first_seeds, simulate, started, try_all, with_seeded_sizes};

const COUNTERS: u64 = 6;
const PATIENCE: Duration = Duration::from_millis(500);

struct Following {
    cluster: Arc<Cluster>,
    book: Arc<Book>,
    stop: CancellationToken,
    /// One client writes the keys `link-0`, `link-1` and so on. So many are acknowledged.
    links: Cell<u64>,
    replays: RefCell<BTreeMap<ShardLog, ShardReplay>>,
}

impl Following {
    fn client(&self, id: u32) -> Client {
        let mut client = Client::new(id, Arc::clone(&self.cluster), Arc::clone(&self.book));
        client.shard_span = ShardSpan::Whole;
        client
    }

    async fn link(&self) {
        let mut client = self.client(111);
        while !self.stop.is_cancelled() {
            let set = command(&format!("set link-{} 1", self.links.get()));
            if let Tried::Answered(..) = Box::pin(client.execute(set, None)).await {
                self.links.set(self.links.get() + 1);
            }
            sleep(Duration::from_millis(client.below(30))).await;
        }
    }

    /// Any outcome leaves the counters equal.
    async fn count(&self) {
        let lines = Vec::from_iter((0..COUNTERS).map(|n| format!("incr counter-{n}"))).join("; ");
        let mut client = self.client(112);
        while !self.stop.is_cancelled() {
            Box::pin(client.execute(transaction(&lines), None)).await;
            sleep(Duration::from_millis(client.below(150))).await;
        }
    }

    async fn cut_at(&self, node: u64) -> Option<Cut> {
        let life = self.cluster.life(node)?;
        let cut = life.serve(life.service.cut(false, now() + PATIENCE)).await?;
        cut.ok().map(|(_, cut)| cut)
    }

    /// Reads a node's log up to the cut. A replay without a state begins with a snapshot, which may be newer.
    async fn read_log(&self, node: u64, at: &CutShard, replay: &mut ShardReplay) -> Option<()> {
        let life = self.cluster.life(node)?;
        let read = async {
            let opened = life.service.log_chunks(at.log, replay.index(), now() + PATIENCE);
            let mut chunks = opened.await.ok()?;
            while replay.index() < Some(at.index) {
                let end = if replay.index().is_some() { at.index } else { u64::MAX };
                replay.push(LogChunk::decode(chunks.next().await?.ok()?).unwrap(), end).unwrap();
            }
            Some(())
        };
        timeout(PATIENCE, life.serve(read)).await.ok()??
    }

    /// Whether the shard's replay is now at the cut.
    async fn replay(&self, at: &CutShard) -> bool {
        let mut replay = self.replays.borrow_mut().remove(&at.log).unwrap_or_default();
        for node in self.cluster.running() {
            if Box::pin(self.read_log(node, at, &mut replay)).await.is_some() {
                let is_at_cut = replay.index() == Some(at.index);
                self.replays.borrow_mut().insert(at.log, replay);
                return is_at_cut;
            }
        }
        false
    }

    /// Has the nodes keep the entries that are not replayed yet.
    fn report(&self) {
        let replays = self.replays.borrow();
        let stored = replays.iter().filter_map(|(log, it)| Some((log.shard, it.index()?)));
        let report = ProgressReport { stored: Some(stored.collect()), ..ProgressReport::default() };
        for life in self.cluster.running().into_iter().filter_map(|id| self.cluster.life(id)) {
            life.service.backup_readers().on_report(report.clone());
        }
    }

    /// `acknowledged` links were there before the cut was asked for, and at most `sent` after its answer.
    fn check(&self, cut: &Cut, acknowledged: u64, sent: u64) -> Result<(), String> {
        let replays = self.replays.borrow();
        let machine = |at: &CutShard| &*replays[&at.log].applied.as_ref().unwrap().1;
        if let Some(at) = cut.shards.iter().find(|at| at.digest != Some(machine(at).digest())) {
            return Err(format!("INV-3: the replay differs from the leader at {at:?}"));
        }
        let number = |key: String| {
            let owns = |it: &&Machine| it.ownership().owned().contains(slot_of(key.as_bytes()));
            match Vec::from_iter(cut.shards.iter().map(machine).filter(owns))[..] {
                [owner] => match owner.get(key.as_bytes(), 0) {
                    Lookup::Found(found) => Ok(sum_of(Some(&found))),
                    _ => Ok(0),
                },
                ref owners => Err(format!("INV-9: {key} has {} owners at {cut:?}", owners.len())),
            }
        };
        let numbers = |name: &str, count: u64| {
            (0..count).map(|n| number(format!("{name}-{n}"))).collect::<Result<Vec<_>, _>>()
        };
        let counters = numbers("counter", COUNTERS)?;
        if counters.iter().any(|it| *it != counters[0]) {
            return Err(format!("INV-9: the counters are {counters:?} at {cut:?}"));
        }
        let links = numbers("link", self.links.get() + 1)?;
        let whole = links.iter().take_while(|it| **it == 1).count();
        if links[whole..].contains(&1) || !(acknowledged..=sent).contains(&(whole as u64)) {
            return Err(format!(
                "INV-9: link {whole} is the first missing one of {acknowledged} to {sent} at {cut:?}"
            ));
        }
        Ok(())
    }

    fn has_lost_data(&self, cut: &Cut) -> bool {
        let of_cut = cut.shards.iter().map(|at| at.log.generation);
        let mut generations = self.cluster.generations().into_values().chain(of_cut);
        self.book.era_number() > 0 || generations.any(|it| it != Generation(1))
    }

    /// Returns the number of cuts that it has checked. With `tears`, each has one shard of a cut before it.
    async fn follow(&self, tears: bool) -> Result<usize, String> {
        let mut checked = 0;
        for node in self.cluster.ids().into_iter().cycle().take_while(|_| !self.stop.is_cancelled())
        {
            self.report();
            let earlier = if tears { self.cut_at(node).await } else { None };
            sleep(Duration::from_millis(40)).await;
            let acknowledged = self.links.get();
            let Some(mut cut) = self.cut_at(node).await else { continue };
            let sent = self.links.get() + 1;
            if let Some(earlier) = earlier {
                cut.shards[0] = earlier.shards[0];
            }
            if self.has_lost_data(&cut) {
                break;
            }
            if !join_all(cut.shards.iter().map(|at| self.replay(at))).await.contains(&false) {
                self.check(&cut, acknowledged, sent)?;
                checked += 1;
            }
        }
        Ok(checked)
    }
}

async fn follow_under_faults(cluster: Arc<Cluster>, tears: bool) -> Result<usize, String> {
    let following = Following {
        cluster: Arc::clone(&cluster),
        book: Book::new(),
        stop: CancellationToken::new(),
        links: Cell::new(0),
        replays: RefCell::default(),
    };
    let faults = async {
        Nemesis::new(Arc::clone(&cluster), Arc::clone(&following.book)).run().await;
        following.stop.cancel();
    };
    let (checked, ..) = tokio::join!(
        Box::pin(following.follow(tears)),
        Box::pin(faults),
        Box::pin(layouts::alternate(&cluster, &following.stop)),
        Box::pin(following.link()),
        Box::pin(following.count()),
    );
    checked
}

/// In even seeds, the slots gather and spread.
#[test]
fn each_cut_is_an_instant_of_the_cluster() {
    let (seeds, checked) = (first_seeds("CUT_SEEDS", 4), parking_lot::Mutex::new(0));
    try_all(&seeds, |seed| {
        let run = async {
            let cluster = match seed % 2 {
                0 => layouts::gathering_cluster(seed).await,
                _ => started(Plan { reshards: true, ..plan(seed) }).await.unwrap(),
            };
            follow_under_faults(cluster, false).await
        };
        let (result, panics) = with_seeded_sizes(seed, Box::pin(run));
        (Vec::from_iter(result.map(|cuts| *checked.lock() += cuts).err()), panics)
    });
    let checked = checked.into_inner();
    println!("{checked} cuts were checked");
    assert!(checked >= 5 * seeds.len() || seeds.len() == 1, "only {checked} cuts were checked");
}

#[test]
fn a_cut_of_two_instants_is_found() {
    let plan = Plan { durable: true, reshards: false, ..plan(1) };
    let result = simulate(plan, async |cluster| follow_under_faults(cluster, true).await);
    assert!(result.as_ref().is_err_and(|it| it.starts_with("INV-9")), "{result:?}");
}

#[test]
fn a_node_with_a_wrong_clock_gives_its_cuts_the_time_of_the_majority() {
    simulate(Plan::steady(1, 3), async |cluster| {
        let time_at = async |node| {
            let cut = cluster.life(node)?.service.cut(false, now() + PATIENCE).await;
            cut.ok().map(|(_, cut)| cut.unix_ms)
        };
        cluster.align_clocks();
        cluster.jump_clock(1, 3_600_000);
        let until = now() + Duration::from_secs(20);
        while time_at(1).await.zip(time_at(2).await).is_none_or(|(a, b)| a.abs_diff(b) > 1_000) {
            assert!(now() < until, "the cuts of node 1 keep its own time");
            sleep(PATIENCE).await;
        }
    });
}
