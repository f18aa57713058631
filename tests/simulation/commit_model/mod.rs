//! Shards commit batches together (INV-9, docs/adr/0019-cross-shard.md), in every order of their messages.
//!
//! Votes and decisions are the product's own code. The rest is a model: each shard is one log, and a batch locks one slot.

mod model;

use std::collections::BTreeSet;

use model::{ATOMIC, COMMITTED, Commits, Overlap, PASSED, RETRIED, SERIAL};
use raftcache_core::testing::mutant::Safeguard;
use raftcache_raft::safeguards::RaftSafeguards as _;
use stateright::{Checker, HasDiscoveries, Model};

/// Holds are taken in the order of the participants, so these two cross.
const RIVALS: Commits =
    Commits { batches: &[&[0, 1], &[1, 0]], losable: &[], overlap: Overlap::Never, without: None };
const OVERLAPPING: Commits = Commits { batches: &[&[0, 1, 2], &[1, 0]], ..RIVALS };
const ONE_LOSS: Commits = Commits { batches: &[&[0, 1, 2]], losable: &[2], ..RIVALS };
const DISJOINT: Commits = Commits { overlap: Overlap::Slots(&[0, 1]), ..RIVALS };
const CONFLICTING: Commits = Commits { overlap: Overlap::Slots(&[0, 0]), ..RIVALS };
const UNNAMED: Commits = Commits { overlap: Overlap::Unnamed, ..RIVALS };
const RETRY: Commits = Commits { overlap: Overlap::Retry, ..RIVALS };

/// Goes through all states. Returns whether a batch can pass an undecided one.
fn holds(model: Commits) -> bool {
    let checker = model.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    println!("{model:?}: {} states", checker.unique_state_count());
    let mut found = checker.discoveries();
    let commits = found.remove(COMMITTED).is_some();
    let passes = found.remove(PASSED).is_some();
    if let Some((property, path)) = found.into_iter().next() {
        panic!("not so: {property}, after {:?}", path.into_actions());
    }
    assert!(commits, "never: {COMMITTED}");
    passes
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
    holds(Commits { batches: &[&[0, 1, 2, 3]], losable: &[2, 3], ..RIVALS });
}

#[test]
fn a_batch_passes_an_undecided_one_only_on_other_slots() {
    assert_eq!([DISJOINT, CONFLICTING, UNNAMED, RETRY].map(holds), [true, false, false, false]);
}

#[test]
fn more_batches_pass_one_whose_shard_is_dead_or_lost() {
    assert!(holds(Commits { losable: &[2], overlap: DISJOINT.overlap, ..OVERLAPPING }));
    let overlap = Overlap::Slots(&[0, 1, 1]);
    assert!(holds(Commits { batches: &[&[0, 1], &[0, 1], &[1, 0]], overlap, ..RIVALS }));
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
        (Safeguard::DisjointLocks, SERIAL, CONFLICTING),
        (Safeguard::PrepareNamesOthers, ATOMIC, UNNAMED),
        (Safeguard::NamedCommitsStay, ATOMIC, DISJOINT),
        (Safeguard::LaterCommitsStay, ATOMIC, DISJOINT),
        (Safeguard::RetryWaitsForFirstRun, RETRIED, RETRY),
    ] {
        let wanted = HasDiscoveries::AllOf(BTreeSet::from([violates]));
        let model = Commits { without: Some(safeguard), ..model };
        let path = model.checker().finish_when(wanted).spawn_bfs().join().discovery(violates);
        let steps =
            path.unwrap_or_else(|| panic!("{safeguard:?}: still {violates}")).into_actions();
        println!("{safeguard:?} is seen after {} steps\n  {steps:?}", steps.len());
    }
}
