//! The promises of the feed, and the safeguards that keep them.

pub const IN_ORDER: &str = "each change comes once and in order";
pub const CURRENT_START: &str = "a start misses no acknowledged write";
pub const TRUE_PROGRESS: &str = "progress covers all acknowledged writes";
pub const LAST_COPY: &str = "a follower keeps the keys that its source lost";
pub const NO_NEEDLESS_RESYNC: &str = "only a lost ring or generation causes a resync";

/// docs/internals/testing.md describes each.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FeedRule {
    Floor,
    WaitBehind,
    ConfirmedStart,
    Generations,
    HoldBack,
    UnfenceFloor,
    OwnEffects,
    OwnedOfItsMigration,
    ConfirmedSearch,
    ServedProgress,
    ListingBoundary,
    VersionEpochs,
    ServedEpoch,
    CompareAndSet,
}

/// Each safeguard, and the promise that breaks without it.
pub const RULES: [(FeedRule, &str); 14] = [
    (FeedRule::Floor, IN_ORDER),
    (FeedRule::WaitBehind, IN_ORDER),
    (FeedRule::ConfirmedStart, CURRENT_START),
    (FeedRule::Generations, TRUE_PROGRESS),
    (FeedRule::HoldBack, IN_ORDER),
    (FeedRule::UnfenceFloor, TRUE_PROGRESS),
    (FeedRule::OwnEffects, TRUE_PROGRESS),
    (FeedRule::OwnedOfItsMigration, IN_ORDER),
    (FeedRule::ConfirmedSearch, NO_NEEDLESS_RESYNC),
    (FeedRule::ServedProgress, TRUE_PROGRESS),
    (FeedRule::ListingBoundary, IN_ORDER),
    (FeedRule::VersionEpochs, LAST_COPY),
    (FeedRule::ServedEpoch, LAST_COPY),
    (FeedRule::CompareAndSet, IN_ORDER),
];
