//! The list of hot keys, and the order that changes their detection: `/admin/hot-keys` and `/admin/hot-key-config`.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use raftcache_base::runtime::clock::Instant;
use raftcache_core::cluster::hot_key_config::HotKeyConfig;
use raftcache_core::cluster::machine::Order;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{Error, NodeId, ShardId};
use raftcache_service::Admin;
use raftcache_service::hot_keys::{KeyLoad, Subject};
use serde::{Deserialize, Serialize};

use crate::validate::invalid;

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

impl HotKeysPage {
    pub fn of(service: &dyn Admin) -> Self {
        let (view, table) = (service.hot_view(), service.table());
        HotKeysPage {
            config: table.hot_keys,
            requests_per_second: view.requests,
            threshold_requests_per_second: view.threshold,
            hot_keys: rows(&view.hot, &table),
            keys_by_bytes: rows(&view.by_bytes, &table),
            prefixes: rows(&view.prefixes, &table),
            missing_nodes: view.missing_nodes.clone(),
        }
    }
}

fn rows(loads: &[(Subject, KeyLoad)], table: &RoutingTable) -> Vec<HotKeyRow> {
    let rows = loads.iter().map(|(subject, load)| HotKeyRow {
        key: escaped(&subject.name),
        key_base64: BASE64_STANDARD.encode(&subject.name),
        database: subject.database,
        access: subject.access.name().to_owned(),
        shard: table.owner(slot_of(&subject.name)).filter(|_| !subject.is_prefix),
        requests_per_second: load.requests,
        bytes_per_second: load.bytes,
    });
    rows.collect()
}

/// No two keys give the same text.
pub(crate) fn escaped(key: &[u8]) -> String {
    key.utf8_chunks()
        .map(|chunk| format!("{}{}", chunk.valid().escape_debug(), chunk.invalid().escape_ascii()))
        .collect()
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
    pub async fn perform(
        self,
        service: &dyn Admin,
        deadline: Instant,
    ) -> Result<HotKeyConfig, Error> {
        let config = self.applied_to(service.table().hot_keys)?;
        Ok(service.order(Order::SetHotKeys(config), deadline).await?.hot_keys)
    }

    fn applied_to(self, mut config: HotKeyConfig) -> Result<HotKeyConfig, Error> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_cannot_control_a_terminal_or_imitate_another() {
        assert_eq!(escaped("größe:\x1b[2J\n\u{202e}".as_bytes()), r"größe:\u{1b}[2J\n\u{202e}");
        assert_eq!([escaped(b"\xff"), escaped(br"\xff")], [r"\xff", r"\\xff"]);
    }
}
