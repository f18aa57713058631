//! What every shard holds, as the nodes say.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;

use crate::controller::handle::Controller;
use crate::core::table::RoutingTable;
use crate::service::{NodeStatus, ReplicaStatus};
use crate::transport::FrameKind;
use crate::types::clock::now;
use crate::types::{GroupId, ShardId};

/// Longest that a node may take to answer.
const ANSWER: Duration = Duration::from_secs(1);

impl Controller {
    /// The status of the most advanced replica of each shard. A shard is missing if none of its nodes answers.
    /// `own` has the replicas of this node.
    pub async fn shard_usage(
        &self,
        table: &RoutingTable,
        own: Vec<ReplicaStatus>,
    ) -> BTreeMap<ShardId, ReplicaStatus> {
        let (transport, until) = (&self.inner.transport, now() + ANSWER);
        let ask = table.nodes.keys().filter(|node| **node != self.node()).map(async |node| {
            let group = GroupId::CONTROLLER;
            let answer = transport.call(*node, group, FrameKind::Status, Bytes::new(), until).await;
            // A node that is down says nothing; the other replicas of its shards do.
            serde_json::from_slice::<NodeStatus>(&answer.ok()?).ok()
        });
        let others = join_all(ask).await.into_iter().flatten();
        let mut replicas: Vec<_> = others.flat_map(|node| node.replicas).chain(own).collect();
        replicas.retain(|of| {
            table.group(of.group).is_some_and(|group| group.find(of.replica).is_some())
        });
        replicas.sort_by_key(|of| (of.applied_index, of.role == "leader"));
        replicas.into_iter().filter_map(|of| Some((of.group.shard()?, of))).collect()
    }
}
