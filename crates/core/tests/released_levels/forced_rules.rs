//! Every rule of replay is pinned: with the rule forced on, a stored log of a lower level replays differently.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::*;

/// Whether one of a directory's logs fails to replay. The other tests show that none does without a forced rule.
fn has_difference(directory: Level, prefix: &str) -> bool {
    stored(directory, prefix).any(|(name, records)| {
        catch_unwind(AssertUnwindSafe(|| replay_any(directory, &name, records))).is_err()
    })
}

/// The logs that were written for single rules are short, so they come first.
fn is_pinned(rule: &'static str, first: Level) -> bool {
    let mut lower = (Level::ONE.0..first.0).rev().map(Level);
    Level::force_rule(Some(rule));
    let differs = has_difference(Level::FIVE, OLDER)
        || lower
            .any(|level| has_difference(level, "controller-") || has_difference(level, "shard-"));
    Level::force_rule(None);
    differs
}

#[test]
fn each_rule_of_replay_is_pinned_by_a_log() {
    let unpinned = Level::REPLAY_RULES.iter().filter(|(rule, first)| !is_pinned(rule, *first));
    let unpinned = Vec::from_iter(unpinned.map(|(rule, _)| rule));
    assert!(
        unpinned.is_empty(),
        "no stored log replays differently with one of {unpinned:?} forced on; \
         add one to the last level in tests/fixtures/seeded_logs/"
    );
}
