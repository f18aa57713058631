//! The state of an upgrade, and the order to finish it: `/admin/upgrade`.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_admin_model::{FinishOrder, UpgradePage};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::types::Error;
use raftcache_service::Admin;

use crate::admin::orders::Perform;

/// How long to wait for another node.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

impl Perform for FinishOrder {
    type Answer = UpgradePage;

    /// Performs the order. The page says whether every shard has followed.
    ///
    /// # Errors
    /// Fails as `Admin::finish_upgrade` does.
    async fn perform(self, service: &dyn Admin, deadline: Instant) -> Result<Self::Answer, Error> {
        service.finish_upgrade(deadline).await?;
        Ok(upgrade_page(service, deadline).await)
    }
}

/// Asks every node that has a data directory.
pub async fn upgrade_page(service: &dyn Admin, deadline: Instant) -> UpgradePage {
    let (own, table) = (service.status(), service.table());
    let until = now() + NODE_TIMEOUT.min(deadline.saturating_duration_since(now()) / 2);
    let others = table.stores().into_keys().filter(|node| *node != own.node);
    let asked = others.map(async |node| (node, service.peer_status(node, until).await));
    let mut statuses = BTreeMap::from_iter(join_all(asked).await);
    let target_level = own.levels.level_max;
    statuses.insert(own.node, Ok(own));
    UpgradePage::new(&table, target_level, statuses)
}
