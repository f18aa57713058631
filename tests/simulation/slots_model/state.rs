//! What the model is at a moment: what each group replicates, what is said about migrations, and what clients may
//! expect.

use raftcache_core::shard::keyspace::NEVER;
use raftcache_core::shard::migration::staging::to_target_time;
use raftcache_core::types::Manifest;

use crate::slots_model::controller::{SLOTS, SlotBits};
use crate::slots_model::machines::Number;

/// Most migrations.
pub const MIGRATIONS: usize = 3;
/// An epoch has room for 256 of them here, and for 2^50 in the product: smaller states are faster.
pub type Version = u16;
/// How far the log time of each group is ahead of the time that has passed.
const AHEAD: [u8; 2] = [4, 1];

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct State {
    pub controller: Number,
    pub groups: [Group; 2],
    /// By the number of the migration, from 1.
    pub transfers: [Transfer; MIGRATIONS],
    pub truth: Truth,
}

impl State {
    pub fn transfer(&self, migration: u8) -> &Transfer {
        &self.transfers[usize::from(migration) - 1]
    }

    pub fn transfer_mut(&mut self, migration: u8) -> &mut Transfer {
        &mut self.transfers[usize::from(migration) - 1]
    }
}

/// What all replicas of a group have.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Group {
    pub ownership: Number,
    /// The last version that it gave, or took in.
    pub version: Version,
    /// The key of each slot.
    pub entries: Entries,
    /// Requests whose replies it remembers, a bit each.
    pub remembered: u8,
    /// It may have forgotten requests below this one.
    pub forgotten: u8,
    /// What it has taken in of each migration.
    pub stagings: [Staging; MIGRATIONS],
}

pub type Entries = [Option<Entry>; SLOTS];

/// A key that is there, or whose time is over.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Entry {
    /// The request that wrote it.
    pub value: u8,
    pub version: Version,
    /// Log time of the group at which it ends; 0 for never.
    pub ends: u8,
}

/// See `core::staging`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Staging {
    pub entries: Entries,
    /// What came with the seal, and log time then.
    pub sealed: Option<(Rest, u8)>,
}

/// What a source puts aside when it is fenced: `core::outgoing`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Rest {
    pub entries: Entries,
    pub version: Version,
    pub time: u8,
    pub remembered: u8,
    pub forgotten: u8,
}

/// What is known of a migration by those who drive it, all together. It may be said at any later time.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Transfer {
    pub from: usize,
    pub slots: SlotBits,
    /// Each group is still the generation that began it.
    pub lives: [bool; 2],
    /// Slots whose key was sent, and those where it has changed since.
    pub sent: SlotBits,
    pub changed: SlotBits,
    /// What is left to be sent.
    pub rest: Option<Rest>,
    /// The target said that it has everything, and that it serves the slots.
    pub sealed: bool,
    pub owned: bool,
    /// A controller gave it up, or committed it. One that was begun anew may not know what the one before did.
    pub aborted: bool,
    pub committed: bool,
}

/// What clients did, and what they may expect. No node knows it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Truth {
    /// Time that has passed.
    pub now: u8,
    /// Requests sent so far.
    pub issued: u8,
    /// Those that were applied, a bit each.
    pub applied: u8,
    pub keys: [Key; SLOTS],
    /// Slots that a flush has still to empty; `None` before it begins.
    pub flush: Option<SlotBits>,
    /// A request was applied a second time.
    pub twice: bool,
    /// A key got a version that is not above the one before.
    pub fell: bool,
    pub spent: Spent,
}

/// What happened of that which is bounded.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Spent {
    pub turns: u8,
    pub generations: [u8; 2],
    pub recoveries: u8,
    pub forgets: u8,
}

/// What a read of a key must show.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Key {
    /// The request that wrote it last; 0 if it is not there.
    pub value: u8,
    /// Time at which it ends; 0 for never.
    pub ends: u8,
    /// The last version that it had.
    pub newest: Version,
    /// The group that wrote it.
    pub writer: usize,
    /// It was there when the flush began.
    pub old: bool,
}

impl Key {
    /// It is not there any more.
    pub fn gone(self) -> Self {
        Key { newest: self.newest, ..Key::default() }
    }
}

impl Truth {
    /// Log time of a group.
    pub fn time(&self, group: usize) -> u8 {
        self.now + AHEAD[group]
    }

    /// Time that had passed when log time was so much.
    pub fn passed(group: usize, time: u8) -> u8 {
        time - AHEAD[group]
    }
}

impl Entry {
    /// By log time.
    pub fn is_alive(&self, time: u8) -> bool {
        self.ends == 0 || self.ends > time
    }

    /// The same entry by the clock of the group that takes it over.
    pub fn here(self, rest: &Rest, sealed: u8) -> Self {
        let (log_time_ms, version) = (rest.time.into(), rest.version.into());
        let manifest = Manifest {
            parts: 0,
            keys: 0,
            digest: 0,
            log_time_ms,
            version,
            ages_ms: [0; 3],
            script_time_us: 0,
        };
        let then = if self.ends == 0 { NEVER } else { self.ends.into() };
        let ends = match to_target_time(then, &manifest, sealed.into()) {
            NEVER => 0,
            // Log time is never less than 1.
            ends => (ends as u8).max(1),
        };
        Entry { ends, ..self }
    }
}
