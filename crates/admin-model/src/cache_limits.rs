//! The eviction policy and the limits of the cache: `/admin/eviction`.

use raftcache_core::cluster::eviction_config::EvictionChange;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::text::units::size;
use raftcache_core::types::validate::invalid;
use raftcache_core::types::{Error, EvictionPolicy, Reason, ShardId};
use serde::{Deserialize, Serialize};

/// The gRPC metadata for `EvictionOrder::shard_memory`. A new field would break struct literals of the request.
pub const SHARD_MEMORY_METADATA: &str = "raftcache-shard-memory";

/// Answer of `/admin/eviction`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EvictionPage {
    pub policy: String,
    /// 0 for no limit.
    pub entries_max: u64,
    /// Logical bytes of the whole cache, each key counted once.
    pub bytes_max: u64,
    pub shard_bytes_max: u64,
    /// Logical bytes of a shard that cannot spill to the disk tier; 0 for no limit.
    pub shard_memory_max: u64,
    /// Shards that have not applied these settings yet.
    pub pending_shards: Vec<ShardId>,
    /// In the answer to a change that the keys do not fit: how many go.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// Body of `POST /admin/eviction`. An absent field keeps its setting.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EvictionOrder {
    pub policy: Option<String>,
    pub entries_max: Option<u64>,
    /// The size limit of the whole cache, for example `2GiB`.
    pub size: Option<String>,
    pub shard_size: Option<String>,
    pub shard_memory: Option<String>,
}

/// The number of shards that are not being removed.
pub fn staying_shards(table: &RoutingTable) -> u64 {
    table.shards.values().filter(|placement| !placement.leaves).count() as u64
}

impl EvictionPage {
    pub fn new(table: &RoutingTable) -> Self {
        EvictionPage {
            policy: table.eviction.policy.to_string(),
            entries_max: table.eviction.entries_max,
            bytes_max: table.formed.bytes_max.saturating_mul(staying_shards(table)),
            shard_bytes_max: table.formed.bytes_max,
            shard_memory_max: table.eviction.shard_memory,
            pending_shards: table.shards_before_eviction(table.eviction.epoch).collect(),
            warning: None,
        }
    }
}

impl EvictionOrder {
    /// The change for a cache of so many shards.
    ///
    /// # Errors
    /// `InvalidArgument` for a field that cannot be parsed.
    pub fn change(self, shards: u64) -> Result<EvictionChange, Error> {
        let bytes = |field, text: String| size::parse(&text).map_err(|why| invalid(field, why));
        let shard_bytes = match (self.size, self.shard_size) {
            (Some(_), Some(_)) => return Err(invalid("size", "cannot be given with shard_size")),
            (Some(all), None) => {
                Some(bytes("size", all)?.checked_div(shards).ok_or(Reason::NotReady)?)
            }
            (None, Some(each)) => Some(bytes("shard_size", each)?),
            (None, None) => None,
        };
        let shard_memory = self.shard_memory.map(|text| bytes("shard_memory", text)).transpose()?;
        let policy = self.policy.map(|name| name.parse::<EvictionPolicy>()).transpose();
        let policy = policy.map_err(|why| invalid("policy", why))?;
        Ok(EvictionChange {
            policy,
            entries_max: self.entries_max,
            shard_bytes,
            shard_memory,
            maxmemory: None,
        })
    }
}
