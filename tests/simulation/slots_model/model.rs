//! What can happen, in any order. Whoever drives a migration may stop at any moment, and whatever was once said may
//! arrive again at any later one. So drivers have no state: what counts is what any of them may say.
//!
//! A source that gets another leader needs no step: the new one gives the migration up (`Decide`), while the one
//! before may still go on with it.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;
use stateright::{Model, Property};

use crate::slots_model::controller::{CONTROLLERS, Controller, Known, SlotBits, View};
use crate::slots_model::machines::{Machines, Number};
use crate::slots_model::owner::Owner;
use crate::slots_model::properties::End;
use crate::slots_model::safeguard::Safeguard;
use crate::slots_model::state::{MIGRATIONS, State, Transfer, Truth};
use crate::slots_model::{controller, owner, properties};

/// What a request does to the key of a slot.
#[derive(Clone, Copy, Debug)]
pub enum Write {
    Put(usize),
    /// The key ends after so much time.
    PutFor(usize, u8),
    Delete(usize),
}

/// How much may happen.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Slots that move.
    pub slots: SlotBits,
    /// At most `MIGRATIONS`.
    pub migrations: u8,
    /// How often an operator wants the slots to go the other way.
    pub turns: u8,
    /// How often each group loses everything and begins anew.
    pub generations: [u8; 2],
    /// How often the controller does, from the table of a node.
    pub recoveries: u8,
    /// Requests, in their order.
    pub writes: &'static [Write],
    /// How often a group forgets the replies that it remembers.
    pub forgets: u8,
    pub time: u8,
    /// A client empties everything, once.
    pub flush: bool,
    /// Keys are sent one by one before the slots are fenced; else all go behind the fence.
    pub parts: bool,
}

/// What happens next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    Controller(controller::Step),
    /// A group logs a step of a migration.
    Step(u8, owner::Step),
    /// The source sends a key that was not sent yet, or has changed since. Until it is sealed nobody sees what came,
    /// so that reading and taking in are one.
    Part(u8),
    /// Another leader of the source goes on where the parts end that the target has.
    Resume(u8),
    /// The next request comes to a group.
    Write(usize),
    /// An earlier one comes again.
    Retry(usize, u8),
    Forget(usize),
    Time,
    FlushBegins,
    /// A group is asked to empty these slots.
    Flush(usize, SlotBits),
}

pub struct Moves {
    pub bounds: Bounds,
    pub without: Option<Safeguard>,
    pub controllers: &'static Machines<Controller>,
    pub owners: Machines<Owner>,
    /// How it ends from the states of the controller and of both groups.
    pub ends: Mutex<HashMap<(Number, [Number; 2]), End>>,
    violated: Mutex<BTreeSet<&'static str>>,
}

impl Moves {
    pub fn new(bounds: Bounds, without: Option<Safeguard>) -> Self {
        assert!(usize::from(bounds.migrations) <= MIGRATIONS);
        Moves {
            bounds,
            without,
            controllers: &CONTROLLERS,
            owners: Machines::default(),
            ends: Mutex::default(),
            violated: Mutex::default(),
        }
    }

    pub fn lacks(&self, safeguard: Safeguard) -> bool {
        self.without == Some(safeguard)
    }

    pub fn owner(&self, state: &State, group: usize) -> Arc<Owner> {
        self.owners.get(state.groups[group].ownership)
    }

    /// False only at the first state that violates a property: its trace is the shortest, but the checker keeps the
    /// last.
    pub fn first(&self, property: &'static str, holds: bool) -> bool {
        holds || !self.violated.lock().insert(property)
    }

    fn may_change_cluster(&self, state: &State, view: &View, actions: &mut Vec<Action>) {
        let (spent, bounds) = (&state.truth.spent, &self.bounds);
        let mut may = |step| actions.push(Action::Controller(step));
        // A driver that asks again after its migration has ended begins another one, as a new driver would.
        if view.last_migration < bounds.migrations {
            for from in 0..2 {
                let next = view.owned[from] & view.target[1 - from] & bounds.slots;
                subsets(next).for_each(|slots| may(controller::Step::Start { from, slots }));
            }
        }
        if spent.turns < bounds.turns {
            may(controller::Step::Empty(usize::from(view.target[0] == 0)));
        }
        let in_doubt =
            view.migrations.iter().any(|known| known.doubtful && known.decided.is_none());
        for shard in (0..2).filter(|at| spent.generations[*at] < bounds.generations[*at]) {
            if !in_doubt || self.lacks(Safeguard::DoubtEnds) {
                may(controller::Step::Lose(shard));
            }
        }
        if spent.recoveries < bounds.recoveries {
            may(controller::Step::Keep);
            if view.kept.as_ref().is_some_and(|kept| self.may_recover(state, view, kept)) {
                may(controller::Step::Recover);
            }
        }
    }

    /// A table that is older than a migration which was committed names the wrong owner for good: the ADR says so. Of
    /// groups that have begun anew since, the model has no replicas that it could name.
    fn may_recover(&self, state: &State, view: &View, kept: &View) -> bool {
        let since = usize::from(kept.last_migration)..usize::from(view.last_migration);
        let knows = since.is_empty() || self.lacks(Safeguard::TableKnows);
        let misses_none = state.transfers[since].iter().all(|transfer| !transfer.committed);
        knows && misses_none && kept.generations == view.generations
    }

    fn may_decide(&self, state: &State, known: &Known, actions: &mut Vec<Action>) {
        let (migration, transfer) = (known.id, state.transfer(known.id));
        let mut may = |step| actions.push(Action::Controller(step));
        if known.decided.is_some() {
            let done = (0..2).filter(|shard| self.has_ended(state, known, *shard));
            done.for_each(|shard| may(controller::Step::End { migration, shard }));
            return;
        }
        // Whoever leads the source next gives the migration up. If the target may know more it is asked before.
        let target = state.groups[1 - known.from].ownership;
        let serves = self.owners.get(target).owned & known.slots == known.slots;
        let asks = known.doubtful && serves;
        let (may_commit, may_abort) = match self.lacks(Safeguard::ControllerDecides) {
            true => (transfer.owned, self.has_discarded(state, migration)),
            false => (transfer.sealed || asks, !asks),
        };
        if may_commit {
            may(controller::Step::Decide { migration, commit: true });
        }
        if may_abort {
            may(controller::Step::Decide { migration, commit: false });
        }
    }

    /// Where the target decides: whether it has given the migration up by its own log.
    fn has_discarded(&self, state: &State, migration: u8) -> bool {
        let transfer = state.transfer(migration);
        let target = state.groups[1 - transfer.from].ownership;
        let again = self.owners.after(target, (owner::Step::Discard, migration, transfer.slots));
        again.0 == target && self.owners.get(target).owned & transfer.slots == 0
    }

    /// Whether a group has done all that it has to do for a migration that is decided: once more changes nothing.
    fn has_ended(&self, state: &State, known: &Known, shard: usize) -> bool {
        let step = match (known.decided == Some(true), shard == known.from) {
            (true, true) if !state.transfer(known.id).owned => return false,
            (true, true) => owner::Step::Drop,
            (true, false) => owner::Step::Own,
            (false, true) => owner::Step::Unfence,
            (false, false) => owner::Step::Discard,
        };
        let ownership = state.groups[shard].ownership;
        let again = self.owners.after(ownership, (step, known.id, known.slots));
        !known.ended[shard] && again == (ownership, true)
    }

    /// Steps that somebody may ask of the groups for a migration.
    fn may_step(&self, state: &State, view: &View, migration: u8, actions: &mut Vec<Action>) {
        let transfer = state.transfer(migration);
        let (source, target) = (transfer.from, 1 - transfer.from);
        let known = view.migrations.iter().find(|known| known.id == migration);
        let reaches =
            |shard: usize| transfer.lives[shard] || known.is_some_and(|known| !known.ended[shard]);
        let target_decides = self.lacks(Safeguard::ControllerDecides);
        let mut may = |step: owner::Step, if_so: bool| {
            let at = if step.is_of_source() { source } else { target };
            let ownership = state.groups[at].ownership;
            // Most of what is said late changes nothing.
            let is_news = step == owner::Step::Own && !transfer.owned;
            let after = || self.owners.after(ownership, (step, migration, transfer.slots)).0;
            if if_so && (is_news || after() != ownership) {
                actions.push(Action::Step(migration, step));
            }
        };
        may(owner::Step::Begin, true);
        may(owner::Step::Seal, transfer.rest.is_some());
        may(owner::Step::Own, transfer.committed || (target_decides && transfer.sealed));
        may(owner::Step::Discard, transfer.aborted || target_decides);
        if reaches(source) {
            let given_up = match target_decides {
                true => self.has_discarded(state, migration),
                false => transfer.aborted,
            };
            may(owner::Step::Unfence, given_up);
            may(owner::Step::Drop, transfer.owned && (transfer.committed || target_decides));
        }
        // The leader of the source asks its own group.
        if transfer.lives[source] {
            let all_sent = !self.bounds.parts || transfer.sent == transfer.slots;
            may(owner::Step::Fence, all_sent);
            if self.bounds.parts && transfer.rest.is_none() {
                actions.push(Action::Part(migration));
                let resumes = self.lacks(Safeguard::Positions);
                actions.extend(resumes.then_some(Action::Resume(migration)));
            }
        }
    }

    fn may_ask(&self, truth: &Truth, actions: &mut Vec<Action>) {
        for group in 0..2 {
            if usize::from(truth.issued) < self.bounds.writes.len() {
                actions.push(Action::Write(group));
            }
            actions.extend((1..=truth.issued).map(|request| Action::Retry(group, request)));
            if truth.spent.forgets < self.bounds.forgets {
                actions.push(Action::Forget(group));
            }
            let left = subsets(truth.flush.unwrap_or(0));
            actions.extend(left.map(|slots| Action::Flush(group, slots)));
        }
        if truth.now < self.bounds.time {
            actions.push(Action::Time);
        }
        if self.bounds.flush && truth.flush.is_none() {
            actions.push(Action::FlushBegins);
        }
    }
}

/// Some of these slots, or all.
fn subsets(of: SlotBits) -> impl Iterator<Item = SlotBits> {
    (1..=of).filter(move |slots| slots & !of == 0)
}

impl Model for Moves {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let controller = Controller::formed();
        let first = self.owners.number(Owner::new(self.without));
        let groups = controller.view.owned.map(|slots| self.begun(first, 0, slots, 0));
        let controller = self.controllers.number(controller);
        let transfers = std::array::from_fn(|_| Transfer::default());
        vec![State { controller, groups, transfers, truth: Truth::default() }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let view = &self.controllers.get(state.controller).view;
        self.may_change_cluster(state, view, actions);
        view.migrations.iter().for_each(|known| self.may_decide(state, known, actions));
        for migration in 1..=view.last_migration {
            self.may_step(state, view, migration, actions);
        }
        self.may_ask(&state.truth, actions);
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = *before;
        self.perform(&mut state, action);
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::all()
    }
}
