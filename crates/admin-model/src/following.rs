//! The state of a follower cluster: `/admin/follow`.

use raftcache_core::cluster::follow_config::FollowPhase;
use serde::{Deserialize, Serialize};

use crate::{FeederState, FeederStatus};

/// About half of a link of 1 Gbit/s.
pub const RATE_DEFAULT: &str = "64MiB";

/// Answer of `/admin/follow`; the JSON of `raftcache follow --json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FollowPage {
    /// `none`, `following`, `stopped` or `promoting`.
    pub state: String,
    pub from: Vec<String>,
    pub bytes_per_second_max: u64,
    /// The highest of all shards; `None` if one is unknown.
    pub lag_ms: Option<u64>,
    pub shards: Vec<FeederStatus>,
}

impl FollowPage {
    /// Why a promotion now may lose more than the writes within the lag.
    pub fn incomplete_copy(&self) -> Option<String> {
        let copying: usize = self.shards.iter().map(|of| of.copying_slots).sum();
        let unknown = self.shards.iter().find(|of| of.state == FeederState::Unknown);
        match copying {
            // A promoted shard no longer knows what it has copied.
            _ if self.state == FollowPhase::Promoting.name() => None,
            0 => unknown
                .map(|of| format!("the state of the copy of shard {} is unknown", of.shard.0)),
            _ => Some(format!("the copy of {copying} slots is incomplete")),
        }
    }
}

/// Body of `POST /admin/follow/stop`.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FollowStopOrder {}

/// Body of `POST /admin/follow/promote`.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PromoteOrder {}
