//! What a group replicates of the slots that it serves: the product's own `ownership` module.

use bytes::BytesMut;
use raftcache_core::shard::migration::ownership::{Ownership, SlotState};
use raftcache_core::types::MigrationId;

use crate::slots_model::controller::{SlotBits, bits_of, set_of};
use crate::slots_model::machines::Machine;
use crate::slots_model::safeguard::Safeguard;

/// A step of a migration, as a group logs it (`crates/core/src/shard/machine/commands/migration.rs`).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Step {
    Begin,
    Seal,
    Own,
    Fence,
    Drop,
    Unfence,
    Discard,
    /// The group has lost everything: its new generation begins with these slots.
    BeginAnew,
}

impl Step {
    /// The target does the others.
    pub fn is_of_source(self) -> bool {
        matches!(self, Step::Fence | Step::Drop | Step::Unfence)
    }
}

#[derive(Clone)]
pub struct Owner {
    ownership: Ownership,
    without: Option<Safeguard>,
    /// Slots that are served.
    pub owned: SlotBits,
    /// Slots of which there are entries: also those that are fenced, or being dropped.
    pub held: SlotBits,
}

impl Owner {
    /// Of a group that owns nothing.
    pub fn new(without: Option<Safeguard>) -> Self {
        Owner { ownership: Ownership::default(), without, owned: 0, held: 0 }
    }

    /// Where a migration stands here.
    pub fn slot_state(&self, migration: u8) -> Option<SlotState> {
        self.ownership.slot_state(MigrationId(migration.into()))
    }

    /// Whether no slot is on its way.
    pub fn rests(&self) -> bool {
        self.ownership.moves().next().is_none()
    }

    /// Whether a flush is refused (`crates/core/src/shard/machine/commands/flush.rs`).
    pub fn is_fenced(&self) -> bool {
        self.ownership.moves().any(|(_, slot_state)| slot_state == SlotState::Fenced)
    }

    /// The first call has the source forget the slots, the next one has forgotten all of them: with many keys it
    /// takes several.
    fn drop_slots(&mut self, migration: MigrationId) {
        let leaves = |slot_state| matches!(slot_state, SlotState::Fenced | SlotState::Dropping);
        let mut moves = self.ownership.moves();
        let migration = match self.without {
            Some(Safeguard::DropOfItsMigration) => {
                moves.find(|(_, slot_state)| leaves(*slot_state)).map_or(migration, |(id, _)| id)
            }
            _ => migration,
        };
        drop(moves);
        if self.ownership.slot_state(migration) == Some(SlotState::Dropping) {
            self.ownership.freed(migration);
        }
        self.ownership.drop_fenced(migration);
    }
}

impl Machine for Owner {
    type Step = (Step, u8, SlotBits);
    type View = Vec<u8>;

    fn view(&self) -> Vec<u8> {
        let mut encoded = BytesMut::new();
        self.ownership.encode(&mut encoded);
        encoded.to_vec()
    }

    fn apply(&mut self, (step, migration, slots): &Self::Step) -> bool {
        let (migration, slots) = (MigrationId((*migration).into()), set_of(*slots));
        let ownership = &mut self.ownership;
        let done = match step {
            Step::Begin => ownership.begin(migration, &slots),
            Step::Seal => ownership.seal(migration),
            // Fills and watches ask since when a slot is here; the model has neither.
            Step::Own => ownership.own(migration, &slots, 0),
            Step::Fence => ownership.fence(migration, &slots),
            Step::Drop => {
                self.drop_slots(migration);
                true
            }
            Step::Unfence => {
                ownership.unfence(migration, &slots);
                true
            }
            Step::Discard => {
                if ownership.discard(migration, &slots) {
                    ownership.freed(migration);
                }
                true
            }
            Step::BeginAnew => {
                self.ownership = match self.without {
                    Some(Safeguard::MigrationsAfter) => Ownership::new(slots),
                    _ => Ownership::new(slots).after(migration),
                };
                true
            }
        };
        if self.without == Some(Safeguard::Marks) && self.rests() {
            self.ownership = Ownership::new(self.ownership.owned().clone());
        }
        self.owned = bits_of(self.ownership.owned());
        self.held = self.owned | bits_of(&self.ownership.hidden());
        done
    }
}
