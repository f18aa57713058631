//! The state of an upgrade, and the order to finish it: `/admin/upgrade`.

use raftcache_admin_model::{FinishOrder, UpgradePage, cluster_clients_obstacle};
use raftcache_base::runtime::clock::Instant;
use raftcache_core::types::{Error, Reason};
use raftcache_service::{Admin, node_statuses};

use crate::admin::orders::Perform;

impl Perform for FinishOrder {
    type Answer = UpgradePage;

    /// Performs the order. The page says whether every shard has followed.
    ///
    /// # Errors
    /// Fails as `Admin::finish_upgrade` does, and while cluster clients would lose their port.
    async fn perform(self, service: &dyn Admin, deadline: Instant) -> Result<Self::Answer, Error> {
        let (table, own) = (service.table(), service.status());
        let target_level = own.levels.level_max;
        let plan = if table.level < target_level {
            let statuses = node_statuses(service, own, deadline).await;
            if let Some(detail) = cluster_clients_obstacle(&statuses) {
                return Err(Reason::UpgradeWaits { detail }.into());
            }
            self.plan(&table, target_level, &statuses)
        } else {
            None
        };
        service.finish_upgrade(plan.as_ref().map(|plan| plan.changes), deadline).await?;
        let new_defaults = plan.unwrap_or_default().listed;
        Ok(UpgradePage { new_defaults, ..upgrade_page(service, deadline).await })
    }
}

pub async fn upgrade_page(service: &dyn Admin, deadline: Instant) -> UpgradePage {
    let (table, own) = (service.table(), service.status());
    let target_level = own.levels.level_max;
    UpgradePage::new(&table, target_level, node_statuses(service, own, deadline).await)
}
