//! What clients do. Each file is one workload: its operations as a history has them, what its clients do, and
//! the rule that its answers are held to.

pub mod append;
pub mod atomic_batch;
pub mod bank;
pub mod bounded;
pub mod caller;
pub mod capacity;
pub mod connection_order;
pub mod consumers;
pub mod counter;
pub mod fill;
pub mod follower_bank;
pub mod full_shards;
pub mod give_up;
pub mod ids;
pub mod job_queue;
pub mod lock;
pub mod pipelined_reads;
pub mod pop_then_read;
pub mod register;
pub mod scan;
pub mod set;
pub mod subscribers;
pub mod ttl;
pub mod watchers;
pub mod workers;

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
pub use caller::Caller;
use serde::{Deserialize, Serialize};

use crate::check::{Search, Verdict};
use crate::cluster::Table;
use crate::history::{Error, History};

/// A workload by name.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, clap::ValueEnum,
)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// Reads, writes, compare-and-set and deletes of one key.
    Register,
    /// A growing set, kept in one value by reading and conditional writing.
    Set,
    /// Transactions that append to lists and read them.
    Append,
    /// Increments, each once.
    Counter,
    /// Numbers that each go to one caller.
    Ids,
    /// Money that is moved between accounts of one shard.
    Bank,
    /// A bank that is read at a follower cluster, which copies it again and again.
    Follower,
    /// Locks with fencing tokens.
    Lock,
    /// Values that live for a while.
    Ttl,
    /// Several keys at once, each by itself.
    Batch,
    /// Pipelined reads with large replies, in order.
    Pipeline,
    /// Keys that are listed while others come and go.
    Scan,
    /// One caller fills a missing key for all.
    Fill,
    /// Reads of any replica, within an age.
    Bounded,
    /// As `append`, on Redis lists.
    List,
    /// Job queues with blocking consumers.
    Queue,
    /// Scripts, transactions and pops in one pipeline: in order, and each once.
    Order,
    /// Job queues whose workers time out and leave.
    Workers,
    /// Consumer groups whose consumers die.
    Consumers,
    /// Watchers of transactions: every change in order, or a resync.
    Watch,
    /// Subscribers of a channel: every message in order, or a closed connection.
    Subscribers,
    /// Large hash tags in a cluster near its memory limit: no key is evicted.
    Capacity,
    /// Clients give up on a write, repeat it and delete the key: it does not return.
    GiveUp,
    /// As `append` and `list`, over several shards.
    CrossList,
    /// As `bank`, over several shards, also with `WATCH` and `MGET`.
    CrossBank,
    /// As `queue`, with moves to another shard.
    CrossMove,
    /// A worker pops a job's id, and reads its payload in another shard.
    CrossPop,
    /// As `cross-list`, in full shards.
    CrossFull,
    /// As `order`, over several shards.
    CrossOrder,
    /// As `cross-order`, in full shards.
    FullOrder,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Kind::Register => "register",
            Kind::Set => "set",
            Kind::Append => "append",
            Kind::Counter => "counter",
            Kind::Ids => "ids",
            Kind::Bank => "bank",
            Kind::Follower => "follower",
            Kind::Lock => "lock",
            Kind::Ttl => "ttl",
            Kind::Batch => "batch",
            Kind::Pipeline => "pipeline",
            Kind::Scan => "scan",
            Kind::Fill => "fill",
            Kind::Bounded => "bounded",
            Kind::List => "list",
            Kind::Queue => "queue",
            Kind::Order => "order",
            Kind::Workers => "workers",
            Kind::Consumers => "consumers",
            Kind::Watch => "watch",
            Kind::Subscribers => "subscribers",
            Kind::Capacity => "capacity",
            Kind::GiveUp => "give-up",
            Kind::CrossList => "cross-list",
            Kind::CrossBank => "cross-bank",
            Kind::CrossMove => "cross-move",
            Kind::CrossPop => "cross-pop",
            Kind::CrossFull => "cross-full",
            Kind::CrossOrder => "cross-order",
            Kind::FullOrder => "full-order",
        })
    }
}

impl Kind {
    /// Every workload.
    pub const ALL: [Kind; 30] = [
        Kind::Register,
        Kind::Set,
        Kind::Append,
        Kind::Counter,
        Kind::Ids,
        Kind::Bank,
        Kind::Follower,
        Kind::Lock,
        Kind::Ttl,
        Kind::Batch,
        Kind::Pipeline,
        Kind::Scan,
        Kind::Fill,
        Kind::Bounded,
        Kind::List,
        Kind::Queue,
        Kind::Order,
        Kind::Workers,
        Kind::Consumers,
        Kind::Watch,
        Kind::Subscribers,
        Kind::Capacity,
        Kind::GiveUp,
        Kind::CrossList,
        Kind::CrossBank,
        Kind::CrossMove,
        Kind::CrossPop,
        Kind::CrossFull,
        Kind::CrossOrder,
        Kind::FullOrder,
    ];

    /// The workloads that `all`, `cross` or `all,cross` stands for.
    pub fn set_named(name: &str) -> Option<Vec<Kind>> {
        let (usual, cross) =
            (matches!(name, "all" | "all,cross"), matches!(name, "cross" | "all,cross"));
        let is_meant = |kind: &Kind| {
            usual && kind.is_usual() || cross && kind.spans_shards() && !kind.fills_cluster()
        };
        (usual || cross).then(|| Kind::ALL.into_iter().filter(is_meant).collect())
    }

    /// Whether it runs beside others, on any cluster. `capacity` fills a cluster of its own, and `follower` starts a
    /// second one. The others that are left out run only if they are named.
    pub fn is_usual(self) -> bool {
        !matches!(self, Kind::Capacity | Kind::Workers | Kind::Consumers | Kind::Follower)
            && !matches!(self, Kind::GiveUp | Kind::Subscribers)
            && !self.spans_shards()
    }

    /// Whether one operation has keys of several shards.
    pub fn spans_shards(self) -> bool {
        matches!(self, Kind::CrossList | Kind::CrossBank | Kind::CrossMove | Kind::CrossPop)
            || matches!(self, Kind::CrossFull | Kind::CrossOrder | Kind::FullOrder)
    }

    pub fn fills_cluster(self) -> bool {
        self.limits().is_some()
    }

    /// Lines of the section `cluster`, if it needs a small cluster of its own.
    pub fn limits(self) -> Option<String> {
        match self {
            Kind::Capacity => Some(capacity::settings()),
            Kind::CrossFull | Kind::FullOrder => Some(full_shards::SETTINGS.to_owned()),
            _ => None,
        }
    }

    /// A key of a group. The group is its hash tag, unless the workload spans shards.
    fn key(self, group: &str, member: impl fmt::Display) -> String {
        if self.spans_shards() {
            format!("{group}:{member}")
        } else {
            format!("{{{group}}}:{member}")
        }
    }

    /// Whether its Redis clients send some operations as Lua scripts.
    pub fn has_scripts(self) -> bool {
        matches!(self, Kind::Register | Kind::Counter | Kind::Bank | Kind::CrossBank)
    }

    /// Holds what a history has of it to its rule.
    ///
    /// # Errors
    /// If an operation is none of this workload.
    pub fn check(self, history: &History, search: &Search) -> Result<Verdict, Error> {
        match self {
            Kind::Register => register::check(history, search),
            Kind::Set => set::check(history),
            Kind::Append | Kind::List | Kind::CrossList | Kind::CrossFull => {
                append::check(history, self)
            }
            Kind::Queue | Kind::CrossMove => job_queue::check(history, self),
            Kind::CrossPop => pop_then_read::check(history),
            Kind::Order | Kind::CrossOrder | Kind::FullOrder => {
                connection_order::check(history, self)
            }
            Kind::Workers => workers::check(history),
            Kind::Consumers => consumers::check(history),
            Kind::Watch => watchers::check(history),
            Kind::Subscribers => subscribers::check(history),
            Kind::Counter => counter::check(history),
            Kind::Ids => ids::check(history),
            Kind::Bank | Kind::CrossBank => bank::check(history, self, search),
            Kind::Follower => follower_bank::check(history),
            Kind::Lock => lock::check(history),
            Kind::Ttl => ttl::check(history, search),
            Kind::Batch => atomic_batch::check(history, search),
            Kind::Pipeline => pipelined_reads::check(history),
            Kind::Scan => scan::check(history),
            Kind::Fill => fill::check(history, search),
            Kind::Bounded => bounded::check(history),
            Kind::GiveUp => give_up::check(history),
            Kind::Capacity => capacity::check(history, search),
        }
    }

    /// Runs it with these callers until their time is over. What is answered ends with the last reads,
    /// which are done when `healed` is, and again until all of them are answered.
    ///
    /// # Errors
    /// If a client panicked.
    pub async fn run(
        self,
        callers: Vec<Caller>,
        (name, table): (&str, &Table),
        healed: impl Future<Output = ()>,
    ) -> anyhow::Result<()> {
        let name = format!("{name}:{self}");
        match self {
            Kind::Register => drive(register::Clients::new(&name), callers, healed).await,
            Kind::Set => drive(set::Clients::new(&name), callers, healed).await,
            Kind::Append | Kind::List | Kind::CrossList => {
                drive(append::Clients::new(&name, self), callers, healed).await
            }
            Kind::Queue | Kind::CrossMove => {
                drive(job_queue::Clients::new(&name, self), callers, healed).await
            }
            Kind::CrossPop => drive(pop_then_read::Clients::new(&name), callers, healed).await,
            Kind::CrossFull => {
                let lists = append::Clients::new(&name, Kind::CrossList);
                drive(full_shards::Clients::new(&name, lists), callers, healed).await
            }
            Kind::Order | Kind::CrossOrder => {
                drive(connection_order::Clients::new(&name, self), callers, healed).await
            }
            Kind::FullOrder => {
                let lists = connection_order::Clients::new(&name, self);
                drive(full_shards::Clients::new(&name, lists), callers, healed).await
            }
            Kind::Workers => drive(workers::Clients::new(&name), callers, healed).await,
            Kind::Consumers => drive(consumers::Clients::new(&name), callers, healed).await,
            Kind::Watch => drive(watchers::Clients::new(&name), callers, healed).await,
            Kind::Subscribers => drive(subscribers::Clients::new(&name), callers, healed).await,
            Kind::Counter => drive(counter::Clients::new(&name), callers, healed).await,
            Kind::Ids => drive(ids::Clients::new(&name), callers, healed).await,
            Kind::Bank | Kind::CrossBank => drive(bank::Clients::new(&name), callers, healed).await,
            Kind::Follower => drive(follower_bank::Clients, callers, healed).await,
            Kind::Lock => drive(lock::Clients::new(&name), callers, healed).await,
            Kind::Ttl => drive(ttl::Clients::new(&name), callers, healed).await,
            Kind::Batch => drive(atomic_batch::Clients::new(&name), callers, healed).await,
            Kind::Pipeline => drive(pipelined_reads::Clients::new(&name), callers, healed).await,
            Kind::Scan => drive(scan::Clients::new(&name), callers, healed).await,
            Kind::Fill => drive(fill::Clients::new(&name), callers, healed).await,
            Kind::GiveUp => drive(give_up::Clients::new(&name), callers, healed).await,
            Kind::Bounded => drive(bounded::Clients::new(&name), callers, healed).await,
            Kind::Capacity => {
                drive(capacity::Clients::new(&name, &capacity::tags(table)?), callers, healed).await
            }
        }
    }
}

/// What the clients of one workload do. They share it.
pub trait Workload: Send + Sync + 'static {
    /// A few operations of one process.
    fn step(&self, caller: &mut Caller) -> impl Future<Output = ()> + Send;

    /// The last reads, when all faults are over: what was acknowledged must be there.
    fn last(&self, caller: &mut Caller) -> impl Future<Output = ()> + Send;
}

/// Before last reads of which one failed are done again.
const LAST_AGAIN: Duration = Duration::from_millis(250);

async fn drive<W: Workload>(
    workload: W,
    callers: Vec<Caller>,
    healed: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let workload = Arc::new(workload);
    let mut working = Vec::new();
    for mut caller in callers {
        let workload = Arc::clone(&workload);
        working.push(raftcache_client::shared::task::spawn("jepsen client", async move {
            while caller.goes_on().await {
                workload.step(&mut caller).await;
            }
            caller
        }));
    }
    let mut rested = Vec::new();
    for work in working {
        rested.push(work.await?.context("a client panicked")?);
    }
    healed.await;
    let Some(caller) = rested.first_mut() else { return Ok(()) };
    // A read that failed says nothing, and would hide a lost write.
    loop {
        let before = caller.failures();
        workload.last(caller).await;
        if caller.failures() == before {
            return Ok(());
        }
        tokio::time::sleep(LAST_AGAIN).await;
    }
}

/// The keys of a workload: some at a time, and new ones after a while, because the time to check a key grows
/// faster than what was done to it.
#[derive(Debug)]
pub struct Keys {
    name: String,
    /// How many are in use together.
    at_once: u64,
    /// Steps for each before others take their place.
    steps: u64,
    taken: AtomicU64,
}

impl Keys {
    /// Nobody has used any yet.
    pub fn new(name: &str, at_once: u64, steps: u64) -> Keys {
        Keys { name: name.to_owned(), at_once, steps, taken: AtomicU64::new(0) }
    }

    fn at(&self, taken: u64) -> u64 {
        taken / (self.at_once * self.steps) * self.at_once + taken % self.at_once
    }

    fn name(&self, number: u64) -> String {
        format!("{}:{number}", self.name)
    }

    /// The key of a step.
    pub fn next(&self) -> String {
        self.name(self.at(self.taken.fetch_add(1, Ordering::Relaxed)))
    }

    /// Counts so many steps for each key in use, so that others take their place sooner.
    pub fn skip(&self, steps: u64) {
        self.taken.fetch_add(steps * self.at_once, Ordering::Relaxed);
    }

    /// Every key that was given out.
    pub fn all(&self) -> Vec<String> {
        let taken = self.taken.load(Ordering::Relaxed);
        let count =
            (taken.saturating_sub(self.at_once)..taken).map(|taken| self.at(taken) + 1).max();
        (0..count.unwrap_or(0)).map(|number| self.name(number)).collect()
    }
}

/// A value that nobody ever writes: stands for an answer that is none of ours.
pub const FOREIGN: i64 = i64::MIN;

/// A value as a number.
pub fn number(text: &str) -> i64 {
    text.parse().ok().or_else(|| crate::spilling::large_number(text)).unwrap_or(FOREIGN)
}

/// A list as a value has it: each element with a comma behind it.
pub fn elements(text: Option<&str>) -> Vec<i64> {
    text.unwrap_or_default().split_terminator(',').map(number).collect()
}

/// Numbers that are given out once.
#[derive(Debug, Default)]
pub struct Values(AtomicU64);

impl Values {
    /// From 1.
    pub fn next(&self) -> i64 {
        i64::try_from(self.0.fetch_add(1, Ordering::Relaxed) + 1).unwrap_or(i64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_take_turns_and_none_is_forgotten() {
        let keys = Keys::new("k", 2, 3);
        assert!(keys.all().is_empty());
        let taken: Vec<String> = (0..7).map(|_| keys.next()).collect();
        assert_eq!(taken, ["k:0", "k:1", "k:0", "k:1", "k:0", "k:1", "k:2"]);
        assert_eq!(keys.all(), ["k:0", "k:1", "k:2"]);
    }

    #[test]
    fn skipped_steps_bring_new_keys_sooner_and_none_is_forgotten() {
        let keys = Keys::new("k", 2, 3);
        assert_eq!(keys.next(), "k:0");
        keys.skip(2);
        assert_eq!([keys.next(), keys.next()], ["k:1", "k:2"]);
        keys.skip(1);
        assert_eq!(keys.all(), ["k:0", "k:1", "k:2", "k:3"]);
    }

    #[test]
    fn a_value_that_is_no_number_is_told_apart() {
        assert_eq!(elements(Some("1,x,3,")), [1, FOREIGN, 3]);
        assert!(elements(None).is_empty());
    }
}
