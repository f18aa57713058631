//! The settings of a cluster in a backup (docs/adr/0027-backups.md).

use std::collections::BTreeMap;

use raftcache_core::cluster::eviction_config::EvictionChange;
use raftcache_core::cluster::hot_key_config::HotKeyConfig;
use raftcache_core::cluster::pop_delivery::PopDelivery;
use raftcache_core::cluster::table::{OnMajorityLoss, RoutingTable};
use raftcache_core::types::limits::SHARDS_MAX;
use raftcache_core::types::validate::invalid;
use raftcache_core::types::{Error, EvictionPolicy};
use serde::{Deserialize, Serialize};

use crate::staying_shards;

/// A restore keeps the setting of an absent field. It holds password hashes, so it has no `Debug`.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SavedSettings {
    pub policy: Option<String>,
    pub size: Option<SavedSize>,
    pub hot_keys: Option<HotKeyConfig>,
    pub keyspace_events: Option<String>,
    /// Absent in backups of levels 1 to 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pop_delivery: Option<PopDelivery>,
    /// Absent below level 6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_majority_loss: Option<OnMajorityLoss>,
    /// The stored rules of each user, by name.
    pub users: Option<BTreeMap<String, String>>,
    /// The number of loaded scripts. Their texts travel apart, because they need not be UTF-8.
    pub scripts: Option<usize>,
}

/// The limits of the whole cache, so that they fit any number of shards. 0 is no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SavedSize {
    pub bytes: u64,
    pub entries: u64,
    pub unspillable_bytes: u64,
}

impl SavedSize {
    fn of(table: &RoutingTable) -> Self {
        let shards = staying_shards(table);
        SavedSize {
            bytes: table.formed.bytes_max.saturating_mul(shards),
            entries: table.eviction.entries_max,
            unspillable_bytes: table.eviction.shard_memory.saturating_mul(shards),
        }
    }

    /// Whether both are equal but for the remainder of a division among shards.
    pub fn matches(self, other: SavedSize) -> bool {
        let is_close = |a: u64, b: u64| a.abs_diff(b) < u64::from(SHARDS_MAX);
        self.entries == other.entries
            && is_close(self.bytes, other.bytes)
            && is_close(self.unspillable_bytes, other.unspillable_bytes)
    }
}

impl SavedSettings {
    pub fn new(table: &RoutingTable, scripts: Option<usize>) -> Self {
        let users = table.users.records.iter();
        SavedSettings {
            policy: Some(table.eviction.policy.to_string()),
            size: Some(SavedSize::of(table)),
            hot_keys: Some(table.hot_keys),
            keyspace_events: Some(table.keyspace_events.to_string()),
            pop_delivery: Some(table.pop_delivery),
            on_majority_loss: table
                .level
                .has_waiting_by_default()
                .then_some(table.formed.on_majority_loss),
            users: Some(users.map(|(name, user)| (name.clone(), user.rules.clone())).collect()),
            scripts,
        }
    }

    /// The change that gives a cache of so many shards this policy and size.
    ///
    /// # Errors
    /// `InvalidArgument` for an unknown policy.
    pub fn eviction_change(&self, shards: u64) -> Result<EvictionChange, Error> {
        let policy = self.policy.as_deref().map(str::parse::<EvictionPolicy>).transpose();
        Ok(EvictionChange {
            policy: policy.map_err(|why| invalid("policy", why))?,
            entries_max: self.size.map(|size| size.entries),
            shard_bytes: self.size.map(|size| size.bytes.div_ceil(shards.max(1))),
            shard_memory: self.size.map(|size| size.unspillable_bytes.div_ceil(shards.max(1))),
            maxmemory: None,
        })
    }
}
