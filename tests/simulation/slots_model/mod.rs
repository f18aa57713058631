//! Slots move between two groups (docs/adr/0017-slot-migration.md), in every order in which a few steps can happen.
//!
//! What groups know of their slots, and what the controller decides, is the product's own code. The rest is a model:
//! each group is one log, and has one key a slot.

mod controller;
mod machines;
mod model;
mod owner;
mod properties;
mod safeguard;
mod state;
mod steps;

use std::collections::BTreeSet;

use model::{Bounds, Moves, Write};
use properties::MOVED;
use safeguard::{GAPS, SAFEGUARDS, Without};
use stateright::{Checker, HasDiscoveries, Model};

const ONE_SLOT: Bounds = Bounds {
    slots: 0b1,
    migrations: 2,
    turns: 0,
    generations: [0, 0],
    recoveries: 0,
    writes: &[Write::Put(0), Write::Put(0)],
    forgets: 0,
    time: 0,
    flush: false,
    parts: false,
};

/// Goes through all states.
fn holds(bounds: Bounds) {
    let only_failures = HasDiscoveries::AllFailures;
    let checker = Moves::new(bounds, None).checker().finish_when(only_failures).spawn_bfs().join();
    println!("{} states, up to {} steps", checker.unique_state_count(), checker.max_depth());
    let mut found = checker.discoveries();
    assert!(found.remove(MOVED).is_some(), "never: {MOVED}");
    for (property, path) in &found {
        println!("not so: {property}");
        path.clone().into_actions().iter().for_each(|action| println!("  {action:?}"));
    }
    assert!(found.is_empty(), "the steps are above");
}

#[test]
fn slots_go_there_and_back_while_groups_begin_anew() {
    holds(Bounds { migrations: 3, turns: 2, generations: [1, 1], ..ONE_SLOT });
}

#[test]
fn a_retry_is_known_wherever_the_slot_is() {
    holds(Bounds { turns: 1, forgets: 1, writes: &[Write::Put(0), Write::Delete(0)], ..ONE_SLOT });
}

#[test]
fn a_key_ends_in_time_wherever_it_is() {
    let writes = &[Write::PutFor(0, 1), Write::PutFor(0, 2)];
    holds(Bounds { turns: 1, time: 3, writes, ..ONE_SLOT });
}

#[test]
fn a_flush_empties_slots_that_move() {
    let writes = &[Write::Put(0), Write::Put(1)];
    holds(Bounds { slots: 0b11, flush: true, writes, ..ONE_SLOT });
}

#[test]
fn what_changes_while_it_is_sent_is_sent_again() {
    let writes = &[Write::Put(0), Write::Put(1), Write::Delete(0)];
    holds(Bounds { slots: 0b11, parts: true, writes, ..ONE_SLOT });
}

#[test]
fn a_controller_that_begins_anew_asks_who_serves_the_slots() {
    holds(Bounds { turns: 1, recoveries: 1, ..ONE_SLOT });
    holds(Bounds { generations: [1, 1], recoveries: 1, ..ONE_SLOT });
}

/// Takes each out, and must find what it prevents.
fn finds(all: &[Without]) {
    for Without { safeguard, violates, bounds } in all {
        let wanted = HasDiscoveries::AllOf(BTreeSet::from([*violates]));
        let model = Moves::new(*bounds, Some(*safeguard));
        let checker = model.checker().finish_when(wanted).spawn_bfs().join();
        let trace = checker.discovery(violates);
        let steps =
            trace.unwrap_or_else(|| panic!("{safeguard:?}: still {violates}")).into_actions();
        println!("without {safeguard:?}, after {} steps, not so: {violates}", steps.len());
        steps.iter().for_each(|action| println!("  {action:?}"));
    }
}

#[test]
fn every_safeguard_is_needed() {
    finds(&SAFEGUARDS);
}

#[test]
fn known_gaps_are_still_there() {
    finds(&GAPS);
}

#[test]
fn each_safeguard_and_gap_is_documented() {
    let text = raftcache_tidy::pages::read("docs/internals/testing.md");
    for Without { safeguard, violates, .. } in SAFEGUARDS.iter().chain(&GAPS) {
        let name = format!("| `{safeguard:?}` |");
        let rows = text.lines().filter(|line| line.starts_with(&name) && line.contains(violates));
        assert_eq!(
            rows.count(),
            1,
            "rows {name} of docs/internals/testing.md that say: {violates}"
        );
    }
}
