//! The order and the pages of `/admin/replicas`.

use std::collections::BTreeSet;

use raftcache_core::cluster::capacity::memory_shortage;
use raftcache_core::cluster::machine::preview::Move;
use raftcache_core::cluster::table::{ReplicaPlacement, RoutingTable};
use raftcache_core::text::units::size::print_rounded;
use raftcache_core::types::{Error, GroupId, NodeId, Reason, ShardId};
use serde::{Deserialize, Serialize};

use crate::{ShardUsage, capacity_error, staying_shards};

/// Gives every shard and the controller so many replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicasOrder {
    pub replicas: u64,
    /// Change nothing.
    #[serde(default)]
    pub dry_run: bool,
    /// Proceed even if the keys do not fit the smaller cache.
    #[serde(default)]
    pub allow_eviction: bool,
}

/// The number of replicas, and the progress of its change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicasPage {
    /// The replicas that a shard is to have.
    pub replicas: u16,
    /// The replicas that the controller has now.
    pub controller_replicas: usize,
    /// The shards and the controller.
    pub groups: usize,
    /// The groups that have yet to be resized.
    pub left: usize,
    /// The groups whose replicas are changing now. They also count in `left`.
    pub running: Vec<GroupChange>,
    /// Why none of them can be resized now.
    pub blocked_by: Option<String>,
    /// Only in the answer to an order.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<ReplicasPlan>,
}

/// The predicted effect of a `ReplicasOrder`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicasPlan {
    pub changes: Vec<GroupChange>,
    /// Logical bytes of the new replicas.
    pub bytes: u64,
    pub warnings: Vec<String>,
}

/// The nodes that get or lose a replica of one group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GroupChange {
    /// Null for the controller.
    pub shard: Option<ShardId>,
    pub add: BTreeSet<NodeId>,
    pub remove: BTreeSet<NodeId>,
}

impl ReplicasPage {
    pub fn new(table: &RoutingTable) -> Self {
        let running = table
            .groups_to_resize()
            .filter_map(|(id, group)| GroupChange::between(id, group.placed, group.afterwards()));
        ReplicasPage {
            running: running.collect(),
            replicas: table.formed.replicas,
            controller_replicas: table.controller.len(),
            groups: table.groups().count(),
            left: table.groups_to_resize().count(),
            blocked_by: table.resize_obstacle(),
            plan: None,
        }
    }
}

impl ReplicasPlan {
    /// Compares the tables before and after an order.
    ///
    /// # Errors
    /// If keys would be evicted without `allow_eviction`, or a node cannot hold its new replicas.
    pub fn new(
        [before, after]: [&RoutingTable; 2],
        usage: &ShardUsage,
        allow_eviction: bool,
    ) -> Result<Self, Error> {
        let (changes, held) = (changes(before, after), usage.bytes());
        let blocked = after.resize_obstacle().map(|why| format!("some groups must wait: {why}"));
        let mut warnings = Vec::from_iter(blocked);
        let mut evicts = false;
        if after.formed.bytes_max < before.formed.bytes_max {
            let shards = staying_shards(before);
            let [old, new] =
                [before, after].map(|of| print_rounded(of.formed.bytes_max.saturating_mul(shards)));
            let shrinks = format!(
                "the cache shrinks from {old} to {new}, so that each node stays within maxmemory"
            );
            // A shard that did not answer counts as full.
            evicts = after
                .shards
                .iter()
                .any(|(id, of)| held.get(id).is_none_or(|bytes| *bytes > of.quota.bytes_max));
            if evicts && !allow_eviction {
                return Err(capacity_error(&shrinks));
            }
            warnings.push(shrinks);
        }
        let copies = Vec::from_iter(changes.iter().flat_map(|change| {
            let group = change.shard.map_or(GroupId::CONTROLLER, GroupId::of_shard);
            change.add.iter().map(move |to| Move { group, from: *to, to: *to })
        }));
        if !(evicts && after.evicts_any_key())
            && let Some(shortage) = usage.replica_shortage(after, &copies)
        {
            let problem = format!("{shortage}; add memory or nodes, or shrink the cache");
            return Err(Reason::InvalidArgument { field: "replicas", problem }.into());
        }
        let each = after.eviction.memory_bytes_of(after.formed.bytes_max);
        let gaining =
            after.nodes.keys().filter(|node| after.held_by(**node) > before.held_by(**node));
        let shortages = gaining.filter_map(|node| memory_shortage(after, *node, each));
        warnings.extend(shortages.map(|shortage| format!("with full shards, {shortage}")));
        let bytes = copies.iter().filter_map(|copy| held.get(&copy.group.shard()?)).sum();
        Ok(ReplicasPlan { changes, bytes, warnings })
    }
}

impl GroupChange {
    /// `None` if the nodes are the same.
    fn between<'a>(
        group: GroupId,
        old: &[ReplicaPlacement],
        new: impl Iterator<Item = &'a ReplicaPlacement>,
    ) -> Option<Self> {
        let old = BTreeSet::from_iter(old.iter().map(|placed| placed.node));
        let new = BTreeSet::from_iter(new.map(|placed| placed.node));
        (old != new).then(|| GroupChange {
            shard: group.shard(),
            add: &new - &old,
            remove: &old - &new,
        })
    }
}

fn changes(before: &RoutingTable, after: &RoutingTable) -> Vec<GroupChange> {
    let groups = before.groups();
    groups
        .filter_map(|(id, group)| {
            GroupChange::between(id, group.placed, after.group(id)?.placed.iter())
        })
        .collect()
}
