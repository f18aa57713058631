//! What each step changes. Where the product's code cannot be called, this says which function it follows.

use raftcache_core::shard::machine::versions_from;
use raftcache_core::shard::migration::ownership::SlotState;

use crate::slots_model::controller::{SLOTS, SlotBits, View};
use crate::slots_model::machines::Number;
use crate::slots_model::model::{Action, Moves, Write};
use crate::slots_model::properties::served;
use crate::slots_model::safeguard::Safeguard;
use crate::slots_model::state::{
    Entry, Group, Key, Rest, Staging, State, Transfer, Truth, Version,
};
use crate::slots_model::{controller, owner};

impl Moves {
    pub fn perform(&self, state: &mut State, action: Action) {
        match action {
            Action::Controller(controller::Step::Lose(shard)) => self.lose(state, shard),
            Action::Controller(step) => self.log(state, step),
            Action::Step(migration, step) => self.step(state, migration, step),
            Action::Part(migration) => self.part(state, migration),
            Action::Resume(migration) => state.transfer_mut(migration).changed = 0,
            Action::Write(group) => {
                let request = state.truth.issued + 1;
                if self.write(state, group, request) {
                    state.truth.issued = request;
                }
            }
            Action::Retry(group, request) => {
                let here = &state.groups[group];
                if here.remembered & (1 << request) == 0 && request >= here.forgotten {
                    self.write(state, group, request);
                }
            }
            Action::Forget(group) => {
                state.truth.spent.forgets += 1;
                state.groups[group].remembered = 0;
                state.groups[group].forgotten = state.truth.issued + 1;
            }
            Action::Time => state.truth.now += 1,
            Action::FlushBegins => {
                state.truth.flush = Some(self.bounds.slots);
                state.truth.keys.iter_mut().for_each(|key| key.old = key.value != 0);
            }
            Action::Flush(group, slots) => self.flush(state, group, slots),
        }
        // Where a key is served it may be seen to be gone.
        for (_, slot) in served(self, state) {
            let key = &mut state.truth.keys[slot];
            if key.ends != 0 && state.truth.now >= key.ends {
                *key = key.gone();
            }
        }
    }

    /// A new generation of a group, which owns these slots, after so many migrations.
    pub fn begun(&self, before: Number, after: u8, slots: SlotBits, version_epoch: u32) -> Group {
        let ownership = self.owners.after(before, (owner::Step::BeginAnew, after, slots)).0;
        let version = (versions_from(version_epoch) >> 42) as Version;
        Group { ownership, version, ..Group::default() }
    }

    fn log(&self, state: &mut State, step: controller::Step) {
        let before = self.controllers.get(state.controller).view.last_migration;
        state.controller = self.controllers.after(state.controller, step).0;
        let view = &self.controllers.get(state.controller).view;
        match step {
            controller::Step::Start { from, slots } if view.last_migration > before => {
                let new = Transfer { from, slots, lives: [true; 2], ..Transfer::default() };
                *state.transfer_mut(view.last_migration) = new;
            }
            controller::Step::Empty(_) => state.truth.spent.turns += 1,
            controller::Step::Recover => {
                state.truth.spent.recoveries += 1;
                if !self.lacks(Safeguard::DecisionsArrive) {
                    state.transfers.iter_mut().for_each(forget);
                }
            }
            _ => {}
        }
        hear(state, view);
    }

    /// A group has lost everything: `begin_anew` in `core::cluster::losses`. Its clients are told.
    fn lose(&self, state: &mut State, shard: usize) {
        state.truth.spent.generations[shard] += 1;
        let mut view = self.controllers.get(state.controller).view.clone();
        if self.lacks(Safeguard::AbortByGeneration) {
            let epoch = view.genesis[shard].1 + u32::from(state.truth.spent.generations[shard]);
            view.genesis[shard] = (view.owned[shard], epoch);
        } else {
            self.log(state, controller::Step::Lose(shard));
            view = self.controllers.get(state.controller).view.clone();
        }
        let (slots, version_epoch) = view.genesis[shard];
        let before = state.groups[shard].ownership;
        state.groups[shard] = self.begun(before, view.last_migration, slots, version_epoch);
        state.transfers.iter_mut().for_each(|transfer| transfer.lives[shard] = false);
        for slot in slots_of(slots) {
            state.truth.keys[slot] = state.truth.keys[slot].gone();
        }
        state.truth.applied &= !self.requests_about(slots);
    }

    /// A group logs a step: `core::machine::commands::migration`.
    fn step(&self, state: &mut State, migration: u8, step: owner::Step) {
        let transfer = *state.transfer(migration);
        let (source, target) = (transfer.from, 1 - transfer.from);
        let at = if step.is_of_source() { source } else { target };
        let before = self.owner(state, at).slot_state(migration);
        if step == owner::Step::Seal && before == Some(SlotState::Staged) {
            let is_whole = self.seal(state, migration);
            if !is_whole {
                return;
            }
        }
        let ownership = state.groups[at].ownership;
        let (next, done) = self.owners.after(ownership, (step, migration, transfer.slots));
        state.groups[at].ownership = next;
        match step {
            owner::Step::Fence if done && before.is_none() => {
                let rest = self.rest(state, source, transfer.slots);
                state.transfer_mut(migration).rest = Some(rest);
            }
            owner::Step::Seal => state.transfer_mut(migration).sealed |= done,
            owner::Step::Own => {
                if before == Some(SlotState::Sealed) {
                    self.take_in(state, target, migration);
                }
                let transfer = state.transfer_mut(migration);
                transfer.owned |= done;
                if transfer.owned {
                    transfer.rest = None;
                }
            }
            owner::Step::Discard if before.is_some() => {
                state.groups[target].stagings[usize::from(migration) - 1] = Staging::default();
            }
            _ => {}
        }
        let held = self.owners.get(next).held;
        slots_of(!held).for_each(|slot| state.groups[at].entries[slot] = None);
    }

    /// What a source has when it is fenced: `keep_rest` in `core::machine::outgoing`. What ends there from then on
    /// changes nothing of it.
    fn rest(&self, state: &State, source: usize, slots: SlotBits) -> Rest {
        let group = &state.groups[source];
        let mut entries = group.entries;
        slots_of(!slots).for_each(|slot| entries[slot] = None);
        Rest {
            entries,
            version: group.version,
            time: state.truth.time(source),
            remembered: group.remembered & self.requests_about(slots),
            forgotten: group.forgotten,
        }
    }

    /// The target takes in what was left, and compares: `seal` in `core::staging`.
    fn seal(&self, state: &mut State, migration: u8) -> bool {
        let transfer = *state.transfer(migration);
        let (Some(rest), target) = (transfer.rest, 1 - transfer.from) else { return false };
        let time = state.truth.time(target);
        let staging = &mut state.groups[target].stagings[usize::from(migration) - 1];
        let left = if self.bounds.parts { transfer.changed } else { transfer.slots };
        slots_of(left).for_each(|slot| staging.entries[slot] = rest.entries[slot]);
        if staging.entries != rest.entries && !self.lacks(Safeguard::Positions) {
            return false;
        }
        staging.sealed = Some((rest, time));
        true
    }

    /// The target serves what came: `own` in `core::machine::commands::migration`.
    fn take_in(&self, state: &mut State, target: usize, migration: u8) {
        let (slots, time) = (state.transfer(migration).slots, state.truth.time(target));
        let group = &mut state.groups[target];
        let staging = std::mem::take(&mut group.stagings[usize::from(migration) - 1]);
        let (rest, sealed) = staging.sealed.expect("what is sealed is staged");
        if !self.lacks(Safeguard::VersionsOfBoth) {
            group.version = group.version.max(rest.version);
        }
        if !self.lacks(Safeguard::Replies) {
            group.remembered |= rest.remembered;
        }
        if !self.lacks(Safeguard::ForgottenReplies) {
            group.forgotten = group.forgotten.max(rest.forgotten);
        }
        // Nobody counts the time between the fence and the seal.
        let uncounted = Truth::passed(target, sealed) - Truth::passed(1 - target, rest.time);
        for slot in slots_of(slots) {
            let here = staging.entries[slot].map(|entry| match self.lacks(Safeguard::TimeLeft) {
                true => entry,
                false => entry.here(&rest, sealed),
            });
            group.entries[slot] = here.filter(|entry| entry.is_alive(time));
            let key = &mut state.truth.keys[slot];
            key.ends += if key.ends == 0 { 0 } else { uncounted };
        }
    }

    fn part(&self, state: &mut State, migration: u8) {
        let transfer = state.transfer(migration);
        let (source, target) = (transfer.from, 1 - transfer.from);
        let unsent = transfer.slots & !transfer.sent;
        let next = if unsent == 0 { transfer.changed } else { unsent };
        let takes = self.owner(state, target).slot_state(migration) == Some(SlotState::Staged);
        let Some(slot) = slots_of(next).next().filter(|_| takes) else { return };
        let entry = state.groups[source].entries[slot];
        state.groups[target].stagings[usize::from(migration) - 1].entries[slot] = entry;
        let transfer = state.transfer_mut(migration);
        transfer.sent |= 1 << slot;
        transfer.changed &= !(1 << slot);
    }

    /// A group applies a request. False if it does not serve the slot.
    fn write(&self, state: &mut State, group: usize, request: u8) -> bool {
        let (slot, life) = self.bounds.writes[usize::from(request) - 1].effect();
        if self.owner(state, group).owned & (1 << slot) == 0 {
            return false;
        }
        let (truth, here) = (&mut state.truth, &mut state.groups[group]);
        here.version += 1;
        here.remembered |= 1 << request;
        truth.twice |= truth.applied & (1 << request) != 0;
        truth.applied |= 1 << request;
        let (newest, time) = (here.version, truth.time(group));
        truth.fell |= newest <= truth.keys[slot].newest;
        truth.keys[slot] = Key { newest, ..Key::default() };
        here.entries[slot] = None;
        if let Some(life) = life {
            let ends = |from: u8| if life == 0 { 0 } else { from + life };
            let (value, ends_here) = (request, ends(time));
            here.entries[slot] = Some(Entry { value, version: newest, ends: ends_here });
            let ends = ends(truth.now);
            truth.keys[slot] = Key { value, ends, newest, writer: group, old: false };
        }
        note_change(state, group, 1 << slot);
        true
    }

    /// A group empties slots and answers that it did: `core::machine::commands::group`. `service::dispatch::fan_out`
    /// asks for what the table names, which may be old.
    fn flush(&self, state: &mut State, group: usize, slots: SlotBits) {
        let owner = self.owner(state, group);
        let may = match self.lacks(Safeguard::WholeFlush) {
            true => self.controllers.get(state.controller).view.owned[group] & slots == slots,
            false => owner.owned & slots == slots && !owner.is_fenced(),
        };
        if !may {
            return;
        }
        for slot in slots_of(owner.owned & slots) {
            state.groups[group].entries[slot] = None;
            state.truth.keys[slot] = state.truth.keys[slot].gone();
        }
        note_change(state, group, slots);
        state.truth.flush = state.truth.flush.map(|left| left & !slots);
    }

    /// Requests about some slots, a bit each.
    fn requests_about(&self, slots: SlotBits) -> u8 {
        let writes = self.bounds.writes.iter().zip(1..);
        let about = writes.filter(|(write, _)| slots & (1 << write.effect().0) != 0);
        about.map(|(_, request)| 1 << request).sum()
    }
}

impl Write {
    /// The slot, and how long its key lives then: 0 for ever, `None` if it is gone.
    fn effect(self) -> (usize, Option<u8>) {
        match self {
            Write::Put(slot) => (slot, Some(0)),
            Write::PutFor(slot, life) => (slot, Some(life)),
            Write::Delete(slot) => (slot, None),
        }
    }
}

fn slots_of(bits: SlotBits) -> impl Iterator<Item = usize> {
    (0..SLOTS).filter(move |slot| bits & (1 << slot) != 0)
}

/// The leader of a source notes which keys it has to send again.
fn note_change(state: &mut State, group: usize, slots: SlotBits) {
    for transfer in state.transfers.iter_mut().filter(|transfer| transfer.from == group) {
        transfer.changed |= transfer.sent & slots;
    }
}

/// Nobody knows any more what was said of a migration.
fn forget(transfer: &mut Transfer) {
    let Transfer { from, slots, .. } = *transfer;
    *transfer = Transfer { from, slots, ..Transfer::default() };
}

/// What the controller decided may be said from now on. Who drove a migration that was given up can do nothing with
/// what it knows.
fn hear(state: &mut State, view: &View) {
    for known in &view.migrations {
        let transfer = state.transfer_mut(known.id);
        transfer.committed |= known.decided == Some(true);
        transfer.aborted |= known.decided == Some(false);
        // The target has told the controller.
        transfer.owned |= known.decided == Some(true) && known.ended[1 - known.from];
        if transfer.aborted && !transfer.committed {
            let lives = transfer.lives;
            forget(transfer);
            (transfer.lives, transfer.aborted) = (lives, true);
        }
    }
}
