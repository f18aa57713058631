//! Assembles a node's status and readiness.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use raftcache_admin_model::{
    FatalEntry, Fault, FaultKind, FeederStatus, NodeStatus, ReplicaStatus, Verified,
};
use raftcache_base::diagnostics::finding::Finding;
use raftcache_base::runtime::build_id::build_id;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::error::RETRY_AFTER;
use raftcache_core::types::{Error, GroupId, Level, NodeId, Reason};

use crate::routing::registry::Registry;

/// The parts of the status that only higher layers know.
pub trait StatusSource: Send + Sync + 'static {
    /// Replicas running here, the controller's included.
    fn replicas(&self) -> Vec<ReplicaStatus>;

    /// Further reasons why the node is not ready (start-up guards, a failed disk), empty if none.
    fn not_ready_because(&self) -> Vec<String>;

    /// Remote shards that this node cannot reach.
    fn out_of_reach(&self) -> std::collections::BTreeSet<GroupId> {
        std::collections::BTreeSet::new()
    }

    /// The fields of the status for which this trait has no method. Its `faults` lack those of `refuses_writes` and
    /// `fatal_entries`. Its `warnings` repeat no fault and no feeder.
    fn details(&self) -> NodeStatus {
        NodeStatus::default()
    }

    /// See `NodeStatus::fatal_entries`.
    fn fatal_entries(&self) -> Vec<FatalEntry> {
        Vec::new()
    }

    /// See `NodeStatus::refuses_writes`.
    fn refuses_writes(&self) -> Vec<Fault> {
        Vec::new()
    }

    /// See `NodeStatus::tier_bytes_max`.
    fn tier_bytes_max(&self) -> Option<u64> {
        None
    }

    /// The cluster knows this node with another store: its logs are gone, and so are its replicas.
    fn has_lost_store(&self) -> bool {
        false
    }

    /// The highest level that the cluster may have, while this node's table may be older than its start.
    fn possible_level(&self) -> Option<Level> {
        None
    }

    /// The disk failure that keeps local replicas from running, if any.
    fn storage_problem(&self) -> Option<String> {
        None
    }

    /// The open Redis and Sentinel ports of this node: the key in `advertise`, and the address.
    fn redis_addrs(&self) -> Vec<(String, String)> {
        Vec::new()
    }

    /// Answers a load balancer's check: whether this node names itself as the master.
    fn is_master(&self) -> bool {
        false
    }

    /// Runs the checks of `raftcache doctor` on this machine.
    fn examine(&self) -> BoxFuture<'static, Vec<Finding>> {
        std::future::ready(Vec::new()).boxed()
    }

    /// Verifies the memory of the local shard replicas.
    fn verify(&self) -> BoxFuture<'static, Vec<Verified>> {
        std::future::ready(Vec::new()).boxed()
    }
}

/// The error for a group in `StatusSource::out_of_reach`.
pub(crate) fn out_of_reach_error(group: GroupId) -> Error {
    // Connections take at least this long to notice.
    Error::from(Reason::NoQuorum { group, silent_ms: 500 }).retry_after(RETRY_AFTER)
}

/// Why a node does not serve requests for every shard, or does not vote where it should; empty if it does both.
pub(crate) fn not_ready_because<G: Clone>(
    node: NodeId,
    table: &RoutingTable,
    registry: &Registry<G>,
    stopping: bool,
    source: &dyn StatusSource,
) -> Vec<String> {
    let mut not_ready_because = source.not_ready_because();
    if stopping {
        not_ready_because.push("the node is stopping".to_owned());
    }
    if table.slots.is_empty() {
        not_ready_because.push("the cluster has not formed yet".to_owned());
    }
    // Keys are served without the controller. But an operator who replaces disks in turn continues at "ready", and
    // the next disk would destroy the controller's majority.
    if table.controller.iter().any(|here| here.node == node && table.lost.contains(&here.replica)) {
        not_ready_because
            .push("the replica of the controller is lost: another takes its place".to_owned());
    }
    for (shard, placement) in &table.shards {
        let here = placement.replicas.iter().find(|replica| replica.node == node);
        let Some(here) = here else { continue };
        if placement.waits && table.is_empty_shard(*shard) {
            // Every key is served without it.
            continue;
        }
        if placement.waits {
            not_ready_because.push(Fault::majority_lost(*shard).text);
        } else if table.lost.contains(&here.replica) {
            not_ready_because
                .push(format!("the replica of {shard} is lost: another takes its place"));
        } else if !registry.contains(GroupId::of_shard(*shard))
            // A new shard has no slots yet. Its start must not move the clients of Sentinels and load balancers.
            && table.slots.contains(shard)
            // The source judges these: a fatal entry may stop its shard on all nodes, which still serve the others.
            && !source.fatal_entries().iter().any(|entry| entry.replica == here.replica)
        {
            not_ready_because.push(format!("the replica of {shard} does not run yet"));
        }
    }
    not_ready_because
}

pub(crate) fn assemble(
    node: NodeId,
    not_ready_because: Vec<String>,
    source: &dyn StatusSource,
) -> NodeStatus {
    let details = source.details();
    let mut warnings = details.warnings;
    warnings.extend(details.feeders.iter().filter_map(FeederStatus::warning));
    let fatal_entries = source.fatal_entries();
    let (mut faults, refusals) = (details.faults, source.refuses_writes());
    faults
        .extend(fatal_entries.iter().map(|it| Fault::new(FaultKind::FatalEntry, it.warning(node))));
    let text = |fault: &Fault| fault.text.clone();
    let warns = |it: &&Fault| !it.kind.is_advisory() && !not_ready_because.contains(&it.text);
    warnings.splice(..0, faults.iter().filter(warns).map(text));
    let is_slow = |it: &&Fault| matches!(it.kind, FaultKind::DiskSlow | FaultKind::CpuStarved);
    NodeStatus {
        node,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        build: build_id().map(str::to_owned),
        ready: not_ready_because.is_empty(),
        not_ready_because,
        warnings,
        refuses_writes: refusals.iter().map(text).collect(),
        slow_because: faults.iter().filter(is_slow).map(text).collect(),
        faults: [faults, refusals].concat(),
        fatal_entries,
        tier_bytes_max: source.tier_bytes_max(),
        replicas: source.replicas(),
        ..details
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raftcache_core::types::{NodeId, ShardId};

    use crate::api::ClusterView as _;
    use crate::tests::fake::{Cluster, table};

    #[tokio::test(start_paused = true)]
    async fn a_node_stays_ready_while_a_new_shard_starts() {
        let cluster = Cluster::new(1, &[1], Some(1));
        let mut table = table(2, &[1]);
        table.shards.insert(ShardId(1), table.shards[&ShardId(0)].clone());
        cluster.tables[&NodeId(1)].send_replace(Arc::new(table));
        assert!(cluster.node(1).status().ready);
    }
}
