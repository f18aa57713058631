//! Serves one Redis client without a socket, so that the simulation runs this front end in virtual time.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::clock::SystemClock;
use raftcache_core::types::NodeId;
use raftcache_service::Execute;
use tokio::io::DuplexStream;
use tokio_util::sync::CancellationToken;

use super::budget::BufferBudgets;
use super::change_relay::ChangeRelay;
use super::connection::RespConnection;
use super::sentinel::SentinelMonitor;
use super::shared::{Resp, RespPortKind};
use crate::FrontLimits;
use crate::front_end::FrontEnd;
use crate::socket::in_memory::accept;

/// Serves `stream` until its client leaves. Connections with the same `metrics` share their budgets. None gets
/// notifications.
pub fn serve(
    stream: DuplexStream,
    service: Arc<dyn Execute>,
    limits: FrontLimits,
    node: NodeId,
    metrics: Arc<Metrics>,
) -> BoxFuture<'static, ()> {
    let peer = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let socket = accept(stream, peer.ip(), &limits.clients, &metrics);
    let resp = plain_port(service, limits, node, metrics);
    RespConnection::new(Arc::new(resp), socket, peer).serve()
}

/// Runs `monitor` until `cancel`, as on a node with both ports for Sentinel clients.
pub fn run_sentinel(
    monitor: SentinelMonitor,
    service: Arc<dyn Execute>,
    node: NodeId,
    metrics: Arc<Metrics>,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    let (sentinel, limits) = (Arc::clone(&monitor.sentinel), FrontLimits::default());
    let resp = Resp { sentinel, cancel, ..plain_port(service, limits, node, metrics) };
    Box::pin(monitor.start(Arc::new(resp), [Some(27101), Some(27001)]))
}

fn plain_port(
    service: Arc<dyn Execute>,
    limits: FrontLimits,
    node: NodeId,
    metrics: Arc<Metrics>,
) -> Resp {
    Resp {
        front: FrontEnd::new("resp", service, limits, &metrics),
        node,
        clients: Arc::default(),
        budget: BufferBudgets::new(limits.resp.buffers_size_max, &metrics),
        relay: ChangeRelay::new(limits.resp.pubsub_size_max, &metrics),
        sentinel: Arc::default(),
        metrics,
        clock: Arc::new(SystemClock),
        port: 0,
        scan_passes: Arc::default(),
        kind: RespPortKind::Plain,
        cancel: CancellationToken::new(),
    }
}
