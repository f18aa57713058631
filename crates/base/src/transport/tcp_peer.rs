//! The real transport: one TCP connection for each ordered pair of nodes.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use parking_lot::RwLock;
use raftcache_core::types::{GroupId, NodeId};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::dial::Dialer;
use super::link::Link;
use super::peer_security::PeerSecurity;
use super::server::REFUSAL_LOG_INTERVAL;
use super::transport_options::PeerOptions;
use super::{Error, FrameKind, Pieces, RefusedRedials, Transport};
use crate::metrics::Metrics;
use crate::runtime::clock::Instant;
use crate::runtime::log_limit::LogLimit;
use crate::runtime::task::spawn;

/// Calls peers over TCP. Dropping it ends its connections.
#[derive(Debug)]
pub struct TcpTransport {
    dialer: Dialer,
    cluster: watch::Sender<u128>,
    /// Never held across an await; read by each call, written when an address changes.
    peers: RwLock<HashMap<NodeId, Peer>>,
    cancel: CancellationToken,
    _cancel_on_drop: DropGuard,
}

#[derive(Debug)]
struct Peer {
    address: String,
    link: Arc<Link>,
    cancel: CancellationToken,
}

impl TcpTransport {
    /// A transport that knows no peer yet.
    pub fn new(self_node: NodeId, metrics: Arc<Metrics>, options: PeerOptions) -> Arc<Self> {
        Self::secured(self_node, metrics, options, Arc::default())
    }

    /// A transport that knows no peer yet, with the proofs of `security` in each handshake.
    pub fn secured(
        self_node: NodeId,
        metrics: Arc<Metrics>,
        options: PeerOptions,
        security: Arc<PeerSecurity>,
    ) -> Arc<Self> {
        let warned = Arc::new(LogLimit::new(REFUSAL_LOG_INTERVAL));
        let cancel = CancellationToken::new();
        let cluster = watch::Sender::new(0);
        Arc::new(TcpTransport {
            dialer: Dialer {
                self_node,
                options,
                metrics,
                cluster: cluster.subscribe(),
                security,
                warned,
                refused: Default::default(),
                disconnects: Default::default(),
            },
            cluster,
            peers: RwLock::new(HashMap::new()),
            _cancel_on_drop: cancel.clone().drop_guard(),
            cancel,
        })
    }

    /// Keeps a connection to `address`, over which the frames of `link` travel.
    fn dial(&self, link: &Arc<Link>, address: &str) -> CancellationToken {
        let cancel = self.cancel.child_token();
        let task = self.dialer.clone().run(Arc::clone(link), address.to_owned(), cancel.clone());
        // The task ends by its token, which this transport cancels when it is dropped.
        drop(spawn("peer connection", task));
        let (timed, stop) = (Arc::clone(link), cancel.clone());
        drop(spawn("peer deadlines", async move {
            stop.run_until_cancelled(timed.expire_calls()).await
        }));
        cancel
    }
}

impl Transport for TcpTransport {
    fn call(
        &self,
        to: NodeId,
        group: GroupId,
        kind: FrameKind,
        payload: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, Error>> {
        self.call_vectored(to, group, kind, payload.into(), deadline)
    }

    fn call_vectored(
        &self,
        to: NodeId,
        group: GroupId,
        kind: FrameKind,
        payload: Pieces,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, Error>> {
        let peers = self.peers.read();
        let Some(peer) = peers.get(&to) else {
            let detail = "no address is known".to_owned();
            return ready(Err(Error::Unreachable { peer: to, detail })).boxed();
        };
        peer.link.call(group, kind, payload, deadline)
    }

    fn set_cluster(&self, cluster_id: u128) {
        self.cluster.send_if_modified(|known| std::mem::replace(known, cluster_id) != cluster_id);
    }

    fn is_connected(&self, peer: NodeId) -> bool {
        self.peers.read().get(&peer).is_some_and(|peer| peer.link.is_up())
    }

    fn next_disconnect(&self) -> BoxFuture<'static, ()> {
        self.dialer.disconnects.notified()
    }

    fn refused_redials(&self) -> crate::runtime::watch::Receiver<RefusedRedials> {
        self.dialer.refused.subscribe()
    }

    fn set_address(&self, peer: NodeId, address: &str) {
        let mut peers = self.peers.write();
        if let Some(known) = peers.get(&peer)
            && known.address == address
        {
            return;
        }
        // A fresh link for a new address: the old one's connection cannot disturb it.
        let link = Link::new(peer, &self.dialer.options);
        let cancel = self.dial(&link, address);
        let new = Peer { address: address.to_owned(), link, cancel };
        let Some(old) = peers.insert(peer, new) else { return };
        drop(peers);
        // Its task fails the calls that wait on the old link.
        old.cancel.cancel();
    }

    fn call_address(
        &self,
        address: &str,
        kind: FrameKind,
        payload: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, Error>> {
        let unknown = NodeId(0);
        let link = Link::new(unknown, &self.dialer.options);
        let answer = link.call(GroupId::CONTROLLER, kind, payload.into(), deadline);
        let dialer = self.dialer.clone();
        let address = address.to_owned();
        async move {
            let connection = async {
                let (_, detail) = dialer.connection(&link, &address, false).await;
                link.down(&detail);
                std::future::pending::<()>().await;
            };
            tokio::select! {
                biased;
                answer = answer => answer,
                () = connection => unreachable!("it is pending at its end"),
                () = link.expire_calls() => unreachable!("it runs until dropped"),
            }
        }
        .boxed()
    }
}
