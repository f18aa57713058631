//! A reader follows one slot through the change feed (docs/adr/0025-change-feed.md), in every order of a few steps.
//!
//! This checks the rules. `crates/core/src/shard/machine/tests/followed_feed.rs` checks the code that implements them.

mod consumer;
mod rules;
mod source_cluster;

use std::collections::BTreeSet;

use consumer::{Asked, Consumer, Stage};
use rules::{
    CURRENT_START, FeedRule, IN_ORDER, LAST_COPY, NO_NEEDLESS_RESYNC, RULES, TRUE_PROGRESS,
};
use source_cluster::{SourceCluster, SourceStep, StepsLeft};
use stateright::{Checker, HasDiscoveries, Model, Property};

const MIGRATIONS: StepsLeft =
    StepsLeft { changes: 1, migrations: 3, ring_losses: 1, generations: 0, epochs: 0 };
const LOSSES: StepsLeft =
    StepsLeft { changes: 0, migrations: 2, ring_losses: 1, generations: 1, epochs: 1 };
const FEEDERS: StepsLeft =
    StepsLeft { changes: 2, migrations: 1, ring_losses: 1, generations: 1, epochs: 0 };

struct FeedModel {
    steps: StepsLeft,
    without: Option<FeedRule>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct FeedState {
    source: SourceCluster,
    consumer: Consumer,
    /// A second feeder's entry with one change, not yet logged: the follower before it and after it.
    delayed: Option<(Consumer, Consumer)>,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum FeedAction {
    Source(SourceStep),
    Ask(Asked),
    AskAndDelay(Asked),
    LogDelayed,
}

impl Model for FeedModel {
    type State = FeedState;
    type Action = FeedAction;

    fn init_states(&self) -> Vec<FeedState> {
        let state = |is_follower| FeedState {
            source: SourceCluster::new(self.steps),
            consumer: Consumer { is_follower, ..Consumer::default() },
            delayed: None,
        };
        vec![state(false), state(true)]
    }

    fn actions(&self, state: &FeedState, actions: &mut Vec<FeedAction>) {
        use SourceStep::*;
        let steps =
            [Write, Fence, EvictFenced, Unfence, Own { evicts: false }, Own { evicts: true }, Drop];
        actions.extend(steps.map(FeedAction::Source));
        actions.extend(state.delayed.map(|_| FeedAction::LogDelayed));
        let may_delay =
            self.steps == FEEDERS && state.consumer.is_follower && !state.consumer.is_listing;
        for (shard, log) in state.source.shards.iter().enumerate() {
            actions.extend(
                [LoseRing(shard), NewGeneration(shard), RaiseEpoch(shard)].map(FeedAction::Source),
            );
            for asked in (1..=log.entries.len()).map(|applied| Asked { shard, applied }) {
                actions.push(FeedAction::Ask(asked));
                actions.extend(may_delay.then_some(FeedAction::AskAndDelay(asked)));
            }
        }
    }

    fn next_state(&self, last: &FeedState, action: FeedAction) -> Option<FeedState> {
        let (mut consumer, mut delayed) = (last.consumer, last.delayed);
        match action {
            FeedAction::Source(step) => {
                let mut state = last.clone();
                return state.source.step(step, self.without).map(|()| state);
            }
            FeedAction::Ask(asked) => consumer.ask(&last.source, asked, self.without)?,
            FeedAction::AskAndDelay(asked) => {
                let mut after = consumer;
                after.ask(&last.source, asked, self.without)?;
                delayed = Some((after.copy != consumer.copy).then_some((consumer, after))?);
            }
            FeedAction::LogDelayed => {
                let (before, after) = delayed.take()?;
                if before == consumer || self.without == Some(FeedRule::CompareAndSet) {
                    consumer = Consumer { copy: consumer.copy, ..after };
                    consumer.apply_change(&last.source, after.copy?);
                }
            }
        }
        Some(FeedState { source: last.source.clone(), consumer, delayed })
    }

    fn properties(&self) -> Vec<Property<Self>> {
        macro_rules! kept {
            ($promise:ident) => {
                Property::<Self>::always($promise, |_, state| {
                    state.consumer.broken != Some($promise)
                })
            };
        }
        vec![
            kept!(IN_ORDER),
            kept!(CURRENT_START),
            kept!(TRUE_PROGRESS),
            kept!(LAST_COPY),
            kept!(NO_NEEDLESS_RESYNC),
            Property::<Self>::sometimes("the reader sees a migration", |_, state| {
                matches!(state.consumer.stage, Stage::Moved(_))
            }),
            Property::<Self>::sometimes("a loss halts the follower", |model, state| {
                model.steps.generations == 0 || state.consumer.stage == Stage::Halted
            }),
        ]
    }
}

#[test]
fn the_promises_hold_in_every_state() {
    for steps in [MIGRATIONS, LOSSES, FEEDERS] {
        let checker = FeedModel { steps, without: None }.checker().spawn_bfs().join();
        println!("{steps:?}: {} states", checker.unique_state_count());
        checker.assert_properties();
    }
}

#[test]
fn every_safeguard_is_needed() {
    for (rule, promise) in RULES {
        let steps = match rule {
            FeedRule::Generations | FeedRule::VersionEpochs | FeedRule::ServedEpoch => LOSSES,
            FeedRule::OwnedOfItsMigration => MIGRATIONS,
            _ => FEEDERS,
        };
        let wanted = HasDiscoveries::AllOf(BTreeSet::from([promise]));
        let checker = FeedModel { steps, without: Some(rule) }.checker().finish_when(wanted);
        let path = checker.spawn_bfs().join().discovery(promise);
        let path = path.unwrap_or_else(|| panic!("without {rule:?}, still: {promise}"));
        println!("without {rule:?}: {:?}", path.into_actions());
    }
}

#[test]
fn each_safeguard_is_documented() {
    let text = raftcache_tidy::pages::read("docs/internals/testing.md");
    for (rule, promise) in RULES {
        let name = format!("| `{rule:?}` |");
        let has_row = text.lines().any(|line| line.starts_with(&name) && line.contains(promise));
        assert!(has_row, "docs/internals/testing.md lacks the row {name} ... | {promise} |");
    }
}
