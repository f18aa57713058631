//! Chooses the cache entry to evict when the shard is full. The order is replicated state: it changes only inside
//! apply, and every replica chooses the same victim (INV-3).
//!
//! All policies work on the same queues, so a change of policy rewrites no entry (docs/adr/0007).
//!
//! An entry has a rank, a count of uses and a tick, and each rank has a queue. A policy scores the oldest entry of each
//! queue. The policies' constants are rules of apply. ARC and S3-FIFO divide a shard by entries, not bytes. Ghosts and
//! ARC's target are replicated, but do not migrate. ARC's variant CAR would only save a lock that touches hold anyway.

mod arc;
mod cache_lru;
mod ghosts;
mod lfu;
mod lru;
mod nearest_deadline;
mod no_eviction;
mod policy;
mod queues;
mod random_victim;
mod s3_fifo;
mod size_aware;

use std::collections::VecDeque;

pub use cache_lru::KEPT_REQUEUES_MAX;
pub use policy::EvictionHistory;
pub use queues::{Grade, Link, Links, tick_of};

use self::ghosts::{GhostPage, Ghosts};
use self::policy::{Eviction, Resident, Reuse, has_aged};
use self::queues::{KEPT_BITS, NUMBER_GRADE, RANKS, RankedQueues, USES_MAX, queue_of, queues_in};
use super::digest::fold;
use super::expiry::Deadlines;
use super::keyspace::{EntryId, EntryRef, Keyspace, NEVER};
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::{EvictionPolicy, SetEviction};

/// Most entries that are queued again for one eviction.
pub const REQUEUES_MAX: usize = 64;

/// One step of the search for a victim.
#[derive(Clone, Copy, Debug)]
pub enum EvictionStep {
    Evict(EntryId),
    Requeue(EntryId, Grade),
}

/// The state of the order without marks and ghosts, as a snapshot holds it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct EvictionRecord {
    pub settings: SetEviction,
    pub target: u64,
    pub ghosts_first: [u32; 2],
}

/// What a snapshot has yet to write of the order, besides the marks.
#[derive(Debug)]
pub struct EvictionExport {
    /// `None` for the default, which is all that level 1 has.
    pub record: Option<EvictionRecord>,
    /// Each page with the number of its list.
    pub ghosts: VecDeque<(u8, GhostPage)>,
}

/// The eviction order of a shard. It has all entries but the locks.
#[derive(Debug)]
pub struct VictimOrder {
    settings: SetEviction,
    queues: RankedQueues,
    history: Box<EvictionHistory>,
}

impl VictimOrder {
    /// An empty LRU order that goes on counting from `tick`.
    pub fn at_tick(tick: u64) -> Self {
        VictimOrder {
            settings: SetEviction::default(),
            queues: RankedQueues::at_tick(tick),
            history: Box::default(),
        }
    }

    fn policy(&self) -> &'static dyn Eviction {
        match self.settings.policy {
            EvictionPolicy::Lru
            | EvictionPolicy::VolatileLru
            | EvictionPolicy::VolatileCacheLru => &lru::Lru,
            EvictionPolicy::Lfu | EvictionPolicy::VolatileLfu => &lfu::Lfu,
            EvictionPolicy::Arc => &arc::AdaptiveReplacement,
            EvictionPolicy::S3Fifo => &s3_fifo::S3Fifo,
            EvictionPolicy::Ttl | EvictionPolicy::VolatileTtl => &nearest_deadline::NearestDeadline,
            EvictionPolicy::Size => &size_aware::SizeAware,
            EvictionPolicy::Random | EvictionPolicy::VolatileRandom => &random_victim::RandomVictim,
            EvictionPolicy::NoEviction => &no_eviction::NoEviction,
        }
    }

    /// Whether the policy has no grades, so that its rules are inlined here.
    #[inline]
    pub fn is_lru(&self) -> bool {
        matches!(self.settings.policy, EvictionPolicy::Lru | EvictionPolicy::VolatileCacheLru)
    }

    /// The `Grade::bits` of an entry, if the policy `is_lru`.
    #[inline]
    fn lru_bits(&self, is_kept: impl FnOnce() -> bool) -> u64 {
        if self.settings.policy.spares_kept_keys() && is_kept() { KEPT_BITS } else { 0 }
    }

    #[inline]
    pub fn settings(&self) -> SetEviction {
        self.settings
    }

    /// Returns the history of a policy that has ended. It takes long to drop.
    pub fn configure(&mut self, settings: SetEviction) -> Option<EvictionHistory> {
        let old = std::mem::replace(&mut self.settings, settings);
        (old.policy != settings.policy).then(|| std::mem::take(&mut *self.history))
    }

    /// Forgets all entries, and returns the history.
    pub fn clear(&mut self) -> EvictionHistory {
        self.clear_queues();
        std::mem::take(&mut *self.history)
    }

    /// Forgets all entries, and keeps the history.
    pub fn clear_queues(&mut self) {
        self.queues = RankedQueues::at_tick(self.queues.tick);
    }

    /// Insertions and promotions so far.
    pub fn tick(&self) -> u64 {
        self.queues.tick
    }

    #[inline]
    pub fn keys(&self) -> u64 {
        self.queues.len
    }

    /// The entries, the last to be queued first.
    pub fn by_recency(&self, keyspace: &Keyspace) -> impl Iterator<Item = EntryId> {
        self.queues.by_recency(keyspace)
    }

    fn resident<'a>(&self, keyspace: &'a Keyspace, id: EntryId) -> Resident<'a> {
        let mark = keyspace.link(id).mark;
        Resident { id, entry: keyspace.get(id), grade: Grade::of(mark), age: self.queues.age(mark) }
    }

    /// Whether the entry belongs in the queues that a volatile policy never searches.
    fn protects(&self, entry: &EntryRef<'_>) -> bool {
        self.settings.policy.is_volatile() && entry.deadline_ms == NEVER
    }

    /// Adds a new entry and returns its mark.
    #[inline]
    pub fn insert(&mut self, keyspace: &mut Keyspace, id: EntryId, entry: &EntryRef<'_>) -> u64 {
        let bits = match self.is_lru() {
            true => self.lru_bits(|| entry.is_kept()),
            false => self
                .policy()
                .admit(&self.queues, &mut self.history, entry)
                .bits(self.protects(entry)),
        };
        self.queues.push(keyspace, id, bits)
    }

    /// The entry was read (a logged touch) or overwritten. Returns its mark before and after.
    #[inline]
    pub fn touch(&mut self, keyspace: &mut Keyspace, id: EntryId) -> (u64, u64) {
        match self.is_lru() {
            true => {
                let bits = self.lru_bits(|| keyspace.is_kept(id));
                (self.queues.remove(keyspace, id), self.queues.push(keyspace, id, bits))
            }
            false => self.reuse(keyspace, id),
        }
    }

    #[inline(never)]
    fn reuse(&mut self, keyspace: &mut Keyspace, id: EntryId) -> (u64, u64) {
        let (resident, before) = (self.resident(keyspace, id), keyspace.link(id).mark);
        if let Reuse::Requeue(grade) = self.policy().reuse(&self.queues, &resident) {
            return self.requeue(keyspace, id, grade);
        }
        let grade = Grade { uses: USES_MAX.min(resident.grade.uses + 1), ..resident.grade };
        let after = grade.bits(self.protects(&resident.entry)) | tick_of(before);
        if queue_of(after) != queue_of(before) {
            return self.requeue(keyspace, id, grade);
        }
        keyspace.update_link(id, |link| link.mark = after);
        (before, after)
    }

    /// Makes the entry the newest of a grade. Returns its mark before and after.
    pub fn requeue(&mut self, keyspace: &mut Keyspace, id: EntryId, grade: Grade) -> (u64, u64) {
        let bits = match self.settings.policy.spares_kept_keys() {
            true if keyspace.is_kept(id) => KEPT_BITS,
            true if grade == NUMBER_GRADE => grade.bits(true),
            true => 0,
            false => grade.bits(self.protects(&keyspace.get(id))),
        };
        (self.queues.remove(keyspace, id), self.queues.push(keyspace, id, bits))
    }

    /// Whether a read of the entry is worth a logged touch.
    #[inline]
    pub fn wants_touch(&self, keyspace: &Keyspace, id: EntryId) -> bool {
        let age = || self.queues.age(keyspace.link(id).mark);
        match self.settings.policy {
            EvictionPolicy::Lru => has_aged(&self.queues, age()),
            // As `has_aged`, among the cache entries.
            EvictionPolicy::VolatileCacheLru => {
                age() > cache_lru::unkept_keys(&self.queues, keyspace) / 4 && !keyspace.is_kept(id)
            }
            _ => self.policy().wants_touch(&self.queues, &self.resident(keyspace, id)),
        }
    }

    /// The grade with the nearest counter, under an LFU policy.
    pub fn grade_of_frequency(&self, frequency: u8) -> Option<Grade> {
        self.settings.policy.is_lfu().then(|| Grade::ranked(frequency.min(RANKS - 1)))
    }

    /// The entry's counter, under an LFU policy.
    pub fn frequency(&self, keyspace: &Keyspace, id: EntryId) -> Option<u8> {
        self.settings.policy.is_lfu().then(|| match self.resident(keyspace, id) {
            lock if lock.entry.is_lock() => 0,
            value => lfu::frequency(&self.queues, &value),
        })
    }

    /// Removes an entry and returns its mark.
    #[inline]
    pub fn remove(&mut self, keyspace: &mut Keyspace, id: EntryId) -> u64 {
        self.queues.remove(keyspace, id)
    }

    /// An entry has moved to `id`, with its link. The order stays the same.
    pub fn moved(&mut self, keyspace: &mut Keyspace, id: EntryId) {
        self.queues.moved(keyspace, id);
    }

    /// The next step of an eviction that has had this many `requeues`; the caller must perform it. `None` if no entry
    /// other than `spared` may be evicted.
    #[inline]
    pub fn step(
        &mut self,
        keyspace: &Keyspace,
        deadlines: &Deadlines,
        spared: Option<EntryId>,
        requeues: usize,
    ) -> Option<EvictionStep> {
        match self.settings.policy {
            EvictionPolicy::Lru if self.queues.occupied <= 1 => {
                self.queues.oldest(keyspace, 0, spared).map(EvictionStep::Evict)
            }
            EvictionPolicy::VolatileCacheLru => {
                cache_lru::step(&self.queues, keyspace, self.settings.entries_max, spared, requeues)
            }
            EvictionPolicy::NoEviction => None,
            _ => self.search(keyspace, deadlines, spared, requeues < REQUEUES_MAX),
        }
    }

    #[inline(never)]
    fn search(
        &mut self,
        keyspace: &Keyspace,
        deadlines: &Deadlines,
        spared: Option<EntryId>,
        may_requeue: bool,
    ) -> Option<EvictionStep> {
        let (policy, is_volatile) = (self.policy(), self.settings.policy.is_volatile());
        let nearest = || deadlines.values().find(|id| Some(*id) != spared).map(EvictionStep::Evict);
        if policy.follows_deadlines()
            && let Some(step) = nearest()
        {
            return Some(step);
        }
        let searched = self.queues.occupied & if is_volatile { (1 << RANKS) - 1 } else { u64::MAX };
        let victim = queues_in(searched)
            .filter_map(|queue| self.queues.oldest(keyspace, queue, spared))
            .map(|id| self.resident(keyspace, id))
            .max_by_key(|oldest| (policy.score(&self.queues, &self.history, oldest), oldest.age));
        // Only `volatile-cache-lru` leaves keys with a deadline outside the searched queues.
        let Some(victim) = victim else {
            return nearest().filter(|_| !is_disabled(Safeguard::FormerlyKeptKeysGo));
        };
        if self.protects(&victim.entry) {
            // An earlier policy queued it, and millions may follow it.
            let fallback = nearest()?;
            return Some(if may_requeue {
                EvictionStep::Requeue(victim.id, victim.grade)
            } else {
                fallback
            });
        }
        if may_requeue && let Some(grade) = policy.second_chance(&self.queues, &victim) {
            return Some(EvictionStep::Requeue(victim.id, grade));
        }
        policy.on_evict(&self.queues, &mut self.history, &victim);
        Some(EvictionStep::Evict(victim.id))
    }

    /// Hash of all but the marks and the tick.
    pub fn digest(&self) -> u64 {
        let EvictionHistory { ghosts, target } = &*self.history;
        fold(&[fold(&self.settings.numbers()), *target, ghosts[0].digest(), ghosts[1].digest()])
    }

    pub fn export(&self) -> EvictionExport {
        let EvictionHistory { ghosts, target } = &*self.history;
        let record = EvictionRecord {
            settings: self.settings,
            target: *target,
            ghosts_first: ghosts.each_ref().map(Ghosts::first),
        };
        let pages = ghosts
            .iter()
            .zip(0..)
            .flat_map(|(ghosts, list)| ghosts.pages().map(move |page| (list, page)));
        EvictionExport {
            record: (record != EvictionRecord::default()).then_some(record),
            ghosts: pages.collect(),
        }
    }

    /// Called before `import_ghosts`.
    pub fn import_record(&mut self, record: EvictionRecord) {
        self.settings = record.settings;
        *self.history = EvictionHistory {
            ghosts: record.ghosts_first.map(Ghosts::starting_at),
            target: record.target,
        };
    }

    /// `list` is 0 or 1.
    pub fn import_ghosts(&mut self, list: u8, hashes: &[u32]) {
        hashes.iter().for_each(|hash| self.history.ghosts[usize::from(list)].import(*hash));
    }

    /// Adds ghosts of `list`, 0 or 1, to the digest alone, for a `SnapshotScanner`. Only `digest` is valid afterwards.
    pub(super) fn add_ghosts_to_digest(&mut self, list: u8, hashes: &[u32]) {
        hashes.iter().for_each(|hash| self.history.ghosts[usize::from(list)].add_to_digest(*hash));
    }

    /// Adds an entry that has its mark already; called in ascending order of ticks.
    pub fn import(&mut self, keyspace: &mut Keyspace, id: EntryId, mark: u64) {
        assert!(tick_of(mark) <= self.queues.tick, "marks are ticks of the past");
        self.queues.append(keyspace, id, mark);
    }
}
