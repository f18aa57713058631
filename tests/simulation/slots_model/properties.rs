//! What must hold at every moment.

use stateright::Property;

use crate::slots_model::controller::{Known, SLOTS};
use crate::slots_model::machines::Number;
use crate::slots_model::model::Moves;
use crate::slots_model::safeguard::Safeguard;
use crate::slots_model::state::State;
use crate::slots_model::{controller, owner};

/// INV-1.
pub const ONE_OWNER: &str = "a slot is served by one group at most";
/// INV-1, INV-2, INV-4.
pub const READS: &str = "a read shows the newest write";
pub const VERSIONS: &str = "versions of a key only grow";
/// INV-6.
pub const ONCE: &str = "a request is applied once";
pub const FLUSH: &str = "a flush covers every key that was there";
pub const SERVED: &str = "a slot can always be served again";
pub const FREE: &str = "a slot can always move again";
/// Else all of the others would say nothing.
pub const MOVED: &str = "a value is served where it was not written";

type Promise = Property<Moves>;

/// All of them.
pub fn all() -> Vec<Promise> {
    vec![
        Promise::always(ONE_OWNER, |model, state| {
            let one = model.owner(state, 0).owned & model.owner(state, 1).owned == 0;
            model.first(ONE_OWNER, one)
        }),
        Promise::always(READS, |model, state| model.first(READS, reads_are_right(model, state))),
        Promise::always(VERSIONS, |model, state| model.first(VERSIONS, !state.truth.fell)),
        Promise::always(ONCE, |model, state| model.first(ONCE, !state.truth.twice)),
        Promise::always(FLUSH, |model, state| {
            let is_over = state.truth.flush == Some(0);
            model.first(FLUSH, !is_over || state.truth.keys.iter().all(|key| !key.old))
        }),
        Promise::always(SERVED, |model, state| {
            model.first(SERVED, in_the_end(model, state).served)
        }),
        Promise::always(FREE, |model, state| model.first(FREE, in_the_end(model, state).free)),
        Promise::sometimes(MOVED, |model, state| {
            served(model, state).any(|(group, slot)| {
                let key = state.truth.keys[slot];
                key.value != 0 && key.writer != group
            })
        }),
    ]
}

/// Groups and the slots that they serve.
pub fn served(model: &Moves, state: &State) -> impl Iterator<Item = (usize, usize)> + use<> {
    let owned = [0, 1].map(|group| model.owner(state, group).owned);
    let all = (0..2).flat_map(|group| (0..SLOTS).map(move |slot| (group, slot)));
    all.filter(move |(group, slot)| owned[*group] & (1 << slot) != 0)
}

fn reads_are_right(model: &Moves, state: &State) -> bool {
    served(model, state).all(|(group, slot)| {
        let time = state.truth.time(group);
        let found = state.groups[group].entries[slot].filter(|entry| entry.is_alive(time));
        found.map_or(0, |entry| entry.value) == state.truth.keys[slot].value
    })
}

/// What becomes of the slots once nothing else happens.
#[derive(Clone, Copy)]
pub struct End {
    /// Each is served by the group that the table names.
    served: bool,
    /// None is on its way.
    free: bool,
}

/// From here on the leaders of both groups do what `crates/controller/src/migrations.rs` has them do for migrations that
/// somebody left.
fn in_the_end(model: &Moves, state: &State) -> End {
    let from = (state.controller, [0, 1].map(|group| state.groups[group].ownership));
    if let Some(known) = model.ends.lock().get(&from) {
        return *known;
    }
    let (mut controller, mut groups) = from;
    while let Some(known) = model.controllers.get(controller).view.migrations.first() {
        let migration = known.id;
        let target = model.owners.get(groups[1 - known.from]);
        let asks = known.doubtful || model.lacks(Safeguard::ControllerDecides);
        let commit = asks && target.owned & known.slots == known.slots;
        let ends = [0, 1].map(|shard| controller::Step::End { migration, shard });
        let decide = controller::Step::Decide { migration, commit };
        controller = model.controllers.after(controller, decide).0;
        if !end(model, &model.controllers.get(controller).view.migrations[0], &mut groups) {
            break;
        }
        let log = |controller, step| model.controllers.after(controller, step).0;
        controller = ends.into_iter().fold(controller, log);
    }
    let view = &model.controllers.get(controller).view;
    let owners = groups.map(|group| model.owners.get(group));
    let served = owners[0].owned == view.owned[0] && owners[1].owned == view.owned[1];
    let free = view.migrations.is_empty() && owners.iter().all(|owner| owner.rests());
    model.ends.lock().insert(from, End { served, free });
    End { served, free }
}

/// What both groups do once a migration is decided; false if one of them cannot.
fn end(model: &Moves, known: &Known, groups: &mut [Number; 2]) -> bool {
    let (source, target) = (known.from, 1 - known.from);
    let steps = match known.decided {
        Some(true) => vec![
            (target, owner::Step::Own),
            (source, owner::Step::Drop),
            (source, owner::Step::Drop),
        ],
        _ => vec![(source, owner::Step::Unfence), (target, owner::Step::Discard)],
    };
    steps.into_iter().all(|(group, step)| {
        let (next, done) = model.owners.after(groups[group], (step, known.id, known.slots));
        groups[group] = next;
        done
    })
}
