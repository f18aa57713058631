//! A service that is a map, and fails or waits when told to; and the front ends over it.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raftcache_base::metrics::Metrics;
use raftcache_base::reply_budget::ReplyBudget;
use raftcache_base::runtime::clock::now;
use raftcache_client::pb::cache_service_client::CacheServiceClient;
use raftcache_core::cluster::table::{NodeInfo, ReplicaPlacement, RoutingTable, ShardPlacement};
use raftcache_core::types::{
    Answer, Command, Condition, Error, Expiry, Found, Freshness, Generation, Get, GroupId, NodeId,
    Query, Reason, ReplicaId, Reply, RoutingEpoch, SLOTS, ShardAnswer, ShardId, ShardOp, Value,
    Version, Write,
};
use raftcache_service::testing::FakeService;
use raftcache_service::{NodeStatus, Operation, ReplicaStatus, Request, Response, ShutdownPhase};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::http::http_options::HttpOptions;
use crate::{FrontHandle, FrontLimits, serve_grpc, serve_http};

/// A map with a script.
pub struct Fake {
    entries: Mutex<Entries>,
    /// Errors by key.
    pub failures: Mutex<HashMap<Bytes, Error>>,
    /// Every request that came in.
    pub seen: Mutex<Vec<(Request, Duration)>>,
    pub ready: AtomicBool,
    /// Refuses everything, as a service that stops.
    pub stopping: AtomicBool,
    /// Operations on keys that start with `gate` wait for a permit.
    pub gate: Semaphore,
    pub running: AtomicUsize,
    pub running_peak: AtomicUsize,
    pub table: Mutex<Arc<RoutingTable>>,
}

#[derive(Default)]
struct Entries {
    map: HashMap<Bytes, (Value, Version, Option<u64>)>,
    version: u64,
}

impl Entries {
    fn current(&self, key: &Bytes) -> Option<Version> {
        self.map.get(key).map(|entry| entry.1)
    }

    fn data(&self, key: &Bytes) -> Option<&Bytes> {
        self.map.get(key).map(|entry| &entry.0.data)
    }

    fn holds(&self, key: &Bytes, condition: Condition) -> bool {
        match condition {
            Condition::Always | Condition::WithPrevious => true,
            Condition::IfAbsent => self.current(key).is_none(),
            Condition::IfPresent => self.current(key).is_some(),
            Condition::IfVersion(version) => self.current(key) == Some(version),
            Condition::IfValue(value) => self.data(key) == Some(&value),
            Condition::IfNotValue(value) => self.data(key) != Some(&value),
            Condition::IfDigest(_) | Condition::IfNotDigest(_) => {
                unreachable!("only RESP has digests")
            }
        }
    }

    fn apply(&mut self, operation: Operation) -> Response {
        match operation {
            Operation::Shard(ShardOp::Write(Write { command: Command::Set(set), .. })) => {
                let current = self.current(&set.key);
                if !self.holds(&set.key, set.condition) {
                    return Reply::ConditionFailed { current }.into();
                }
                self.version += 1;
                let version = Version(self.version);
                let ttl_ms = match set.expiry {
                    Expiry::AfterMs(ms) => Some(ms),
                    Expiry::Keep | Expiry::KeepOrAfterMs(_) => {
                        self.map.get(&set.key).and_then(|entry| entry.2)
                    }
                    Expiry::AtMs(_) | Expiry::Never => None,
                };
                self.map.insert(set.key, (set.value, version, ttl_ms));
                Reply::Set { version, created: true }.into()
            }
            Operation::Shard(ShardOp::Write(Write {
                command: Command::Delete(delete), ..
            })) => {
                let current = self.current(&delete.key);
                if !self.holds(&delete.key, delete.condition) {
                    return Reply::ConditionFailed { current }.into();
                }
                Response::Shard(ShardAnswer::Written(match self.map.remove(&delete.key) {
                    Some((_, version, _)) => Reply::Deleted { version },
                    None => Reply::NotFound,
                }))
            }
            Operation::Shard(ShardOp::Read { query: Query::Get(Get { key }), .. }) => {
                let found = self.map.get(&key).map(|(value, version, ttl_ms)| Found {
                    value: value.clone(),
                    version: *version,
                    ttl_ms: *ttl_ms,
                });
                let freshness = Freshness { term: 2, index: self.version, ..Freshness::default() };
                Response::Shard(ShardAnswer::Read { answer: Answer::Value(found), freshness })
            }
            other => panic!("no front end asks for {other:?} yet"),
        }
    }
}

impl Fake {
    pub fn new() -> Arc<Self> {
        Arc::new(Fake {
            entries: Mutex::default(),
            failures: Mutex::default(),
            seen: Mutex::default(),
            ready: AtomicBool::new(true),
            stopping: AtomicBool::new(false),
            gate: Semaphore::new(0),
            running: AtomicUsize::new(0),
            running_peak: AtomicUsize::new(0),
            table: Mutex::new(Arc::new(table())),
        })
    }

    pub fn fail(&self, key: &'static str, error: impl Into<Error>) {
        self.failures.lock().insert(Bytes::from_static(key.as_bytes()), error.into());
    }

    async fn run(&self, request: Request) -> Result<Response, Error> {
        if self.stopping.load(Ordering::SeqCst) {
            return Err(Reason::Stopping.into());
        }
        let key = key_of(&request.operation).expect("front ends ask for one key").clone();
        if let Some(error) = self.failures.lock().get(&key) {
            return Err(error.clone());
        }
        if key.starts_with(b"gate") {
            self.gate.acquire().await.expect("never closed").forget();
        }
        assert!(!key.starts_with(b"panic"), "injected");
        if key.starts_with(b"stuck") {
            tokio::time::sleep_until(request.deadline).await;
            return Err(Reason::DeadlineAfterPropose.into());
        }
        // Keys finish in another order than they came.
        let turns = key.iter().fold(0u32, |sum, b| sum.wrapping_mul(31).wrapping_add((*b).into()));
        for _ in 0..turns % 7 {
            tokio::task::yield_now().await;
        }
        Ok(self.entries.lock().apply(request.operation))
    }
}

fn key_of(operation: &Operation) -> Option<&Bytes> {
    match operation {
        Operation::Shard(ShardOp::Write(write)) => write.command.key(),
        Operation::Shard(ShardOp::Read { query, .. }) => query.key(),
        Operation::Shard(ShardOp::GetOrFill(ask)) => Some(&ask.key),
        _ => None,
    }
}

impl FakeService for Fake {
    async fn execute(&self, request: Request) -> Result<Response, Error> {
        let left = request.deadline.saturating_duration_since(now());
        // What is kept here takes no room.
        let (budget, request) =
            (request.budget.clone(), Request { budget: ReplyBudget::default(), ..request });
        self.seen.lock().push((request.clone(), left));
        let running = self.running.fetch_add(1, Ordering::SeqCst) + 1;
        self.running_peak.fetch_max(running, Ordering::SeqCst);
        let result = self.run(request).await;
        self.running.fetch_sub(1, Ordering::SeqCst);
        result.and_then(|answer| budget.reserve(answer.payload_bytes()).map(|()| answer))
    }

    fn status(&self) -> NodeStatus {
        let ready = self.ready.load(Ordering::SeqCst);
        let replica = ReplicaStatus {
            group: GroupId::of_shard(ShardId(0)),
            replica: ReplicaId(11),
            role: "leader".to_owned(),
            leader: Some(NodeId(1)),
            has_quorum: true,
            quorum_age_ms: Some(120),
            term: 2,
            last_index: 9,
            committed_index: 9,
            applied_index: 7,
            keys: 3,
            keys_with_ttl: 1,
            ttl_average_ms: 500,
            databases: Vec::new(),
            bytes: 300,
            bytes_max: 1_000,
            evictions: 5,
            expirations: 6,
            digest: "d1".to_owned(),
            log_bytes: 40,
            snapshot_index: 0,
            follower_lag: None,
            voters: Vec::new(),
            unspillable_bytes: 0,
            kept_bytes: 0,
            idempotency_keys: 0,
            retry_bytes: 0,
            locks: 0,
            saved_bytes: 0,
        };
        NodeStatus {
            node: NodeId(1),
            version: "0.1.0".to_owned(),
            build: None,
            unix_ms: None,
            ready,
            stops: ShutdownPhase::No,
            not_ready_because: if ready { vec![] } else { vec!["forming".to_owned()] },
            warnings: Vec::new(),
            durability: "memory".to_owned(),
            linearizable_reads: Default::default(),
            plain_cluster_clients: 0,
            peers: 2,
            move_stalled: None,
            refuses_writes: Vec::new(),
            transactions_blocked: Vec::new(),
            slow_because: Vec::new(),
            advisories: Vec::new(),
            faults: Vec::new(),
            fatal_entries: Vec::new(),
            survivors: Vec::new(),
            peers_connected: 1,
            peers_unreachable: Vec::new(),
            snapshot_rate_max: 0,
            tier_bytes_max: None,
            auto_shards: false,
            gather_advice: None,
            levels: Default::default(),
            counters: None,
            feeders: Vec::new(),
            loading: Vec::new(),
            replicas: vec![replica],
        }
    }

    fn table(&self) -> Arc<RoutingTable> {
        Arc::clone(&self.table.lock())
    }

    fn leader(&self, shard: ShardId) -> Option<NodeId> {
        (shard == ShardId(0)).then_some(NodeId(1))
    }
}

fn table() -> RoutingTable {
    let info = |port: u16| NodeInfo {
        store_id: 1,
        peer_addr: format!("127.0.0.1:{}", port + 1_000),
        grpc_addr: format!("127.0.0.1:{port}"),
        http_addr: format!("127.0.0.1:{}", port + 1),
        zone: "a".to_owned(),
        resp_addr: String::new(),
        weight: 1,
    };
    let placement = ShardPlacement::new(
        Generation(1),
        1_000,
        0,
        vec![ReplicaPlacement { replica: ReplicaId(11), node: NodeId(1) }],
    );
    RoutingTable {
        epoch: RoutingEpoch(5),
        cluster_id: 0xabc,
        slots: vec![ShardId(0); usize::from(SLOTS)],
        shards: [(ShardId(0), placement)].into(),
        nodes: [(NodeId(1), info(8_080)), (NodeId(2), info(8_082))].into(),
        ..RoutingTable::default()
    }
}

/// Both front ends on ports of the system's choice.
pub struct FrontEnds {
    pub fake: Arc<Fake>,
    pub metrics: Arc<Metrics>,
    pub grpc_addr: SocketAddr,
    pub http_addr: SocketAddr,
    pub cancel: CancellationToken,
    pub grpc: FrontHandle,
    pub http: FrontHandle,
}

impl FrontEnds {
    pub async fn open() -> Self {
        FrontEnds::open_with(FrontLimits::default()).await
    }

    pub async fn open_with(limits: FrontLimits) -> Self {
        let (fake, metrics, cancel) = (Fake::new(), Metrics::new(), CancellationToken::new());
        let grpc = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let http = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (grpc_addr, http_addr) = (grpc.local_addr().unwrap(), http.local_addr().unwrap());
        let service = || Arc::clone(&fake);
        let (options, http_url) = (HttpOptions::default(), format!("http://{http_addr}"));
        FrontEnds {
            grpc: serve_grpc(grpc.into(), &http_url, service(), limits, &metrics, cancel.clone()),
            http: serve_http(&options, http.into(), service(), limits, &metrics, cancel.clone()),
            fake,
            metrics,
            grpc_addr,
            http_addr,
            cancel,
        }
    }

    /// Gives the node that leads the address of this gRPC front end.
    pub fn lead_here(&self) {
        let mut table = self.fake.table.lock();
        let node = Arc::make_mut(&mut table).nodes.get_mut(&NodeId(1)).unwrap();
        node.grpc_addr = self.grpc_addr.to_string();
    }

    pub async fn client(&self) -> CacheServiceClient<Channel> {
        CacheServiceClient::connect(format!("http://{}", self.grpc_addr)).await.unwrap()
    }

    /// Stops both front ends and waits for them.
    pub async fn close(self) {
        self.cancel.cancel();
        self.grpc.await.unwrap().expect("the front end did not panic").unwrap();
        self.http.await.unwrap().expect("the front end did not panic").unwrap();
    }
}

/// Waits until `condition` holds, for ten seconds at most.
pub async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = now() + Duration::from_secs(60);
    while !condition() {
        assert!(now() < deadline, "{what} did not happen");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}
