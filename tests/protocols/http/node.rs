//! One real node in this process.

use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_client::pb::admin_service_client::AdminServiceClient;
use raftcache_client::pb::cache_service_client::CacheServiceClient;
use raftcache_core::cluster::machine::alarms::{AlarmKind, RaiseAlarm};
use raftcache_core::cluster::table::ReplicaPlacement;
use raftcache_core::types::{Error, NodeId, ReplicaId, ShardId};
use raftcache_front::testing::caller::Caller;
use raftcache_node::config::{Config, Durability};
use raftcache_node::serve::{RunningNode, start};
use raftcache_test_support::ports::free_ports;
use tonic::transport::Channel;

pub struct OneNode {
    pub http: Caller,
    pub grpc: CacheServiceClient<Channel>,
    pub admin: AdminServiceClient<Channel>,
    pub resp: std::net::SocketAddr,
    served: RunningNode,
    _dir: tempfile::TempDir,
}

impl OneNode {
    pub async fn start() -> OneNode {
        OneNode::with(|_| {}).await
    }

    pub async fn with(change: fn(&mut Config)) -> OneNode {
        let dir = tempfile::tempdir().unwrap();
        let ports = free_ports(4, 1);
        let addr = |at: usize| std::net::SocketAddr::from(([127, 0, 0, 1], ports[at]));
        let mut config = Config::default();
        config.node.id = 1;
        config.node.data_dir = dir.path().to_owned();
        (config.listen.grpc, config.listen.http, config.listen.peer) = (addr(0), addr(1), addr(2));
        config.listen.resp = addr(3);
        config.cluster.seeds = vec![addr(2).to_string()];
        config.cluster.expected_nodes = 1;
        config.cluster.replicas = 1;
        // The tests of the admin pages count the shards.
        (config.cluster.shards, config.cluster.maxmemory) = (4, 640 << 20);
        config.durability = Durability::Memory;
        config.debug.profiling = true;
        change(&mut config);
        let served = start(&config).await.unwrap();
        let started = now();
        while !served.readiness().0 {
            assert!(now() - started < Duration::from_secs(180), "{:?}", served.readiness());
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let grpc = CacheServiceClient::connect(format!("http://{}", addr(0))).await.unwrap();
        let admin = AdminServiceClient::connect(format!("http://{}", addr(0))).await.unwrap();
        OneNode {
            http: Caller::new(addr(1).to_string()),
            grpc,
            admin,
            resp: addr(3),
            served,
            _dir: dir,
        }
    }

    /// As a part of the node does that found something about one of its replicas.
    pub async fn raise(&self, kind: AlarmKind, shard: u16) -> Result<(), Error> {
        let replica = ReplicaPlacement { replica: ReplicaId(77), node: NodeId(1) };
        let raise = RaiseAlarm { kind, shard: ShardId(shard), replica };
        let deadline = now() + Duration::from_secs(20);
        let controller = self.served.node().controller();
        controller.raise_alarm(raise, deadline).await?;
        // The node publishes its table after the commit.
        controller.current_table(deadline).await.unwrap();
        Ok(())
    }

    pub fn shed_for_cpu(&self, share: f64) {
        self.served.node().service().shedder().unwrap().shed_for_cpu(share);
    }

    pub async fn stop(self) {
        drop((self.grpc, self.admin));
        self.served.stop().await.unwrap();
    }
}
