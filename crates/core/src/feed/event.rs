//! The output of a reader.

use super::effect::{Effect, KeyEffect};
use super::position::FeedPosition;
use crate::types::SlotSet;

/// One item of a watch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FeedEvent {
    /// Changes with the same position form an atomic group.
    Change {
        position: FeedPosition,
        effect: Effect,
    },
    /// All keys of these slots follow, each as `Listed` or as a change.
    ListingBegan {
        slots: SlotSet,
    },
    Listed(KeyEffect),
    /// Slots whose listing began together may end separately.
    ListingEnded {
        slots: SlotSet,
    },
    /// Changes of these slots were missed. Their new position is already fixed, so a read after this event and the
    /// later changes leave no gap.
    Resync {
        slots: SlotSet,
        reason: ResyncReason,
    },
    /// The reader stopped for these slots, because the cluster may have lost their keys.
    Halted {
        slots: SlotSet,
        reason: ResyncReason,
    },
}

impl FeedEvent {
    /// Removes the flag of a kept string, which an older follower cluster cannot decode.
    pub fn drop_kept_flag(&mut self) {
        if let FeedEvent::Change { effect: Effect::Key(effect), .. } | FeedEvent::Listed(effect) =
            self
        {
            effect.is_kept = false;
        }
    }
}

/// Why a reader cannot continue from its position. The numbers are part of the formats of level 2.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ResyncReason {
    /// The ring does not hold the position.
    TooOld = 1,
    /// The slots have another generation or version epoch, so they may have restarted empty.
    DataLost = 2,
    /// The cursor belongs to another cluster.
    OtherCluster = 3,
}

impl ResyncReason {
    pub const ALL: [Self; 3] = [Self::TooOld, Self::DataLost, Self::OtherCluster];

    pub fn name(self) -> &'static str {
        match self {
            Self::TooOld => "too_old",
            Self::DataLost => "data_lost",
            Self::OtherCluster => "other_cluster",
        }
    }

    /// Whether the reader may hold keys that the cluster lost.
    pub fn is_loss(self) -> bool {
        matches!(self, Self::DataLost | Self::OtherCluster)
    }

    pub fn tag(self) -> u8 {
        self as u8
    }

    pub fn from_tag(tag: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|reason| reason.tag() == tag)
    }
}
