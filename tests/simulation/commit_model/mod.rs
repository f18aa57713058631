//! Shards commit batches together (INV-9, docs/adr/0038-cross-shard.md), in every order of their messages.
//!
//! Votes and decisions are the product's own code. The rest is a model: each shard is one log, and has no keys.

mod model;

use std::collections::BTreeSet;

use model::{ATOMIC, COMMITTED, Commits, SERIAL};
use raftcache_core::testing::mutant::Safeguard;
use stateright::{Checker, HasDiscoveries, Model};

/// Holds are taken in the order of the participants, so these two cross.
const RIVALS: Commits = Commits { batches: &[&[0, 1], &[1, 0]], losable: &[], without: None };
const OVERLAPPING: Commits = Commits { batches: &[&[0, 1, 2], &[1, 0]], ..RIVALS };
const ONE_LOSS: Commits = Commits { batches: &[&[0, 1, 2]], losable: &[2], without: None };

/// Goes through all states.
fn holds(model: Commits) {
    let checker = model.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    println!("{model:?}: {} states", checker.unique_state_count());
    let mut found = checker.discoveries();
    let commits = found.remove(COMMITTED).is_some();
    if let Some((property, path)) = found.into_iter().next() {
        panic!("not so: {property}, after {:?}", path.into_actions());
    }
    assert!(commits, "never: {COMMITTED}");
}

#[test]
fn rival_batches_commit_whole_and_in_order() {
    holds(RIVALS);
    holds(OVERLAPPING);
}

#[test]
fn survivors_agree_after_a_lost_majority() {
    holds(ONE_LOSS);
}

#[test]
fn more_batches_and_losses_change_nothing() {
    holds(Commits { batches: &[&[0, 1], &[1, 2], &[2, 0]], ..RIVALS });
    holds(Commits { losable: &[2], ..OVERLAPPING });
    holds(Commits { batches: &[&[0, 1, 2, 3]], losable: &[2, 3], without: None });
}

#[test]
fn every_safeguard_is_needed() {
    for (safeguard, violates, model) in [
        (Safeguard::HeldIndex, SERIAL, RIVALS),
        (Safeguard::AllPrepared, ATOMIC, RIVALS),
        (Safeguard::VoteIsState, ATOMIC, RIVALS),
        (Safeguard::FinishNamesBatch, ATOMIC, RIVALS),
        (Safeguard::NoAbortOnTimeout, ATOMIC, RIVALS),
        (Safeguard::InquireLogged, ATOMIC, RIVALS),
        (Safeguard::LastCommits, ATOMIC, OVERLAPPING),
        (Safeguard::SurvivorDecides, ATOMIC, ONE_LOSS),
        (Safeguard::LossRecorded, ATOMIC, ONE_LOSS),
        (Safeguard::CommitWitness, ATOMIC, ONE_LOSS),
        (Safeguard::OwnGeneration, ATOMIC, ONE_LOSS),
    ] {
        let wanted = HasDiscoveries::AllOf(BTreeSet::from([violates]));
        let model = Commits { without: Some(safeguard), ..model };
        let path = model.checker().finish_when(wanted).spawn_bfs().join().discovery(violates);
        let steps =
            path.unwrap_or_else(|| panic!("{safeguard:?}: still {violates}")).into_actions();
        println!("{safeguard:?} is seen after {} steps\n  {steps:?}", steps.len());
    }
}
