//! Nodes that do as they are told: real front ends before one real state machine a shard, without Raft.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::watch;
use raftcache_client::{Client, Options};
use raftcache_core::cluster::table::{NodeInfo, ReplicaPlacement, RoutingTable, ShardPlacement};
use raftcache_core::types::{
    Error, Generation, GroupId, Level, NodeId, Reason, ReplicaId, RoutingEpoch, SLOTS, ShardId,
};
use raftcache_front::{FrontHandle, FrontLimits, serve_grpc};
use raftcache_service::testing::{FakeService, MachineGroup, MachineGroupOptions, standalone};
use raftcache_service::{Execute, NodeStatus, Registry, Request, Response, Service, ServiceParts};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// Two, so that a batch can have parts; most tests put every slot into the first.
pub const SHARDS: u16 = 2;

/// An attempt at a node that hangs ends after this; one at a node that answers must not, however busy
/// the machine is.
pub const ATTEMPT: Duration = Duration::from_secs(2);

/// What a node does with an operation, once.
#[derive(Clone, Debug)]
pub enum Act {
    /// Refuses it.
    Refuse(Error),
    /// Refuses a batch of one operation, within an answer.
    RefusePart(Error),
    /// Does it, and says that it does not know.
    DoAndLose,
    /// Says that it does not know, and has not done it.
    Lose,
    /// Never answers.
    Hang,
    /// Answers this much later.
    Late(Duration),
}

/// What all nodes share.
pub struct World {
    groups: Vec<MachineGroup>,
    service: Service<MachineGroup>,
    /// Of shard 0; node 2 leads the other.
    pub leader: AtomicU64,
    table: watch::Sender<Arc<RoutingTable>>,
}

impl World {
    fn new() -> World {
        let level = Level::MAX;
        let options =
            MachineGroupOptions { level, bytes_max: 1 << 24, records: true, ..Default::default() };
        let groups: Vec<_> = (0..SHARDS).map(|_| MachineGroup::new(options.clone())).collect();
        let registry = Registry::default();
        for (shard, group) in (0..).map(ShardId).zip(&groups) {
            registry.insert(GroupId::of_shard(shard), group.clone());
        }
        let table = watch::Sender::new(Arc::default());
        let parts = standalone(NodeId(1), registry, table.subscribe(), Metrics::new());
        let service = Service::new(ServiceParts { epoch_seen: Arc::default(), ..parts });
        World { groups, service, leader: AtomicU64::new(1), table }
    }

    /// Writes of the client so far; however often one came in, it is one.
    pub fn applied(&self) -> usize {
        let distinct_ids = |group: &MachineGroup| {
            let state = group.state.lock();
            let ids = state.writes.iter().filter_map(|write| write.request_id);
            ids.map(|idempotency_key| idempotency_key.id).collect::<HashSet<_>>().len()
        };
        self.groups.iter().map(distinct_ids).sum()
    }

    /// Entries of both logs, retries as well.
    pub fn entries(&self) -> u64 {
        self.groups.iter().map(|group| group.state.lock().index).sum()
    }

    /// Waits that were asked for, milliseconds.
    pub fn waits(&self) -> Vec<u64> {
        let waits = |group: &MachineGroup| {
            group.state.lock().fill_requests.iter().map(|ask| ask.wait_ms).collect::<Vec<u64>>()
        };
        self.groups.iter().flat_map(waits).collect()
    }
}

pub struct FakeNode {
    id: u64,
    world: Arc<World>,
    /// What happens to the next operations, the last first.
    script: Mutex<Vec<Act>>,
    served: AtomicU64,
    /// The table it goes on with, whatever the others know.
    pinned: Mutex<Option<Arc<RoutingTable>>>,
}

impl FakeService for FakeNode {
    async fn execute(&self, request: Request) -> Result<Response, Error> {
        self.served.fetch_add(1, Ordering::SeqCst);
        let act = self.script.lock().pop();
        let lost = || Error::from(Reason::Lost { detail: "as told".to_owned() });
        let service = &self.world.service;
        match act {
            None => service.execute(request).await,
            Some(Act::Refuse(error)) => Err(error),
            Some(Act::RefusePart(error)) => Ok(Response::Multi(vec![Err(error)])),
            Some(Act::DoAndLose) => {
                service.execute(request).await?;
                Err(lost())
            }
            Some(Act::Lose) => Err(lost()),
            Some(Act::Hang) => std::future::pending().await,
            Some(Act::Late(after)) => {
                tokio::time::sleep(after).await;
                service.execute(request).await
            }
        }
    }

    fn status(&self) -> NodeStatus {
        NodeStatus {
            node: NodeId(self.id),
            version: "test".to_owned(),
            ready: true,
            ..NodeStatus::default()
        }
    }

    fn table(&self) -> Arc<RoutingTable> {
        let pinned = self.pinned.lock().clone();
        pinned.unwrap_or_else(|| Arc::clone(&self.world.table.borrow()))
    }

    fn leader(&self, shard: ShardId) -> Option<NodeId> {
        match shard {
            ShardId(0) => Some(NodeId(self.world.leader.load(Ordering::SeqCst))),
            _ => Some(NodeId(2)),
        }
        .filter(|node| node.0 != 0)
    }
}

/// Three nodes that serve, every slot in one shard, led by node 1.
pub struct Nodes {
    pub world: Arc<World>,
    nodes: Vec<Arc<FakeNode>>,
    pub addrs: Vec<String>,
    stop: Vec<(CancellationToken, Option<FrontHandle>)>,
}

impl Nodes {
    pub async fn start() -> Nodes {
        let world = Arc::new(World::new());
        let mut nodes = Nodes { world, nodes: vec![], addrs: vec![], stop: vec![] };
        for id in 1..=3 {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            nodes.addrs.push(listener.local_addr().unwrap().to_string());
            let (world, script) = (Arc::clone(&nodes.world), Mutex::default());
            let (served, pinned) = (AtomicU64::new(0), Mutex::default());
            let node = Arc::new(FakeNode { id, world, script, served, pinned });
            let cancel = CancellationToken::new();
            let (mut limits, metrics) = (FrontLimits::default(), Metrics::new());
            limits.clients.message_max = 4 << 20;
            let mode =
                serve_grpc(listener.into(), "", node.clone(), limits, &metrics, cancel.clone());
            nodes.nodes.push(node);
            nodes.stop.push((cancel, Some(mode)));
        }
        nodes.publish(1);
        nodes
    }

    pub fn publish(&self, epoch: u64) {
        self.publish_slots(epoch, vec![ShardId(0); usize::from(SLOTS)]);
    }

    /// Even slots belong to shard 0, odd ones to shard 1, which node 2 leads.
    pub fn publish_two_shards(&self, epoch: u64) {
        self.publish_slots(epoch, (0..SLOTS).map(|slot| ShardId(slot % SHARDS)).collect());
    }

    fn publish_slots(&self, epoch: u64, slots: Vec<ShardId>) {
        let info = |addr: &String| NodeInfo {
            store_id: 1,
            grpc_addr: addr.clone(),
            ..NodeInfo::default()
        };
        let replica = |node| ReplicaPlacement { replica: ReplicaId(node), node: NodeId(node) };
        let placement =
            ShardPlacement::new(Generation(1), 1_000, 0, (1..=3).map(replica).collect());
        let table = Arc::new(RoutingTable {
            epoch: RoutingEpoch(epoch),
            cluster_id: 7,
            slots,
            shards: (0..SHARDS).map(|shard| (ShardId(shard), placement.clone())).collect(),
            nodes: (1..).map(NodeId).zip(self.addrs.iter().map(info)).collect(),
            level: Level::MAX,
            ..RoutingTable::default()
        });
        self.world.table.send_replace(table);
    }

    /// The node learns of no table from now on.
    pub fn pin(&self, id: usize) {
        let node = &self.nodes[id - 1];
        let table = node.table();
        *node.pinned.lock() = Some(table);
    }

    /// What happens to the next operations at a node, in order.
    pub fn script(&self, id: usize, mut acts: Vec<Act>) {
        acts.reverse();
        *self.nodes[id - 1].script.lock() = acts;
    }

    pub fn served(&self) -> Vec<u64> {
        self.nodes.iter().map(|node| node.served.load(Ordering::SeqCst)).collect()
    }

    pub fn options(&self) -> Options {
        Options {
            attempt: ATTEMPT,
            deadline: Duration::from_secs(60),
            // What refreshes the table in a test is what the test is about.
            refresh_every: Duration::from_secs(3_600),
            ..Options::new(self.addrs.clone())
        }
    }

    pub async fn client(&self) -> Client {
        Client::connect(self.options()).await.unwrap()
    }

    /// Stops a node and waits until it is gone.
    pub async fn stop(&mut self, id: usize) {
        let (cancel, mode) = &mut self.stop[id - 1];
        cancel.cancel();
        mode.take().unwrap().await.unwrap().unwrap().unwrap();
    }
}

pub fn not_leader(leader: Option<u64>) -> Act {
    let group = GroupId::of_shard(ShardId(0));
    Act::Refuse(Reason::NotLeader { group, leader: leader.map(NodeId) }.into())
}

pub async fn eventually(what: &str, condition: impl Fn() -> bool) {
    let deadline = now() + Duration::from_secs(60);
    while !condition() {
        assert!(now() < deadline, "not in time: {what}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}
