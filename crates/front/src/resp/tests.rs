//! A service that notes what it is asked, and the front end's parts over it.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::clock::{Instant, SystemClock, now};
use raftcache_core::cluster::table::{NodeInfo, ReplicaPlacement, RoutingTable, ShardPlacement};
use raftcache_core::codec::resp::encode::{Output, Protocol, SLICES_MAX};
use raftcache_core::codec::resp::parse::Parsed;
use raftcache_core::types::RespValue;
use raftcache_core::types::script::{ScriptSha, ScriptSource};
use raftcache_core::types::{
    Answer, Error, Freshness, Generation, NodeId, Query, Reason, ReplicaId, Reply, SLOTS,
    ShardAnswer, ShardId, ShardOp, TransactionStep,
};
use raftcache_service::testing::FakeService;
use raftcache_service::{MultiKind, NodeStatus, Operation, Request, Response};
use tokio_util::sync::CancellationToken;

use super::change_relay::ChangeRelay;
use super::clients::{Clients, Endpoints};
use super::pipeline::Pipeline;
use super::pipeline::reply_sink::ReplySink;
use super::session::Session;
use super::shared::{Resp, RespPortKind};
use crate::FrontLimits;
use crate::front_end::FrontEnd;

tokio::task_local! {
    /// Set inside `ReplySink::write_during`.
    static WRITING: ();
}

/// Answers every operation, after a while, as an empty cache would.
#[derive(Default)]
pub(super) struct Noting {
    pub(super) seen: Mutex<Vec<Request>>,
    /// How long each operation takes.
    pub(super) takes_ms: AtomicU64,
    /// What a scan answers, one call after the other; then its end.
    pub(super) scans: Mutex<VecDeque<(u64, Vec<Bytes>)>>,
    pub(super) table: Mutex<RoutingTable>,
    /// Nodes that are not connected.
    pub(super) away: Mutex<Vec<NodeId>>,
}

impl FakeService for Noting {
    async fn execute(&self, request: Request) -> Result<Response, Error> {
        let (operation, deadline) = (request.operation.clone(), request.deadline);
        self.seen.lock().push(request);
        let takes = Duration::from_millis(self.takes_ms.load(Ordering::Relaxed));
        let ends = now() + takes;
        tokio::time::sleep_until(ends.min(deadline)).await;
        if ends > deadline {
            return Err(Reason::DeadlineAfterPropose.into());
        }
        let step = |step: &TransactionStep| match step {
            TransactionStep::Read(query) => read(query),
            TransactionStep::Write(_) => ShardAnswer::Written(Reply::NotFound),
        };
        Ok(match operation {
            Operation::Shard(ShardOp::Read { query, .. }) => Response::Shard(read(&query)),
            Operation::Multi(multi) => {
                let is_sequence = matches!(multi.kind, MultiKind::Sequence { .. });
                let end = is_sequence.then_some(ShardAnswer::Written(Reply::Done));
                Response::Multi(multi.steps.iter().map(step).chain(end).map(Ok).collect())
            }
            Operation::Scan(_) | Operation::Keys(_) => {
                let (cursor, keys) = self.scans.lock().pop_front().unwrap_or_default();
                Response::Scanned { cursor, keys }
            }
            _ => Reply::NotFound.into(),
        })
    }

    async fn find_script(&self, _: ScriptSha, _: Instant) -> Result<Option<ScriptSource>, Error> {
        WRITING.try_with(|()| ()).expect("the connection writes while it waits for the controller");
        Ok(None)
    }

    fn status(&self) -> NodeStatus {
        NodeStatus { node: NodeId(1), ready: true, ..NodeStatus::default() }
    }

    fn table(&self) -> Arc<RoutingTable> {
        Arc::new(self.table.lock().clone())
    }

    /// The first replica leads.
    fn leader(&self, shard: ShardId) -> Option<NodeId> {
        let table = self.table.lock();
        table.shards.get(&shard)?.replicas.first().map(|replica| replica.node)
    }

    fn is_connected(&self, node: NodeId) -> bool {
        !self.away.lock().contains(&node)
    }
}

fn read(query: &Query) -> ShardAnswer {
    let answer = match query {
        Query::Inspect(_) | Query::Length(_) => Answer::Meta(None),
        _ => Answer::Value(None),
    };
    ShardAnswer::Read { answer, freshness: Freshness::default() }
}

/// A front end over such a service.
pub(super) fn front(limits: FrontLimits) -> (Resp, Arc<Noting>) {
    let (service, metrics) = (Arc::<Noting>::default(), Metrics::new());
    let resp = Resp {
        front: FrontEnd::new("resp", service.clone(), limits, &metrics),
        node: NodeId(1),
        clients: Arc::default(),
        sentinel: Arc::default(),
        budget: super::budget::BufferBudgets::new(limits.resp.buffers_size_max, &metrics),
        relay: ChangeRelay::new(limits.resp.pubsub_size_max, &metrics),
        metrics,
        clock: Arc::new(SystemClock),
        port: 0,
        scan_passes: Arc::default(),
        kind: RespPortKind::Plain,
        cancel: CancellationToken::new(),
    };
    (resp, service)
}

/// Node 1's cluster port. The keys `b` (slot 3300) and `a` (15495) belong to shards 0 and 1, which are placed on
/// these nodes.
pub(super) fn cluster_port(low: &[u64], high: &[u64]) -> (Resp, Arc<Noting>) {
    let (resp, service) = front(FrontLimits::default());
    place(&service, low, high);
    (Resp { kind: RespPortKind::Cluster, ..resp }, service)
}

pub(super) fn place(service: &Noting, low: &[u64], high: &[u64]) {
    let placement = |nodes: &[u64]| {
        let replica = |id: &u64| ReplicaPlacement { node: NodeId(*id), replica: ReplicaId(*id) };
        ShardPlacement::new(Generation::default(), 1, 1, nodes.iter().map(replica).collect())
    };
    let node = |id: u64| {
        (NodeId(id), NodeInfo { resp_addr: format!("node{id}:7101"), ..NodeInfo::default() })
    };
    *service.table.lock() = RoutingTable {
        nodes: (1..=3).map(node).collect(),
        shards: [(ShardId(0), placement(low)), (ShardId(1), placement(high))].into(),
        slots: (0..SLOTS).map(|slot| ShardId(slot / (SLOTS / 2))).collect(),
        ..RoutingTable::default()
    };
}

/// A client that takes everything when all is done.
impl ReplySink for Output {
    fn len(&self) -> usize {
        Output::len(self)
    }

    fn put(&mut self, value: RespValue, protocol: Protocol) {
        Output::put(self, value, protocol);
    }

    fn put_push(&mut self, body: Bytes, protocol: Protocol) {
        Output::put_push(self, body, protocol);
    }

    fn charge(&self) {}

    async fn write_during<F: Future + Send>(&mut self, work: F) -> F::Output
    where
        F::Output: Send,
    {
        WRITING.scope((), work).await
    }

    async fn closed(&mut self) {
        std::future::pending().await
    }

    fn confirm_unless_reset(&mut self, delivery: raftcache_base::caller::delivery::Delivery) {
        delivery.confirm();
    }

    async fn drain_to(&mut self, _: usize, _: &CancellationToken) -> bool {
        false
    }
}

/// A connection to it.
pub(super) fn session(resp: &Resp) -> Session {
    let clients: &Arc<Clients> = &resp.clients;
    let peer: SocketAddr = ([127, 0, 0, 1], 1).into();
    let ends = Endpoints { peer, local: None, fd: 0 };
    Session::new(clients.add(ends, &resp.cancel), &resp.front)
}

/// Has the connection send these lines together; what is on the wire then.
pub(super) async fn ask(resp: &Resp, session: &mut Session, lines: &[&str]) -> String {
    let words =
        |line: &&str| line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
    let mut requests: VecDeque<Parsed> = lines.iter().map(words).map(Parsed::Arguments).collect();
    let mut text = Vec::new();
    while !requests.is_empty() {
        let mut output = Output::default();
        Pipeline::new(resp, session, &mut output, None, Duration::ZERO).run(&mut requests).await;
        while !output.is_empty() {
            let mut slices = [std::io::IoSlice::new(&[]); SLICES_MAX];
            let count = output.slices(&mut slices);
            let piece: Vec<u8> = slices[..count].iter().flat_map(|s| s.to_vec()).collect();
            output.advance(piece.len());
            text.extend(piece);
        }
    }
    String::from_utf8(text).expect("text")
}
