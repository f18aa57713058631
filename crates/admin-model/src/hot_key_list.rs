//! The bodies of `/admin/hot-keys` and `/admin/hot-key-config`.

use raftcache_core::cluster::hot_key_config::HotKeyConfig;
use raftcache_core::types::validate::invalid;
use raftcache_core::types::{Error, NodeId, ShardId};
use serde::{Deserialize, Serialize};

/// Answer of `GET /admin/hot-keys`. Rates are sums over the cluster.
#[derive(Debug, Serialize, Deserialize)]
pub struct HotKeysPage {
    pub config: HotKeyConfig,
    pub requests_per_second: u64,
    /// The threshold in force.
    pub threshold_requests_per_second: u64,
    pub hot_keys: Vec<HotKeyRow>,
    pub keys_by_bytes: Vec<HotKeyRow>,
    pub prefixes: Vec<HotKeyRow>,
    pub missing_nodes: Vec<NodeId>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct HotKeyRow {
    /// Safe to print on a terminal.
    pub key: String,
    pub key_base64: String,
    pub database: u8,
    pub access: String,
    /// `None` for a prefix.
    pub shard: Option<ShardId>,
    pub requests_per_second: u64,
    pub bytes_per_second: u64,
}

/// Body of `POST /admin/hot-key-config`. An absent field keeps the setting that this node knows.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HotKeyOrder {
    pub threshold_requests_per_second: Option<u32>,
    pub threshold_percent: Option<u32>,
    pub detection_window_seconds: Option<u32>,
    pub mitigation_strategy: Option<String>,
    pub limit_requests_per_second: Option<u32>,
}

impl HotKeyOrder {
    pub fn applied_to(self, mut config: HotKeyConfig) -> Result<HotKeyConfig, Error> {
        for (setting, given) in [
            (&mut config.threshold_requests_per_second, self.threshold_requests_per_second),
            (&mut config.threshold_percent, self.threshold_percent),
            (&mut config.detection_window_seconds, self.detection_window_seconds),
            (&mut config.limit_requests_per_second, self.limit_requests_per_second),
        ] {
            *setting = given.unwrap_or(*setting);
        }
        if let Some(name) = self.mitigation_strategy {
            config.mitigation_strategy =
                name.parse().map_err(|why: String| invalid("mitigation_strategy", why))?;
        }
        config.check().map_err(|why| invalid("config", why))?;
        Ok(config)
    }
}
