//! The claim of a queued request, in every interleaving of its threads that the memory model allows
//! ([loom](https://docs.rs/loom)). The claim is the product's own file, compiled over loom's atomics.
//!
//! The queue around it is a model of `crates/raft/src/batcher.rs`: loom cannot see into tokio's channels.

#[path = "../../client/src/shared/claim.rs"]
mod claim;

use claim::Claim;
use loom::sync::{Arc, Mutex, atomic};
use loom::thread;

#[test]
fn what_is_decided_stays_so() {
    loom::model(|| {
        let claim = Claim::default();
        assert!(!claim.is_sent());
        assert!(claim.send() && claim.send() && claim.is_sent(), "it may be sent again");
        assert!(!claim.give_up(), "it was sent");
        let claim = Claim::default();
        assert!(claim.give_up() && !claim.give_up());
        assert!(!claim.send() && !claim.is_sent(), "it was given up");
    });
}

#[test]
fn one_wins_of_a_sender_a_caller_that_leaves_and_a_queue_that_refuses() {
    loom::model(|| {
        let claim = Claim::default();
        let (sender, queue) = (claim.clone(), claim.clone());
        let sent = thread::spawn(move || sender.send());
        let refused = thread::spawn(move || queue.give_up());
        let won = [claim.give_up(), sent.join().unwrap(), refused.join().unwrap()];
        assert_eq!(won.iter().filter(|won| **won).count(), 1, "{won:?}");
        assert_eq!(claim.is_sent(), won[1]);
    });
}

/// Two callers queue a write each, and their deadlines pass at any moment. The batcher makes one entry meanwhile, and
/// one afterwards. A caller hears `Rejected` if `is_rejected` says so, else `Unknown`.
fn deadlines_race_with_the_batcher(is_rejected: fn(&Claim) -> bool) {
    loom::model(move || {
        let queue = Arc::new(Mutex::new(Vec::new()));
        let callers = [0, 1].map(|write| {
            let queue = Arc::clone(&queue);
            thread::spawn(move || {
                let claim = Claim::default();
                queue.lock().unwrap().push((write, claim.clone()));
                is_rejected(&claim)
            })
        });
        let take_batch = || -> Vec<usize> {
            let backlog = std::mem::take(&mut *queue.lock().unwrap());
            backlog.into_iter().filter(|(_, claim)| claim.send()).map(|(write, _)| write).collect()
        };
        let mut proposed = take_batch();
        let rejected = callers.map(|caller| caller.join().unwrap());
        proposed.extend(take_batch());
        for (write, rejected) in rejected.into_iter().enumerate() {
            assert_ne!(rejected, proposed.contains(&write), "INV-5: write {write}");
        }
    });
}

#[test]
fn a_write_is_either_rejected_or_proposed() {
    deadlines_race_with_the_batcher(Claim::give_up);
}

/// Right in every order of whole calls: only a batcher that comes between the two steps shows it.
#[test]
#[should_panic(expected = "INV-5")]
fn without_one_step_to_give_up_a_rejected_write_is_proposed() {
    deadlines_race_with_the_batcher(|claim| {
        let queued = !claim.is_sent();
        claim.give_up();
        queued
    });
}
