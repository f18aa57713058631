//! Faults, one after another, as the seed says.

mod deposed;
mod kinds;
mod read_settings;
mod resets;

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::random::Random;
use raftcache_core::cluster::machine::{ChangeNode, ChangeShards, NodeChange, Order};
use raftcache_core::types::NodeId;

pub use self::deposed::MARGIN_PPM;
use self::kinds::Fault::{self, *};
use self::kinds::{CRASHES, LOSSES, NO_CRASHES};
use crate::book::Book;
use crate::cluster::{Backup, Cluster};
use crate::plan::Bug;
use crate::run::{caught_up, formed};

/// How far a wrong clock is off, milliseconds.
const WRONG_MS: i64 = 3_600_000;
/// How long a silence lasts: longer than a session that nobody uses.
const SILENCE: Duration = Duration::from_secs(11 * 60);
/// Longest that an operation which its client gave up may go on.
const LINGER: Duration = Duration::from_secs(5);

/// What a nemesis has done.
#[derive(Clone, Copy, Default, Debug)]
pub struct Happened {
    pub faults: u64,
    /// Elections of groups that are gone.
    pub elections: u64,
    /// Sum of all terms when the groups of now began.
    pub terms_before: u64,
}

/// Brings faults about.
pub struct Nemesis {
    cluster: Arc<Cluster>,
    book: Arc<Book>,
    random: Random,
    /// The node whose disk gets an older copy back.
    weak: u64,
    backup: Option<Backup>,
    faults: u64,
    /// Sum of all terms when the groups began, and elections of groups that are gone.
    terms_before: u64,
    elections: u64,
}

impl Nemesis {
    pub fn new(cluster: Arc<Cluster>, book: Arc<Book>) -> Self {
        let mut random = Random::new(cluster.plan.seed ^ 0x4e3e_5150);
        let weak = 1 + random.bits() % cluster.plan.nodes;
        let terms_before = cluster.terms();
        let (backup, faults, elections) = (None, 0, 0);
        Nemesis { cluster, book, random, weak, backup, faults, terms_before, elections }
    }

    /// All faults of the plan; the network is whole and every node runs when it returns.
    pub async fn run(mut self) -> Happened {
        for round in 0..=self.cluster.plan.faults {
            // One more than planned, if no leader has changed by then.
            if round == self.cluster.plan.faults
                && (self.cluster.plan.bug != Bug::None || self.elections_so_far() > 0)
            {
                break;
            }
            // Each has numbers of its own: it stays what it is when others are left out.
            self.random = Random::new(self.cluster.plan.seed ^ (u64::from(round + 1) << 48));
            self.rest(200, 1_200).await;
            if round == 1 {
                self.backup = Some(self.cluster.backup(self.weak));
            }
            if self.cluster.plan.without.contains(&round.to_string()) {
                continue;
            }
            let fault = self.choose(round);
            self.book.note(format_args!("fault {round}: {fault:?}"));
            self.faults += 1;
            self.bring_beside_read_changes(fault).await;
            self.heal().await;
        }
        let Nemesis { faults, elections, terms_before, .. } = self;
        Happened { faults, elections, terms_before }
    }

    fn elections_so_far(&self) -> u64 {
        self.elections + self.cluster.terms().saturating_sub(self.terms_before)
    }

    fn choose(&mut self, round: u32) -> Fault {
        let plan = &self.cluster.plan;
        let even = round.is_multiple_of(2);
        match plan.bug {
            Bug::SkipFsync | Bug::AckBeforeFlush => return PowerLoss,
            Bug::LeaseAfterRead | Bug::LeaseAtHandOver => return DeafHandOver,
            Bug::BeyondMargin => return SlowLease,
            Bug::ConfirmedByWatch | Bug::CarriedSameVote => return LateWatch,
            Bug::LeaseByPromise
            | Bug::PromisesStop
            | Bug::CandidateKeepsPromise
            | Bug::VoterKeepsPromise
            | Bug::EarlyVotesMarked => return FeignedDeath,
            Bug::StaleReads => return IsolateLeader,
            Bug::UnknownAsRejected => return if even { CrashLeader } else { IsolateLeader },
            Bug::EchoLife => return RestartAlone,
            Bug::RetryBeforeExpiry => return WrongClock,
            Bug::LostReplicaIds => return LoseAll,
            Bug::ShortLog => return if round < 2 { Isolate } else { OldCopy },
            Bug::MajorityClock => return WrongClock,
            Bug::SnapshotReplies => return Purge,
            Bug::OwnedSlots => return Reshard,
            Bug::None | Bug::LoggedTime | Bug::BlankRestart | Bug::ReusedRequestId => {}
        }
        if round == plan.faults {
            return if plan.durable { CrashLeader } else { HandOver };
        }
        let (durable, seed) = (plan.durable, plan.seed);
        let rare = round == 2 && plan.nodes == 3 && plan.bug == Bug::None;
        // Seldom: it costs as much as a dozen other seeds.
        if rare && durable && seed % 128 == 16 && plan.looks_for(Bug::RetryBeforeExpiry) {
            return Silence;
        }
        if rare && durable && seed.is_multiple_of(8) && plan.looks_for(Bug::ShortLog) {
            return OldCopy;
        }
        if plan.nodes > 3 && !even {
            return Move;
        }
        if plan.nodes > 3 && self.random.bits().is_multiple_of(4) {
            return Ring;
        }
        if plan.reshards && self.random.bits().is_multiple_of(2) {
            return Reshard;
        }
        // Of one node at a time: two would be a majority.
        let whole = self.cluster.lost().is_empty();
        if round > 0 && plan.nodes == 3 && seed % 8 == 3 && plan.bug == Bug::None && whole {
            return NewDisks;
        }
        let list = match (durable, self.random.bits().is_multiple_of(2)) {
            (_, false) => &NO_CRASHES[..],
            (true, true) => &CRASHES[..],
            (false, true) => &LOSSES[..],
        };
        let at = self.random.bits() as usize % list.len();
        self.allowed(list[at])
    }

    /// A fault that the product is not up to yet gives way to another one.
    fn allowed(&self, fault: Fault) -> Fault {
        let plan = &self.cluster.plan;
        match fault {
            WrongClock if !plan.looks_for(Bug::MajorityClock) => CrashLeader,
            WrongRate | Leap if !plan.looks_for(Bug::MajorityClock) => Jump,
            LoseAll if !plan.looks_for(Bug::LostReplicaIds) => LoseMajority,
            LoseAll | LoseMajority if plan.nodes != 3 => Crash,
            Ring | SlowLease | DeafHandOver | LateWatch | FeignedDeath if plan.nodes == 1 => Pause,
            // While one node has lost what it held, the other two must keep it.
            CrashMajority | PowerLoss if !self.cluster.lost().is_empty() => Crash,
            other => other,
        }
    }

    async fn bring(&mut self, fault: Fault) {
        let victim = self.victim();
        match fault {
            Isolate => self.isolate(victim),
            IsolateLeader => {
                let leader = self.leader();
                self.isolate(leader);
            }
            OneWay => {
                let others = self.cluster.others(victim);
                let both = self.random.bits().is_multiple_of(2);
                for other in others.into_iter().take(if both { 2 } else { 1 }) {
                    self.cluster.network.cut(NodeId(victim), NodeId(other));
                }
            }
            Bridge => {
                if let [one, other, ..] = self.cluster.others(victim)[..] {
                    self.cluster.network.partition(&[&[NodeId(one)], &[NodeId(other)]]);
                }
            }
            Ring => self.ring(),
            Duplicates => self.duplicates().await,
            SlowLinks => self.slow_links(victim).await,
            Pause => self.pause().await,
            SlowLease => self.slow_lease().await,
            DeafHandOver => self.deaf_hand_over().await,
            LateWatch => self.late_watch().await,
            Resets => self.resets().await,
            FeignedDeath => self.feigned_death().await,
            Lossy => self.cluster.network.set_drop_probability(0.25),
            Crash => self.crash(&[victim]).await,
            CrashLeader => {
                let leader = self.leader();
                self.crash(&[leader]).await;
            }
            CrashMajority => {
                let others = self.cluster.others(victim);
                self.crash(&others).await;
            }
            PowerLoss => {
                let all = self.cluster.ids();
                self.crash(&all).await;
            }
            Jump => {
                let most = self.cluster.plan.clocks_differ_ms;
                for id in self.cluster.ids() {
                    let delta = (self.random.bits() % (2 * most + 1)) as i64 - most as i64;
                    self.cluster.jump_clock(id, delta);
                }
            }
            HandOver => self.hand_over().await,
            RestartAlone => {
                self.crash(&[victim]).await;
                self.rest(1_800, 2_600).await;
                self.isolate(victim);
                self.rest(1_500, 4_000).await;
            }
            WrongClock => self.wrong_clock().await,
            WrongRate => {
                let (leader, fast) = (self.leader(), self.random.bits().is_multiple_of(2));
                let rate_ppm = if fast { 2_000_000 } else { 500_000 };
                self.set_rate(leader, rate_ppm);
                self.rest(2_000, 8_000).await;
                self.cluster.set_clock_rate(leader, 1_000_000);
            }
            Leap => {
                let leader = self.leader();
                self.book.note(format_args!("wall of n{leader} leaps"));
                self.cluster.jump_clock(leader, WRONG_MS);
                self.rest(2_000, 5_000).await;
                self.cluster.jump_clock(leader, -WRONG_MS);
            }
            NewDisks => self.new_disks(victim).await,
            Move => self.move_replicas(victim).await,
            Reshard => self.reshard().await,
            Silence => self.silence().await,
            OldCopy => self.old_copy().await,
            LoseMajority | LoseAll => self.lose(fault).await,
            DiskFails => {
                let victim =
                    if self.random.bits().is_multiple_of(2) { self.leader() } else { victim };
                let kinds =
                    [ErrorKind::StorageFull, ErrorKind::ReadOnlyFilesystem, ErrorKind::Other];
                let kind = kinds[self.random.bits() as usize % kinds.len()];
                self.book.note(format_args!("disk of n{victim}: {kind}"));
                self.cluster.set_disk(victim, Some(kind));
            }
            DiskHangs => self.disk_hangs().await,
            DiskLow => {
                let leader = self.leader();
                self.cluster.set_free_bytes(leader, Some(0));
                self.rest(2_000, 5_000).await;
            }
            Purge => {
                self.isolate(victim);
                self.rest(300, 900).await;
                self.purge().await;
            }
        }
        self.rest(300, 2_500).await;
    }

    async fn heal(&mut self) {
        for id in self.cluster.ids() {
            self.cluster.set_disk(id, None);
            self.cluster.slow_disk(id, Duration::ZERO);
            self.cluster.set_free_bytes(id, None);
        }
        self.cluster.network.heal();
        self.cluster.network.set_drop_probability(self.cluster.plan.drop_probability);
        self.book.note(format_args!("healed"));
    }

    /// Any node; where it loses what it holds, the one that has lost it already, until it is whole again.
    fn victim(&mut self) -> u64 {
        let lost = self.cluster.lost().first().copied().filter(|_| !self.cluster.plan.durable);
        lost.unwrap_or_else(|| self.any())
    }

    fn any(&mut self) -> u64 {
        1 + self.random.bits() % self.cluster.plan.nodes
    }

    fn one_in(&mut self, n: u64) -> bool {
        self.random.bits().is_multiple_of(n)
    }

    fn set_rate(&self, leader: u64, rate_ppm: u64) {
        self.book.note(format_args!("clocks of n{leader}: rate {rate_ppm}"));
        self.cluster.set_clock_rate(leader, rate_ppm);
        self.book.era.lock().bounded.rate_changed(self.book.now_ms());
        self.book.era.lock().locks.fast_clock |= rate_ppm > 1_000_000;
    }

    /// A node that leads some shard, as it believes.
    fn leader(&mut self) -> u64 {
        let groups = self.cluster.groups();
        let mut leaders = groups.iter().filter(|(_, group)| group.replica().is_leader());
        let skip = self.random.bits() as usize % usize::from(self.cluster.plan.shards);
        let leader = leaders.nth(skip).map(|(id, _)| *id);
        leader.unwrap_or_else(|| self.any())
    }

    fn isolate(&self, id: u64) {
        self.book.note(format_args!("n{id} is cut off"));
        self.cluster.isolate(id);
    }

    fn ring(&self) {
        let nodes = self.cluster.plan.nodes;
        let next = |id| id % nodes + 1;
        for from in self.cluster.ids() {
            let is_far = |to: &u64| *to != next(from) && (nodes == 3 || from != next(*to));
            for to in self.cluster.others(from).into_iter().filter(is_far) {
                self.cluster.network.cut(NodeId(from), NodeId(to));
            }
        }
    }

    async fn duplicates(&mut self) {
        let latest = Duration::from_millis(if self.one_in(2) { 10 } else { 2_000 });
        self.cluster.network.set_duplicates(Duration::ZERO..latest);
        self.rest(200, 1_000).await;
        self.hand_over().await;
    }

    async fn disk_hangs(&mut self) {
        let leader = self.leader();
        let slowdown = if self.one_in(3) { Duration::from_millis(250) } else { Duration::MAX };
        self.book.note(format_args!("flushes of n{leader} take {slowdown:?}"));
        self.cluster.slow_disk(leader, slowdown);
        self.rest(200, 4_000).await;
        if self.cluster.plan.durable && self.one_in(3) {
            self.crash(&[leader]).await;
        }
    }

    async fn slow_links(&mut self, id: u64) {
        let longest = Duration::from_millis(20 + self.random.bits() % 380);
        self.book.note(format_args!("links of n{id} take up to {longest:?}"));
        self.cluster.network.set_slow(NodeId(id), longest / 4..longest);
        self.rest(500, 2_000).await;
    }

    async fn crash(&mut self, ids: &[u64]) {
        let is_kill = self.one_in(2);
        self.book.note(format_args!("{} {ids:?}", if is_kill { "kill" } else { "crash" }));
        for id in ids {
            if is_kill { self.cluster.kill(*id) } else { self.cluster.crash(*id) }
        }
        self.rest(20, 2_000).await;
        for id in ids {
            self.cluster.start(*id).await;
            self.book.note(format_args!("n{id} started"));
            if self.random.bits().is_multiple_of(2) {
                self.rest(1, 400).await;
            }
        }
    }

    /// A leader comes back an hour fast, is given its leaderships again, and is right at last.
    async fn wrong_clock(&mut self) {
        let leader = self.leader();
        let slow = self.cluster.plan.bug == Bug::None && self.random.bits().is_multiple_of(4);
        let sign = if slow { -1 } else { 1 };
        self.book.note(format_args!("clock of n{leader}: {} ms", sign * WRONG_MS));
        self.cluster.jump_clock(leader, sign * WRONG_MS);
        self.crash(&[leader]).await;
        // Past the time for which it keeps still after its start.
        self.rest(2_000, 3_000).await;
        self.hand_over_to(leader).await;
        self.rest(2_000, 5_000).await;
        self.cluster.jump_clock(leader, -sign * WRONG_MS);
    }

    /// Every shard that another node leads is handed to this one, if it will have it.
    async fn hand_over_to(&mut self, id: u64) {
        let groups = self.cluster.groups();
        let own: Vec<_> = groups.iter().filter(|(node, _)| *node == id).collect();
        for (_, group) in groups.iter().filter(|(node, _)| *node != id) {
            let (key, leads) = (group.replica().key(), group.replica().is_leader());
            let target = own.iter().map(|(_, group)| group.replica().key());
            let target = target.filter(|_| leads).find(|target| target.group == key.group);
            if let Some(target) = target {
                let deadline = now() + Duration::from_secs(1);
                let moved = group.replica().hand_over_to(Some(target.replica), deadline).await;
                self.book.note(format_args!("{} to n{id}: {}", key.group, moved.is_ok()));
            }
        }
    }

    /// Clients rest for longer than a session lasts; meanwhile every group writes once a second.
    async fn silence(&mut self) {
        let book = Arc::clone(&self.book);
        let at_rest = book.rest.write().await;
        let until = now() + SILENCE;
        while now() < until {
            tokio::time::sleep(Duration::from_secs(1)).await;
            self.cluster.tick_everywhere().await;
        }
        drop(at_rest);
        self.rest(2_000, 4_000).await;
    }

    async fn new_disks(&mut self, id: u64) {
        self.cluster.crash(id);
        self.rest(20, 2_000).await;
        self.book.note(format_args!("n{id} starts on new disks"));
        self.cluster.replace_disks(id, &mut self.random);
        self.cluster.start(id).await;
        self.rest(100, 5_000).await;
    }

    /// Only once the others hold all that it acknowledged. With one that is behind it would be a majority that lacks
    /// writes, which Raft does not survive (docs/internals/failures.md, "A log loses acknowledged entries").
    async fn old_copy(&mut self) {
        let Some(backup) = self.backup.clone() else { return };
        let id = self.weak;
        if let Err(problem) = formed(&self.cluster).await {
            return self.book.violated(problem);
        }
        let mut seen = self.cluster.replicas();
        self.cluster.crash(id);
        self.rest(500, 2_000).await;
        // Its last acknowledgements were on their way.
        seen.extend(self.cluster.replicas());
        if let Err(problem) = caught_up(&self.cluster, &seen).await {
            self.book.violated(problem);
        }
        self.book.note(format_args!("n{id} gets an older copy back"));
        self.cluster.restore(id, &backup);
        self.cluster.start(id).await;
        self.rest(3_000, 5_000).await;
    }

    /// All data in memory is lost, while clients rest: the groups must begin again in a new
    /// generation (INV-7), and every node must become ready.
    async fn lose(&mut self, fault: Fault) {
        let book = Arc::clone(&self.book);
        let _at_rest = book.rest.write().await;
        tokio::time::sleep(LINGER).await;
        // Two at once are a majority only of three that are whole.
        if let Err(problem) = formed(&self.cluster).await {
            return self.book.violated(problem);
        }
        self.elections = self.elections_so_far();
        let before = self.cluster.generations();
        let ids = self.cluster.ids();
        if fault == LoseAll {
            self.book.note(format_args!("crash {ids:?}"));
            ids.iter().for_each(|id| self.cluster.crash(*id));
            for id in &ids {
                self.cluster.start(*id).await;
                tokio::time::sleep(Duration::from_secs(3)).await;
            }
        } else {
            let two = self.cluster.others(self.weak);
            self.crash(&two).await;
        }
        self.cluster.all_begin_again();
        if let Err(problem) = formed(&self.cluster).await {
            return self.book.violated(problem);
        }
        let after = self.cluster.generations();
        if before.iter().any(|(shard, old)| after.get(shard).is_some_and(|new| new <= old)) {
            self.book.violated(format!("INV-7: generations {before:?} became {after:?}"));
        }
        if fault == LoseAll && self.cluster.has_replaced() {
            // Nothing of the new generation was lost.
            self.book.violated("a replica that never ran was counted as lost".to_owned());
        }
        self.terms_before = self.cluster.terms();
        self.book.note(format_args!("generations {after:?}"));
        self.book.begin_era(&self.cluster.plan);
    }

    /// Drains the node, or takes it back if it is drained.
    async fn move_replicas(&mut self, victim: u64) {
        let running = self.cluster.running();
        let asked = running[self.random.bits() as usize % running.len()];
        let life = self.cluster.life(asked).expect("it runs");
        let drained = life.service.table().draining.contains(&NodeId(victim));
        let change = if drained { NodeChange::Join } else { NodeChange::Drain };
        let order = Order::ChangeNode(ChangeNode { node: NodeId(victim), change });
        // Where too few nodes are left it is refused, and without a leader of the controller it is not done.
        let changed = life.service.order(order, now() + Duration::from_secs(2)).await;
        self.book.note(format_args!("{change:?} n{victim}: {}", changed.is_ok()));
        self.rest(50, 1_500).await;
        let crashes = match self.random.bits() % 3 {
            0 => return,
            1 => self.leader(),
            _ => victim,
        };
        // In memory only the one crashes that has lost its replicas already.
        let crashes = if self.cluster.plan.durable { crashes } else { self.victim() };
        self.crash(&[crashes]).await;
    }

    async fn reshard(&mut self) {
        let running = self.cluster.running();
        let asked = running[self.random.bits() as usize % running.len()];
        let life = self.cluster.life(asked).expect("it runs");
        let table = life.service.table();
        let shards = u16::try_from(table.shards.len()).expect("a few") + 1;
        let mut any = table.shards.keys().copied().cycle();
        let shard = any.nth(self.random.bits() as usize % 8).expect("there is one");
        let change = match self.random.bits() % 8 {
            0 => ChangeShards::Stop,
            1 | 2 if shards <= 6 => ChangeShards::Split { shard, shards },
            3..=5 if shards <= 6 => ChangeShards::Add { shards },
            _ => ChangeShards::Remove(shard),
        };
        // The last shard is not removed, and without a leader of the controller nothing is.
        let deadline = now() + Duration::from_secs(2);
        let changed = life.service.order(Order::ChangeShards(change), deadline).await;
        self.book.note(format_args!("{change:?}: {}", changed.is_ok()));
        self.rest(0, 100).await;
        match self.random.bits() % 4 {
            0 => {}
            1 => self.hand_over().await,
            2 => {
                let leader = self.leader();
                self.isolate(leader);
            }
            _ => {
                // In memory only the one crashes that has lost its replicas already.
                let victim = if self.cluster.plan.durable { self.leader() } else { self.victim() };
                self.crash(&[victim]).await;
            }
        }
    }

    async fn hand_over(&mut self) {
        let deadline = now() + Duration::from_secs(1);
        for (id, group) in self.cluster.groups() {
            if group.replica().is_leader() {
                // A transfer that did not happen is no fault of anybody.
                let moved = group.replica().hand_over(deadline).await.is_ok();
                self.book.note(format_args!("n{id} handed over: {moved}"));
            }
        }
    }

    async fn purge(&mut self) {
        for (id, group) in self.cluster.groups() {
            let deadline = now() + Duration::from_millis(500);
            let replica = group.replica();
            let taken = replica.snapshot_now(deadline).await.is_ok();
            let purged = taken && replica.purge_to_snapshot().await.is_ok();
            self.book.note(format_args!("n{id} snapshot {taken} purge {purged}"));
        }
    }

    async fn rest(&mut self, low_ms: u64, high_ms: u64) {
        let us = low_ms * 1_000 + self.random.bits() % ((high_ms - low_ms) * 1_000);
        tokio::time::sleep(Duration::from_micros(us)).await;
    }
}

/// The script of a blank restart: what was acknowledged without one node is wiped on the others.
pub async fn blank_restart(cluster: &Cluster) {
    for spared in 1..=cluster.plan.nodes {
        let others: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != spared).collect();
        let beyond: Vec<NodeId> = others.iter().copied().map(NodeId).collect();
        cluster.network.partition(&[&[NodeId(spared)], &beyond]);
        tokio::time::sleep(Duration::from_secs(3)).await;
        for id in &others {
            cluster.crash(*id);
            cluster.wipe_logs(*id);
        }
        cluster.network.heal();
        for id in &others {
            cluster.start(*id).await;
        }
        tokio::time::sleep(Duration::from_secs(4)).await;
    }
}
