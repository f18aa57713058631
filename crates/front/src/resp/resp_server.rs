//! Runs the server for Redis clients: one task a connection.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join, join_all};
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::clock::SystemClock;
use raftcache_base::runtime::task::spawn;
use raftcache_core::types::NodeId;
use raftcache_service::Execute;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::budget::BufferBudgets;
use super::change_relay::ChangeRelay;
use super::clients::Clients;
use super::clients::departure::close_when_cut_off;
use super::clients::peers::ClientPeers;
use super::connection::RespConnection;
use super::master_scan::observe_slots;
use super::pipeline::script_calls;
use super::resp_options::Redirect;
use super::sentinel::SentinelMonitor;
use super::sentinel_port;
use super::shared::{Resp, RespPortKind};
use super::statistics::samples;
use crate::front_end::FrontEnd;
use crate::socket::listen::{ClientPort, Listener};
use crate::socket::unix_socket::UnixPort;
use crate::{FrontHandle, FrontLimits, heavy_polls};

/// A node's sockets for Redis clients. They share their limits, budgets and list of clients.
#[derive(Debug)]
pub struct RespListeners {
    /// `listen.resp`.
    pub plain: ClientPort,
    /// `listen.resp_cluster`.
    pub cluster: Option<ClientPort>,
    /// `listen.resp_sentinel`.
    pub resp_sentinel: Option<ClientPort>,
    /// `listen.sentinel`.
    pub sentinel_port: Option<ClientPort>,
    /// `listen.unix_socket`, which acts as the plain port.
    pub unix: Option<UnixPort>,
    /// Without it, `SENTINEL` names no master.
    pub sentinel: Option<SentinelMonitor>,
    /// Without it, `CLIENT` covers only this node.
    pub peers: Option<Arc<ClientPeers>>,
}

impl From<TcpListener> for RespListeners {
    fn from(plain: TcpListener) -> Self {
        RespListeners {
            plain: plain.into(),
            cluster: None,
            resp_sentinel: None,
            sentinel_port: None,
            unix: None,
            sentinel: None,
            peers: None,
        }
    }
}

/// Serves Redis clients on `listeners` until `cancel` is cancelled. Then each connection answers its running batch, and
/// closes. The task ends with the last of them, or after `shutdown.drain`. A node calls `Sentinel::move_clients` first.
pub fn serve_resp(
    listeners: RespListeners,
    service: Arc<dyn Execute>,
    limits: FrontLimits,
    node: NodeId,
    metrics: &Arc<Metrics>,
    cancel: CancellationToken,
) -> FrontHandle {
    let RespListeners { plain, cluster, resp_sentinel, sentinel_port, unix, .. } = listeners;
    let monitor = listeners.sentinel;
    let sentinel = monitor.as_ref().map_or_else(Arc::default, |it| Arc::clone(&it.sentinel));
    let [clients, watchers] = [node; 2].map(Clients::of_node);
    sentinel.port.departure.clients.get_or_init(|| Arc::clone(&clients));
    let budget = BufferBudgets::new(limits.resp.buffers_size_max, metrics);
    let relay = ChangeRelay::new(limits.resp.pubsub_size_max, metrics);
    let state_of = |port: &ClientPort| Resp {
        front: FrontEnd::new("resp", Arc::clone(&service), limits, metrics),
        node,
        clients: Arc::clone(&clients),
        budget: budget.clone(),
        relay: Arc::clone(&relay),
        sentinel: Arc::clone(&sentinel),
        metrics: Arc::clone(metrics),
        clock: Arc::new(SystemClock),
        port: port_number(port),
        scan_passes: Arc::default(),
        kind: RespPortKind::Plain,
        cancel: cancel.clone(),
    };
    let resp = Arc::new(state_of(&plain));
    let script_calls = script_calls::serve(Arc::clone(&resp));
    let ports = [&resp_sentinel, &sentinel_port].map(|port| port.as_ref().map(port_number));
    let checks = join(samples::run(Arc::clone(&resp)), close_when_cut_off(Arc::clone(&resp)));
    let monitor = monitor.map(|monitor| monitor.start(Arc::clone(&resp), ports));
    let peers = listeners.peers.map(|peers| peers.start(Arc::clone(&resp)));
    let plain =
        Listener::new(plain, "resp", None, limits.clients, metrics, cancel.clone()).keeping_quiet();
    let data_port = |resp: Resp, port| (Arc::new(resp), plain.sharing_limits(port));
    let cluster =
        cluster.map(|at| data_port(Resp { kind: RespPortKind::Cluster, ..state_of(&at) }, at));
    let observer = cluster.as_ref().map(|(resp, _)| observe_slots(Arc::clone(resp)));
    let resp_sentinel = resp_sentinel.map(|at| data_port(for_sentinel_clients(state_of(&at)), at));
    let sentinel_port = sentinel_port.map(|at| {
        let resp = for_sentinel_port(state_of(&at), &watchers);
        (Arc::new(resp), plain.sharing_limits(at).counting_apart())
    });
    let unix = unix.map(|port| {
        clients.unix_socket.get_or_init(|| Arc::new(port.file.clone()));
        (Arc::clone(&resp), plain.sharing_limits_with_unix(port))
    });
    let ports = [Some((resp, plain)), unix, cluster, resp_sentinel, sentinel_port];
    spawn("resp front end", async move {
        let _until_drained = script_calls;
        let connections = TaskTracker::new();
        let revocation =
            [clients, watchers].map(|all| all.follow_users(Arc::clone(&service), cancel.clone()));
        drop(spawn("resp revocation", connections.track_future(join_all(revocation))));
        let relay = relay.serve(service, cancel.clone());
        drop(spawn("resp change relay", connections.track_future(relay)));
        drop(monitor.map(|run| spawn("sentinel monitor", connections.track_future(run))));
        drop(peers.map(|run| spawn("clients of peers", connections.track_future(run))));
        drop(observer.map(|run| spawn("former slots", connections.track_future(run))));
        drop(spawn("resp checks", connections.track_future(checks)));
        let ports = Vec::from_iter(ports.into_iter().flatten());
        join_all(ports.into_iter().map(|(resp, port)| accept(resp, port, &connections))).await;
        cancel.cancelled().await;
        drain(&connections, limits.shutdown.drain).await;
        Ok(())
    })
}

/// Waits for the last connection, or until `grace` has passed.
async fn drain(connections: &TaskTracker, grace: Duration) {
    connections.close();
    if tokio::time::timeout(grace, connections.wait()).await.is_err() {
        let open = connections.len();
        tracing::warn!(protocol = "resp", open, "stopped with connections that take no answers");
    }
}

/// The state of `listen.resp_sentinel`, whose clients know no cluster.
fn for_sentinel_clients(mut resp: Resp) -> Resp {
    resp.front.limits.resp.redirect = Redirect::Forward;
    Resp { kind: RespPortKind::SentinelData, ..resp }
}

/// The state of `listen.sentinel`, which has its own clients.
fn for_sentinel_port(resp: Resp, clients: &Arc<Clients>) -> Resp {
    Resp { kind: RespPortKind::Sentinel, clients: Arc::clone(clients), ..resp }
}

fn port_number(port: &ClientPort) -> u16 {
    port.socket.local_addr().map_or(0, |address| address.port())
}

/// Accepts the connections of one port, and closes the port when the node stops.
async fn accept(resp: Arc<Resp>, mut listener: Listener, connections: &TaskTracker) {
    let departure = &resp.sentinel.port.departure;
    loop {
        let (socket, address) = tokio::select! {
            biased;
            () = resp.cancel.cancelled() => break,
            () = departure.stopping.cancelled(), if resp.kind != RespPortKind::Sentinel => break,
            accepted = listener.next() => accepted,
        };
        let connected = RespConnection::new(Arc::clone(&resp), socket, address);
        let serve = match resp.kind {
            RespPortKind::Sentinel => sentinel_port::serve(connected).boxed(),
            RespPortKind::Plain | RespPortKind::Cluster | RespPortKind::SentinelData => {
                let Some(permit) = departure.admit(resp.kind) else { continue };
                resp.metrics.interruptions.on_client_connected();
                connected.serve_with(permit)
            }
        };
        let serve = heavy_polls::movable(serve);
        drop(spawn("resp connection", connections.track_future(serve)));
    }
}
