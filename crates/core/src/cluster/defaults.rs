//! The settings of a cluster whose default depends on its level (docs/adr/0011-levels.md).
//!
//! A new cluster takes the value that its forming node names, and else the default of its level. A running cluster takes
//! the new defaults in the entry that raises its level.
//!
//! Such a setting is `auto` in a node's configuration, so that a node can report whether its operator has named a
//! value. A default that is not logged follows the cluster's level, which keeps a rollback possible.

use serde::{Deserialize, Serialize};

use super::pop_delivery::PopDelivery;
use super::table::OnMajorityLoss;
use crate::types::{EvictionPolicy, Level};

/// A value, or none, for each of these settings. Encoded by postcard: append only.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Choices {
    pub eviction: Option<EvictionPolicy>,
    pub on_majority_loss: Option<OnMajorityLoss>,
    pub pop_delivery: Option<PopDelivery>,
}

impl Choices {
    pub fn is_empty(&self) -> bool {
        *self == Choices::default()
    }
}

/// The default of `cluster.eviction`.
pub fn eviction(level: Level) -> EvictionPolicy {
    if level.has_kept_keys() { EvictionPolicy::VolatileCacheLru } else { EvictionPolicy::Lru }
}

/// The default of `cluster.on_majority_loss`. With logs in memory, the operator has accepted such losses.
pub fn on_majority_loss(level: Level, is_durable: bool) -> OnMajorityLoss {
    if level.has_waiting_by_default() && is_durable {
        OnMajorityLoss::Wait
    } else {
        OnMajorityLoss::Empty
    }
}

/// The default of `cluster.pop_delivery`.
pub fn pop_delivery(level: Level) -> PopDelivery {
    if level.has_pop_notices() { PopDelivery::AtLeastOnce } else { PopDelivery::AtMostOnce }
}
