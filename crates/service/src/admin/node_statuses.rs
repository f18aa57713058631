//! Collects the status of every node, for the decisions of an upgrade.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_admin_model::NodeStatus;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::types::NodeId;

use crate::admin::admin_api::Admin;

/// How long to wait for another node.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// Asks every other node that has a data directory, for at most half of the time until `deadline`. `own` is this node's
/// status.
pub async fn node_statuses(
    service: &dyn Admin,
    own: NodeStatus,
    deadline: Instant,
) -> BTreeMap<NodeId, Result<NodeStatus, String>> {
    let until = now() + NODE_TIMEOUT.min(deadline.saturating_duration_since(now()) / 2);
    let others = service.table().stores().into_keys().filter(|node| *node != own.node);
    let asked = others.map(async |node| (node, service.peer_status(node, until).await));
    let mut statuses = BTreeMap::from_iter(join_all(asked).await);
    statuses.insert(own.node, Ok(own));
    statuses
}
