//! What a seed decides about a run.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use raftcache_base::runtime::random::Random;
use raftcache_core::cluster::table::{LinearizableReads, OnMajorityLoss};
use raftcache_core::types::{EvictionPolicy, Level};
use raftcache_raft::settings::RaftSettings;

pub use crate::mutants::Bug;

/// One run.
#[derive(Clone, Debug)]
pub struct Plan {
    pub seed: u64,
    pub bug: Bug,
    /// The highest level of the build that the nodes start with.
    pub first_build: Level,
    pub nodes: u64,
    /// So many nodes form the cluster. The others join it, and get no replica of the controller.
    pub founders_max: u64,
    pub shards: u16,
    /// With it, the shards are automatic, and split above this size. Needs `maxmemory`.
    pub split_size: Option<u64>,
    pub shard_bytes: u64,
    /// Unless 0, it replaces `shard_bytes`, and the nodes watch their memory.
    pub maxmemory: u64,
    /// Of each shard, if there are as many nodes.
    pub replicas: u64,
    /// The shards' logs survive a crash; otherwise a node that crashes loses its replicas.
    pub durable: bool,
    /// What linearizable reads rest on when the cluster forms.
    pub reads: LinearizableReads,
    /// Nodes change that setting beside the faults, each by itself.
    pub changes_reads: bool,
    /// The policy that the cluster forms with.
    pub eviction: EvictionPolicy,
    /// `None` for the default.
    pub on_majority_loss: Option<OnMajorityLoss>,
    pub delay: Range<Duration>,
    pub drop_probability: f64,
    pub reorder: bool,
    /// Of one flush of the log.
    pub flush: Duration,
    pub snapshot_log_size: u64,
    pub feed_ring_size: usize,
    /// `None` for the default.
    pub script_writes_max: Option<usize>,
    /// Nodes have compression and a tiny disk tier, and most values need both.
    pub tier: bool,
    /// Wall clocks differ by up to this many milliseconds from the true time, each way.
    pub clocks_differ_ms: u64,
    /// Slots go from shard to shard. Each shard has a log time of its own.
    pub reshards: bool,
    /// The slots may gather in one shard. Needs `maxmemory`.
    pub gathers: bool,
    pub clients: u32,
    /// The share of the clients' operations that the script workload takes.
    pub scripts_percent: u64,
    pub keys: u64,
    pub faults: u32,
    /// The run ends with a one-way partition that is never healed.
    pub lasting: bool,
    /// What is left out, by the names of `parts`.
    pub without: BTreeSet<String>,
}

impl Plan {
    pub fn new(seed: u64, bug: Bug) -> Self {
        let mut random = Random::new(seed ^ 0x91a4);
        let mut one_in = |n: u64| random.bits().is_multiple_of(n);
        // Replicas move only where there are more nodes than a shard has replicas.
        let nodes = match seed % 25 {
            10 => 1,
            3 | 13 | 23 => 4,
            20 => 5,
            _ => 3,
        };
        let three = bug != Bug::None;
        let durable = match bug {
            Bug::None => nodes == 1 || !one_in(4),
            Bug::LostReplicaIds => false,
            _ => true,
        };
        let reorder = one_in(3);
        let lossy = one_in(3);
        let slow = one_in(2);
        let compacts = one_in(3);
        let leased = one_in(2);
        let far_apart = one_in(2);
        let low = Duration::from_micros(100);
        let high = Duration::from_millis(if slow { 5 } else { 1 });
        let leaps = bug.looks_for(Bug::MajorityClock) || bug.looks_for(Bug::RetryBeforeExpiry);
        Plan {
            seed,
            bug,
            first_build: Level::MAX,
            nodes: if three { 3 } else { nodes },
            founders_max: if matches!(seed % 50, 45 | 48) { 3 } else { 5 },
            shards: 2 + (random.bits() % 3) as u16,
            shard_bytes: 1 << 20,
            split_size: None,
            maxmemory: 0,
            replicas: 3,
            durable,
            reads: if leased { LinearizableReads::Lease } else { LinearizableReads::Quorum },
            changes_reads: bug == Bug::None && matches!(seed % 11, 3 | 6 | 9),
            eviction: EvictionPolicy::VolatileCacheLru,
            on_majority_loss: None,
            delay: low..high,
            drop_probability: if lossy { 0.01 } else { 0.0 },
            reorder,
            flush: Duration::from_millis(match bug {
                // Until the kernel writes its pages back by itself.
                Bug::SkipFsync => 1_000,
                Bug::AckBeforeFlush => 50,
                _ => 1,
            }),
            snapshot_log_size: if compacts { 2 * 1024 } else { 8 << 20 },
            feed_ring_size: RaftSettings::default().feed_ring_size,
            script_writes_max: None,
            tier: false,
            clocks_differ_ms: if far_apart && leaps { 3_600_000 } else { 10_000 },
            reshards: bug == Bug::OwnedSlots || bug == Bug::None && seed % 3 == 1,
            gathers: false,
            clients: 4,
            // A mutant must be found within its seeds, and none of them needs a script.
            scripts_percent: if bug == Bug::None { 15 } else { 0 },
            keys: 3 + random.bits() % 4,
            faults: bug.faults(),
            lasting: bug == Bug::None && nodes >= 3 && random.bits().is_multiple_of(4),
            without: BTreeSet::new(),
        }
    }

    /// A run in which slots move, and a replica that lags needs a snapshot.
    pub fn of_collections(seed: u64) -> Self {
        let plan = Plan { shard_bytes: 16 << 20, ..Plan::new(seed, Bug::None) };
        Plan { durable: true, reshards: true, snapshot_log_size: 2 * 1024, ..plan }
    }

    /// Three durable nodes that lose no frames and keep their logs, for a test that brings its own faults.
    pub fn steady(seed: u64, shards: u16) -> Self {
        let plan = Plan { nodes: 3, shards, ..Plan::of_collections(seed) };
        Plan { drop_probability: 0.0, snapshot_log_size: 8 << 20, ..plan }
    }

    /// The nodes that form the cluster.
    pub fn founders(&self) -> u64 {
        self.nodes.min(self.founders_max)
    }

    /// What can still be left out. Faults go by their numbers, the last first: without it all before stays as it was.
    pub fn parts(&self) -> Vec<String> {
        let others = [
            ("lasting", self.lasting),
            ("loss", self.drop_probability > 0.0),
            ("reordering", self.reorder),
            ("clients", self.clients > 1),
        ];
        let others = others.into_iter().filter(|(_, has)| *has).map(|(name, _)| name.to_owned());
        let faults = (0..=self.faults).rev().map(|round| round.to_string());
        faults.filter(|round| !self.without.contains(round)).chain(others).collect()
    }

    /// The same without one of its `parts`. Of the clients one stays.
    pub fn leave_out(mut self, part: &str) -> Self {
        assert!(self.parts().iter().any(|own| own == part), "{part} is none of {:?}", self.parts());
        match part {
            "lasting" => self.lasting = false,
            "loss" => self.drop_probability = 0.0,
            "reordering" => self.reorder = false,
            "clients" => self.clients = 1,
            _ => {}
        }
        self.without.insert(part.to_owned());
        self
    }

    /// The command that gives this plan to `test`.
    pub fn command(&self, test: &str) -> String {
        let mut settings = format!("SEED={}", self.seed);
        if self.bug != Bug::None {
            settings += &format!(" BUG={:?}", self.bug);
        }
        if !self.without.is_empty() {
            settings += &format!(" WITHOUT={}", Vec::from_iter(self.without.clone()).join(","));
        }
        format!("{settings} cargo test --workspace --test simulation {test} -- --nocapture")
    }

    /// How far the walls are apart at first, milliseconds: in every other run they agree, and the time of day is
    /// known. Where the leader's own wall decides, that is how it shows.
    pub fn walls_differ_ms(&self) -> u64 {
        let by_wall = matches!(self.bug, Bug::MajorityClock | Bug::RetryBeforeExpiry);
        if by_wall || self.seed.is_multiple_of(2) { 100 } else { self.clocks_differ_ms }
    }

    /// Whether the run brings the faults of a bug and judges what they do.
    pub fn looks_for(&self, bug: Bug) -> bool {
        self.bug.looks_for(bug)
    }
}
