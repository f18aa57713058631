//! Our front end before a service of one shard: a real state machine without the log.

use std::collections::BTreeMap;
use std::sync::Arc;

use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::watch;
use raftcache_core::cluster::table::{NodeInfo, ReplicaPlacement, RoutingTable, ShardPlacement};
use raftcache_core::types::{
    Generation, GroupId, Level, NodeId, ReplicaId, RoutingEpoch, SLOTS, ShardId,
};
use raftcache_front::resp::resp_options::Redirect;
use raftcache_front::resp::resp_server::serve_resp;
use raftcache_front::{FrontHandle, FrontLimits};
use raftcache_service::testing::{MachineGroup, MachineGroupOptions, standalone};
use raftcache_service::{NodeStatus, Registry, ReplicaStatus, Service, ServiceParts, StatusSource};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

const NODE: NodeId = NodeId(1);
const SHARD: ShardId = ShardId(0);
const BYTES_MAX: u64 = 256 << 20;

/// Reports the group as the one replica of the node.
struct ShardStatus(MachineGroup);

impl StatusSource for ShardStatus {
    fn replicas(&self) -> Vec<ReplicaStatus> {
        let state = self.0.state.lock();
        let (stats, index) = (state.machine.stats(), state.index);
        vec![ReplicaStatus {
            group: GroupId::of_shard(SHARD),
            replica: ReplicaId(1),
            role: "leader".to_owned(),
            leader: Some(NODE),
            has_quorum: true,
            quorum_age_ms: Some(0),
            term: 1,
            last_index: index,
            committed_index: index,
            applied_index: index,
            keys: stats.keys,
            keys_with_ttl: stats.keys_with_deadline,
            ttl_average_ms: stats.ttl_average_ms,
            databases: state.machine.database_stats(),
            bytes: stats.bytes,
            bytes_max: stats.bytes_max,
            evictions: stats.evictions,
            expirations: stats.expirations,
            digest: String::new(),
            log_bytes: 0,
            snapshot_index: 0,
            follower_lag: None,
            voters: Vec::new(),
            unspillable_bytes: 0,
            kept_bytes: 0,
            idempotency_keys: 0,
            retry_bytes: 0,
            locks: 0,
            saved_bytes: 0,
        }]
    }

    fn not_ready_because(&self) -> Vec<String> {
        Vec::new()
    }

    fn details(&self) -> NodeStatus {
        NodeStatus { durability: "memory".to_owned(), ..NodeStatus::default() }
    }
}

fn table() -> RoutingTable {
    let replica = ReplicaPlacement { replica: ReplicaId(1), node: NODE };
    let (generation, hash_seed, replicas) = (Generation(1), 7, vec![replica]);
    let placement = ShardPlacement::new(generation, BYTES_MAX, hash_seed, replicas);
    RoutingTable {
        epoch: RoutingEpoch(1),
        cluster_id: 1,
        slots: vec![SHARD; usize::from(SLOTS)],
        shards: BTreeMap::from([(SHARD, placement)]),
        nodes: BTreeMap::<NodeId, NodeInfo>::new(),
        level: Level::MAX,
        ..RoutingTable::default()
    }
}

/// A service with that one shard.
fn service(metrics: &Arc<Metrics>) -> Service<MachineGroup> {
    let options = MachineGroupOptions {
        leader: NODE,
        level: table().level,
        bytes_max: BYTES_MAX,
        ..Default::default()
    };
    let (registry, group) = (Registry::default(), MachineGroup::new(options));
    registry.insert(GroupId::of_shard(SHARD), group.clone());
    // The sender may go: the table stays as it is.
    let (_, table) = watch::channel(Arc::new(table()));
    let parts = standalone(NODE, registry, table, Arc::clone(metrics));
    Service::new(ServiceParts { status: Arc::new(ShardStatus(group)), ..parts })
}

/// Our front end, open until it is dropped.
pub struct Ours {
    pub port: u16,
    cancel: CancellationToken,
    _front_end: FrontHandle,
}

impl Drop for Ours {
    fn drop(&mut self) {
        self.cancel.cancel();
    }
}

/// Opens it on a free port.
pub async fn serve() -> Ours {
    serve_with(|_| {}).await
}

/// The same, with what `change` makes of its limits.
pub async fn serve_with(change: impl FnOnce(&mut FrontLimits)) -> Ours {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let (metrics, cancel) = (Metrics::new(), CancellationToken::new());
    let service = Arc::new(service(&metrics));
    let mut limits = FrontLimits::default();
    limits.resp.redirect = Redirect::Forward;
    change(&mut limits);
    let front = serve_resp(listener.into(), service, limits, NODE, &metrics, cancel.clone());
    Ours { port, cancel, _front_end: front }
}
