//! A node with its front ends, from start to graceful stop.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use raftcache_base::diagnostics::profiler::{self, ProfilerResources};
use raftcache_base::metrics::heap;
use raftcache_base::runtime::task;
use raftcache_base::runtime::task::spawn;
use raftcache_base::tls::ClientProtocol;
use raftcache_base::trace::Exporter;
use raftcache_base::transport::peer_security::PeerSecurity;
use raftcache_base::transport::server::PeerService;
use raftcache_base::transport::tcp_peer::TcpTransport;
use raftcache_controller::JoinState;
use raftcache_core::types::NodeId;
use raftcache_front::front_handle::Shutdown;
use raftcache_front::socket::listen::ClientPort;
use raftcache_front::socket::unix_socket::{self, SocketFile, UnixPort};
use raftcache_front::{
    FrontHandle, FrontLimits, RespListeners, serve_grpc, serve_http, serve_resp,
};
use tokio::net::{TcpListener, TcpSocket};
use tokio_util::sync::CancellationToken;

use crate::config::{Config, Listen};
use crate::core::Node;
use crate::environment::{DataDir, Environment};
use crate::guards::{cpu_guard, memory_guard};
use crate::open_files::BACKLOG;

const NO_THREAD: &str = "cannot start the thread for TLS handshakes";

/// A node whose front ends are open.
pub struct RunningNode {
    node: Node,
    data: DataDir,
    grpc: FrontHandle,
    http: FrontHandle,
    resp: FrontHandle,
    /// The peer server, the reload of certificates, the CPU guard and the export of traces; `peers_cancel` ends them.
    /// Also the timeline, which ends with the front ends.
    tasks: Vec<tokio::task::JoinHandle<Option<()>>>,
    fronts_cancel: CancellationToken,
    peers_cancel: CancellationToken,
    times: Shutdown,
}

/// Opens the environment, with a transport that proves this node to its peers.
async fn open(config: Config) -> anyhow::Result<(Environment, DataDir, Arc<PeerSecurity>)> {
    let opened = task::spawn_blocking(move || {
        // First, so that a bad certificate or an open port leaves the data directory unchanged.
        let security = Arc::new(config.load_security()?);
        crate::telemetry::warn_of_settings(&crate::protected_mode::check(&config)?);
        let (environment, data) = Environment::open(&config)?;
        if config.debug.profiling {
            let limit = memory_guard::limit(config.memory.process_max);
            let free = move || Some(limit.saturating_sub(heap::resident_bytes()?));
            let scratch_dir = config.node.data_dir.join("profiler.tmp");
            profiler::provide(ProfilerResources { scratch_dir, free_memory: Box::new(free) });
        }
        let (id, metrics) = (NodeId(config.node.id), Arc::clone(&environment.metrics));
        let transport = TcpTransport::secured(id, metrics, config.peer, Arc::clone(&security));
        Ok((Environment { transport, ..environment }, data, security))
    });
    opened.await?
}

/// Opens the data directory and the front ends, and starts the node.
pub fn start(config: &Config) -> BoxFuture<'_, anyhow::Result<RunningNode>> {
    Box::pin(start_serving(config))
}

async fn start_serving(config: &Config) -> anyhow::Result<RunningNode> {
    let config = &crate::memory::sizing::sized(memory_guard::fitted(config));
    if let Some(limits) = crate::memory::sizing::lowered_limits(config) {
        tracing::info!(limits, "setting lowered to fit the memory limit");
    }
    let (environment, data, security) = open(config.clone()).await?;
    let listen = &config.listen;
    let peer = Port::bind("listen.peer", listen.peer)?.listen()?;
    let grpc = Port::bind("listen.grpc", listen.grpc)?;
    let http = Port::bind("listen.http", listen.http)?;
    let resp = RespPorts::bind(listen)?;
    let metrics = Arc::clone(&environment.metrics);
    let exporter = Exporter::new(&config.tracing, config.node.id, &config.node.zone, &metrics)
        .map_err(|problem| anyhow::anyhow!("tracing.endpoint: {problem}"))?;
    let sentinel_auth = config.sentinel.authenticator(&metrics).await?;
    let node = Node::start(config, environment).await?;
    let (fronts_cancel, peers_cancel) = (CancellationToken::new(), CancellationToken::new());
    let (id, options, cancel) = (NodeId(config.node.id), config.peer.clone(), peers_cancel.clone());
    let peers = PeerService::new(id, node.handler(), Arc::clone(&metrics), options, cancel);
    let open = |port: Port, protocol| {
        ClientPort::new(port.listen()?, protocol, security.certificates.as_ref(), &metrics)
            .context(NO_THREAD)
    };
    let open_resp = |port: Port| open(port, ClientProtocol::Resp);
    let sentinel = Some(node.sentinel_monitor(config, sentinel_auth));
    let ports = || {
        anyhow::Ok((
            open(grpc, ClientProtocol::Grpc)?,
            open(http, ClientProtocol::Http)?,
            RespListeners { sentinel, peers: Some(node.client_peers()), ..resp.listen(open_resp)? },
            peers.secured(Arc::clone(&security)).context(NO_THREAD)?,
        ))
    };
    let (grpc, http, resp, peers) = match ports() {
        Ok(ports) => ports,
        // Another process has started to listen on the address since the bind.
        Err(error) => {
            node.stop().await;
            return Err(error);
        }
    };
    let mut tasks = vec![peers.serve(peer), node.spawn_timeline(fronts_cancel.clone())];
    tasks.extend(security.certificates.clone().map(|certificates| {
        let watch = certificates.watch(Arc::clone(&metrics));
        spawn("certificate reload", peers_cancel.clone().run_until_cancelled_owned(watch).map(drop))
    }));
    let service = Arc::clone(node.service());
    tasks.extend(exporter.map(|exporter| {
        spawn("trace export", exporter.run(service.tracer(), peers_cancel.clone()))
    }));
    if let Some(shedder) = service.shedder().filter(|_| config.admission.cpu_threshold > 0) {
        let guard = cpu_guard::run(shedder, config.admission, peers_cancel.clone());
        tasks.push(spawn("CPU guard", guard));
    }
    let front = front_limits(config);
    let http_url = http.url(&config.advertised().http);
    let grpc = serve_grpc(grpc, &http_url, service.clone(), front, &metrics, fronts_cancel.clone());
    let http =
        serve_http(&config.http, http, service.clone(), front, &metrics, fronts_cancel.clone());
    let resp = serve_resp(resp, service, front, id, &metrics, fronts_cancel.clone());
    let times = config.shutdown;
    Ok(RunningNode { node, data, grpc, http, resp, tasks, fronts_cancel, peers_cancel, times })
}

fn front_limits(config: &Config) -> FrontLimits {
    FrontLimits {
        commands: config.limits,
        clients: config.clients,
        resp: config.resp,
        shutdown: config.shutdown,
        debug: config.debug,
    }
}

/// Runs one node until `cancel`, then stops it gracefully.
pub fn run(config: Config, cancel: CancellationToken) -> BoxFuture<'static, anyhow::Result<()>> {
    Box::pin(async move {
        let served = start(&config).await?;
        tracing::info!(
                version = env!("CARGO_PKG_VERSION"),
        build = raftcache_base::runtime::build_id::build_id(),
                grpc = %config.listen.grpc,
                http = %config.listen.http,
                resp = %config.listen.resp,
                resp_cluster = config.listen.resp_cluster.map(tracing::field::display),
                resp_sentinel = config.listen.resp_sentinel.map(tracing::field::display),
                sentinel = config.listen.sentinel.map(tracing::field::display),
                unix_socket = config.listen.unix_path().map(tracing::field::debug),
                peer = %config.listen.peer,
                durability = ?config.durability,
                "node started"
            );
        let refused = tokio::select! {
            biased;
            () = cancel.cancelled() => None,
            problem = served.refused() => Some(problem),
        };
        served.stop().await?;
        match refused {
            Some(problem) => anyhow::bail!(problem),
            None => Ok(()),
        }
    })
}

impl RunningNode {
    /// Resolves with the reason once the node can never join its cluster.
    async fn refused(&self) -> String {
        let mut join_state = self.node.controller().join_state();
        loop {
            if let JoinState::Refused { problem } = &*join_state.borrow_and_update() {
                return problem.clone();
            }
            if join_state.changed().await.is_err() {
                // The controller was stopped on purpose.
                std::future::pending::<()>().await;
            }
        }
    }

    /// True once the node serves requests; otherwise why not.
    pub fn readiness(&self) -> (bool, Vec<String>) {
        let status = self.node.service().status();
        (status.ready, status.not_ready_because)
    }

    /// The node behind the front ends.
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// Stops together with all other nodes of the cluster, so without transferring leaderships.
    pub async fn stop_with_all(mut self) -> anyhow::Result<()> {
        let none = Duration::ZERO;
        self.times = Shutdown { unready: none, heal_timeout: none, hand_over: none, ..self.times };
        self.stop().await
    }

    /// Leaves gracefully: not ready, leaderships handed over, requests finished, logs flushed.
    pub fn stop(self) -> BoxFuture<'static, anyhow::Result<()>> {
        Box::pin(async move {
            self.node.leave(self.times).await;
            self.fronts_cancel.cancel();
            let fronts = [(self.grpc, "gRPC"), (self.http, "HTTP"), (self.resp, "RESP")];
            for (front, name) in fronts {
                if let Ok(Some(Err(error))) = front.await {
                    tracing::warn!(%error, protocol = name, "front end did not close cleanly");
                }
            }
            self.node.stop().await;
            self.peers_cancel.cancel();
            // A panicked task has been logged by its guard.
            join_all(self.tasks).await;
            let data = self.data;
            task::spawn_blocking(move || data.close()).await?
        })
    }
}

/// The bound sockets of the Redis protocol.
struct RespPorts {
    plain: Port,
    cluster: Option<Port>,
    resp_sentinel: Option<Port>,
    sentinel: Option<Port>,
    /// Only checked: another node would take a bound socket that does not listen for a dead one.
    unix: Option<SocketFile>,
}

impl RespPorts {
    fn bind(listen: &Listen) -> anyhow::Result<RespPorts> {
        let optional = |key, at: Option<SocketAddr>| at.map(|at| Port::bind(key, at)).transpose();
        let mode = listen.unix_socket_mode.0;
        let unix = listen.unix_path().map(|path| SocketFile { path: path.to_owned(), mode });
        if let Some(file) = &unix {
            unix_socket::check_free(&file.path).with_context(|| no_socket(file))?;
        }
        Ok(RespPorts {
            unix,
            plain: Port::bind("listen.resp", listen.resp)?,
            cluster: optional("listen.resp_cluster", listen.resp_cluster)?,
            resp_sentinel: optional("listen.resp_sentinel", listen.resp_sentinel)?,
            sentinel: optional("listen.sentinel", listen.sentinel)?,
        })
    }

    fn listen(
        self,
        open: impl Fn(Port) -> anyhow::Result<ClientPort>,
    ) -> anyhow::Result<RespListeners> {
        let open_unix = |file: &SocketFile| {
            UnixPort::listen(file.clone(), BACKLOG).with_context(|| no_socket(file))
        };
        Ok(RespListeners {
            plain: open(self.plain)?,
            cluster: self.cluster.map(&open).transpose()?,
            resp_sentinel: self.resp_sentinel.map(&open).transpose()?,
            sentinel_port: self.sentinel.map(&open).transpose()?,
            unix: self.unix.as_ref().map(open_unix).transpose()?,
            sentinel: None,
            peers: None,
        })
    }
}

fn no_socket(file: &SocketFile) -> String {
    format!("listen.unix_socket: cannot listen on {}", file.path.display())
}

/// A bound socket that does not listen yet. While the node reads its logs, clients are refused and try another node
/// instead of waiting.
struct Port {
    key: &'static str,
    address: SocketAddr,
    socket: TcpSocket,
}

impl Port {
    fn bind(key: &'static str, address: SocketAddr) -> anyhow::Result<Port> {
        let socket = || -> io::Result<TcpSocket> {
            let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            // Connections of the previous process may still be in TIME_WAIT.
            socket.set_reuseaddr(true)?;
            socket.bind(address)?;
            Ok(socket)
        };
        let socket = socket().with_context(|| format!("{key}: cannot listen on {address}"))?;
        Ok(Port { key, address, socket })
    }

    fn listen(self) -> anyhow::Result<TcpListener> {
        let Port { key, address, socket } = self;
        socket.listen(BACKLOG).with_context(|| format!("{key}: cannot listen on {address}"))
    }
}
