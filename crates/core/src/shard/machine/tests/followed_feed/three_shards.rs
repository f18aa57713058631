//! Three shards of two replicas, and the history of each key as clients could have read it.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::feed::{FeedReply, FeedRequest, Topology};
use crate::shard::machine::tests::{at, config, write};
use crate::shard::machine::{Machine, MachineConfig, version_epoch, versions_from};
use crate::shard::snapshot::restore::MachineRestorer;
use crate::types::slot::slot_of;
use crate::types::{
    Batch, Command, FeedMode, Flush, Generation, Level, Migrate, MigrationId, MigrationStep,
    RecordFeed, Reply, RoutingEpoch, ShardId, Slot, SlotSet, Version,
};

pub const SHARDS: usize = 3;
pub const KEYS: usize = 18;
/// Three keys share each slot.
const TAGS: usize = 6;

/// `None` for an absent key.
pub type KeyState = Option<(Version, Bytes)>;

pub fn key(number: usize) -> String {
    format!("{{{}}}{}", number % TAGS, number % KEYS)
}

pub fn slot(number: usize) -> Slot {
    slot_of(key(number).as_bytes())
}

#[derive(Clone)]
pub struct Owners {
    slots: BTreeMap<Slot, usize>,
    generations: [u32; SHARDS],
}

impl Topology for Owners {
    fn owner(&self, slot: Slot) -> Option<ShardId> {
        self.slots.get(&slot).map(|shard| ShardId(*shard as u16))
    }

    fn generation(&self, shard: ShardId) -> Option<Generation> {
        Some(Generation(self.generations[usize::from(shard.0)]))
    }

    fn shards(&self) -> Vec<ShardId> {
        (0..SHARDS as u16).map(ShardId).collect()
    }
}

struct ReplicaPair {
    leader: Machine,
    lagging: Machine,
    lagging_index: usize,
    log: Vec<Batch>,
}

struct OpenMove {
    id: MigrationId,
    from: usize,
    to: usize,
}

pub struct ThreeShards {
    pub table: Owners,
    /// Counts the entries of all logs.
    pub now: u64,
    /// For each key, its states by the time at which they began.
    pub history: Vec<BTreeMap<u64, KeyState>>,
    pub lost_at: BTreeMap<Slot, u64>,
    /// The time of each log entry.
    pub times: BTreeMap<(ShardId, Generation, u64), u64>,
    groups: BTreeMap<usize, ReplicaPair>,
    moves: BTreeMap<Slot, OpenMove>,
}

impl ThreeShards {
    /// The last shard begins without slots.
    pub fn new() -> Self {
        let slots = (0..TAGS).map(|tag| (slot(tag), tag % 2)).collect();
        let mut shards = ThreeShards {
            table: Owners { slots, generations: [0; SHARDS] },
            now: 0,
            history: vec![BTreeMap::from([(0, None)]); KEYS],
            lost_at: BTreeMap::new(),
            times: BTreeMap::new(),
            groups: BTreeMap::new(),
            moves: BTreeMap::new(),
        };
        (0..SHARDS).for_each(|shard| shards.new_generation(shard));
        shards
    }

    pub fn new_generation(&mut self, shard: usize) {
        self.finish_moves();
        let epoch =
            self.groups.get(&shard).map_or(0, |old| version_epoch(old.leader.version()) + 1);
        let slots =
            Vec::from_iter((0..TAGS).map(slot).filter(|slot| self.table.slots[slot] == shard));
        let owned = slots.iter().copied().collect();
        let config = MachineConfig {
            owned,
            level: Level::MAX,
            versions_from: versions_from(epoch),
            ..config(2048)
        };
        let (leader, lagging) = (Machine::new(config.clone()), Machine::new(config));
        self.groups
            .insert(shard, ReplicaPair { leader, lagging, lagging_index: 0, log: Vec::new() });
        self.table.generations[shard] += 1;
        // A shard without slots gets its lease from a migration.
        let lease = Command::RecordFeed(RecordFeed::new(FeedMode::Changes));
        self.log(shard, at(0, Vec::from_iter((!slots.is_empty()).then(|| write(lease)))));
        self.lost_at.extend(slots.into_iter().map(|slot| (slot, self.now)));
    }

    fn group(&mut self, shard: usize) -> &mut ReplicaPair {
        self.groups.get_mut(&shard).unwrap()
    }

    pub fn owner_of(&self, number: usize) -> usize {
        self.table.slots[&slot(number)]
    }

    pub fn log(&mut self, shard: usize, batch: Batch) -> Vec<Reply> {
        let (group, mut replies) = (self.groups.get_mut(&shard).unwrap(), Vec::new());
        let index = group.log.len() as u64 + 1;
        group.leader.apply_at(index, &batch, &mut replies);
        group.log.push(batch);
        self.now += 1;
        let generation = Generation(self.table.generations[shard]);
        self.times.insert((ShardId(shard as u16), generation, index), self.now);
        for (number, history) in self.history.iter_mut().enumerate() {
            let key = key(number);
            if group.leader.ownership().owned().contains(slot_of(key.as_bytes())) {
                let entry = group.leader.entries().find(|entry| entry.key() == key.as_bytes());
                let state = entry.map(|entry| (Version(entry.version), entry.value()));
                if history.values().next_back() != Some(&state) {
                    history.insert(self.now, state);
                }
            }
        }
        replies
    }

    pub fn pass_time(&mut self, shard: usize) {
        let stamp_ms = self.group(shard).leader.log_time_ms() + 10;
        self.log(shard, at(stamp_ms, Vec::new()));
    }

    pub fn flush(&mut self, shard: usize) {
        let slots = self.group(shard).leader.ownership().owned().clone();
        self.log(shard, at(0, vec![write(Command::Flush(Flush::of(slots)))]));
    }

    pub fn catch_up(&mut self, shard: usize, entries: usize) {
        let group = self.group(shard);
        for batch in group.log[group.lagging_index..].iter().take(entries) {
            group.lagging_index += 1;
            group.lagging.apply_at(group.lagging_index as u64, batch, &mut Vec::new());
        }
    }

    pub fn fail_over(&mut self, shard: usize) {
        self.catch_up(shard, usize::MAX);
        let group = self.group(shard);
        std::mem::swap(&mut group.leader, &mut group.lagging);
    }

    pub fn install_snapshot(&mut self, shard: usize) {
        let (group, mut restorer) = (self.group(shard), MachineRestorer::new());
        group.leader.snapshot_begin();
        while let Some(chunk) = group.leader.snapshot_chunk(1 << 16) {
            restorer.push(chunk).unwrap();
        }
        group.leader.snapshot_end();
        (group.lagging, group.lagging_index) = (restorer.finish().unwrap(), group.log.len());
        group.lagging.feed_applied(group.log.len() as u64);
    }

    fn migrate(&mut self, shard: usize, slot: Slot, step: MigrationStep) {
        let (migration, slots) = (self.moves[&slot].id, SlotSet::from_iter([slot]));
        let command = Command::Migrate(Migrate { migration, slots, epoch: RoutingEpoch(1), step });
        assert_eq!(self.log(shard, at(0, vec![write(command)])), [Reply::Done]);
    }

    /// Runs a migration up to the seal, if fewer than `moves_max` are open.
    pub fn begin_move(&mut self, slot: Slot, to: usize, moves_max: usize) {
        let (id, from) = (MigrationId(self.now), self.table.slots[&slot]);
        if from == to || self.moves.len() >= moves_max || self.moves.contains_key(&slot) {
            return;
        }
        self.moves.insert(slot, OpenMove { id, from, to });
        self.migrate(to, slot, MigrationStep::Begin);
        let (source, mut parts) = (&mut self.group(from).leader, Vec::new());
        source.follow(id, SlotSet::from_iter([slot]));
        while source.lag(id).unwrap().unread {
            parts.extend(source.next_parts(id, parts.len() as u32).unwrap());
        }
        self.migrate(from, slot, MigrationStep::Fence);
        let delta = self.group(from).leader.take_final_delta(id).unwrap();
        let (last, manifest) = delta.into_parts(parts.len() as u32);
        for part in parts.into_iter().chain(last) {
            self.migrate(to, slot, MigrationStep::Stage(part));
        }
        self.migrate(to, slot, MigrationStep::Seal(manifest));
    }

    /// Takes the next step of an open migration.
    pub fn continue_move(&mut self, choice: usize, commits: bool) {
        let chosen = self.moves.iter().nth(choice % self.moves.len().max(1));
        let Some((&slot, &OpenMove { from, to, .. })) = chosen else { return };
        if self.table.slots[&slot] == to {
            self.migrate(from, slot, MigrationStep::Drop);
        } else if commits {
            self.table.slots.insert(slot, to);
            return self.migrate(to, slot, MigrationStep::Own);
        } else {
            self.migrate(from, slot, MigrationStep::Unfence);
            self.migrate(to, slot, MigrationStep::Discard);
        }
        self.moves.remove(&slot);
    }

    pub fn finish_moves(&mut self) {
        while !self.moves.is_empty() {
            self.continue_move(0, true);
        }
    }

    /// The reply, and the time up to which the replica is current. `None` if the generation is over.
    pub fn serve(&self, request: &FeedRequest, may_lag: bool) -> Option<(FeedReply, u64)> {
        let group = &self.groups[&usize::from(request.shard.0)];
        if self.table.generation(request.shard) != Some(request.generation) {
            return None;
        }
        if request.confirm || !may_lag {
            return Some((group.leader.read_feed(request), self.now));
        }
        let time =
            self.times.get(&(request.shard, request.generation, group.lagging_index as u64))?;
        Some((group.lagging.read_feed(request), *time))
    }
}
