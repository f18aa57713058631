//! Least recently used. The order of ticks is the order of recency.

use super::policy::Eviction;

/// `VictimOrder` inlines these rules for the policy `lru`, so that the default pays for no dynamic call.
pub(super) struct Lru;

impl Eviction for Lru {}
