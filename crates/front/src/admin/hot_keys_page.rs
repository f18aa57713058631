//! The list of hot keys, and the order that changes their detection: `/admin/hot-keys` and `/admin/hot-key-config`.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use raftcache_admin_model::{HotKeyOrder, HotKeyRow, HotKeysPage};
use raftcache_base::runtime::clock::Instant;
use raftcache_core::cluster::hot_key_config::HotKeyConfig;
use raftcache_core::cluster::machine::Order;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::Error;
use raftcache_core::types::slot::slot_of;
use raftcache_service::Admin;
use raftcache_service::hot_keys::{KeyLoad, Subject};

use crate::admin::orders::Perform;

pub fn hot_keys_page(service: &dyn Admin) -> HotKeysPage {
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

impl Perform for HotKeyOrder {
    type Answer = HotKeyConfig;

    async fn perform(self, service: &dyn Admin, deadline: Instant) -> Result<Self::Answer, Error> {
        let config = self.applied_to(service.table().hot_keys)?;
        Ok(service.order(Order::SetHotKeys(config), deadline).await?.hot_keys)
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
