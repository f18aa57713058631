//! Reaches a peer through a third node while the direct link is broken. Raft does not use it.
//!
//! ```text
//! request  origin u64 | target u64 | timeout_ms u32 | kind u8 | payload
//! answer   outcome u8 | the target's answer, or why none came
//! ```
//!
//! A route is used only after a probe has passed it. So a call to a node that is down still fails at once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all, ready, select};
use parking_lot::RwLock;
use raftcache_core::types::{GroupId, NodeId};

use super::{
    DisconnectSignal, Error, FrameKind, Handler, PeerRefusal, Pieces, SharedTransport, Transport,
};
use crate::runtime::clock::{Instant, now};

const PROBE_EVERY: Duration = Duration::from_millis(250);
/// A probe may take as long as a direct connection may be silent by default.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);
const ENVELOPE_BYTES: usize = 21;
/// Outcomes. A frame that was surely not served is refused instead.
const ANSWERED: u8 = 0;
const UNANSWERED: u8 = 1;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Envelope {
    origin: NodeId,
    target: NodeId,
    timeout_ms: u32,
    kind: FrameKind,
}

impl Envelope {
    fn encode(self) -> Bytes {
        let mut out = BytesMut::with_capacity(ENVELOPE_BYTES);
        out.put_u64_le(self.origin.0);
        out.put_u64_le(self.target.0);
        out.put_u32_le(self.timeout_ms);
        out.put_u8(self.kind.tag());
        out.freeze()
    }

    fn decode(frame: &[u8]) -> Option<Self> {
        let mut input = frame.get(..ENVELOPE_BYTES)?;
        Some(Envelope {
            origin: NodeId(input.get_u64_le()),
            target: NodeId(input.get_u64_le()),
            timeout_ms: input.get_u32_le(),
            kind: FrameKind::from_tag(input.get_u8()).filter(|kind| *kind != FrameKind::Relay)?,
        })
    }
}

/// A transport that falls back to routes of two hops.
#[derive(Debug)]
pub struct RelayTransport {
    node: NodeId,
    direct: SharedTransport,
    /// The third node for each peer that needs one. Held briefly, never across an await.
    routes: RwLock<BTreeMap<NodeId, NodeId>>,
    lost_routes: DisconnectSignal,
}

impl RelayTransport {
    pub fn new(node: NodeId, direct: SharedTransport) -> Arc<Self> {
        Arc::new(RelayTransport {
            node,
            direct,
            routes: RwLock::default(),
            lost_routes: DisconnectSignal::default(),
        })
    }

    /// Describes each route, for the node's status.
    pub fn warnings(&self) -> Vec<String> {
        let describe = |(peer, via)| format!("no connection to {peer}: requests go through {via}");
        self.routes.read().iter().map(describe).collect()
    }

    fn route(&self, peer: NodeId) -> Option<NodeId> {
        let via = *self.routes.read().get(&peer)?;
        (!self.direct.is_connected(peer) && self.direct.is_connected(via)).then_some(via)
    }

    /// Keeps routes among `nodes` until dropped. Each round sends one probe for each disconnected peer.
    pub async fn find_routes(&self, nodes: impl Fn() -> Vec<NodeId>) {
        for turn in 0..=usize::MAX {
            tokio::time::sleep(PROBE_EVERY).await;
            let (connected, cut): (Vec<_>, Vec<_>) = nodes()
                .into_iter()
                .filter(|node| *node != self.node)
                .partition(|node| self.direct.is_connected(*node));
            self.routes.write().retain(|peer, _| cut.contains(peer));
            let next = turn.checked_rem(connected.len()).map(|at| connected[at]);
            join_all(cut.into_iter().map(|peer| self.probe(peer, next))).await;
        }
    }

    async fn probe(&self, peer: NodeId, next: Option<NodeId>) {
        let (group, until) = (GroupId::CONTROLLER, now() + PROBE_TIMEOUT);
        if let Some(via) = self.route(peer).or(next)
            && self
                .call_via((via, peer), group, FrameKind::Clock, Bytes::new(), until)
                .await
                .is_ok()
        {
            self.routes.write().insert(peer, via);
        } else if self.routes.write().remove(&peer).is_some() {
            self.lost_routes.notify();
        }
    }

    fn call_via(
        &self,
        (via, peer): (NodeId, NodeId),
        group: GroupId,
        kind: FrameKind,
        payload: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, Error>> {
        let timeout_ms = u32::try_from(deadline.saturating_duration_since(now()).as_millis())
            .unwrap_or(u32::MAX);
        let mut frame =
            Pieces::from(Envelope { origin: self.node, target: peer, timeout_ms, kind }.encode());
        if !payload.is_empty() {
            frame.push(payload);
        }
        let call = self.direct.call_vectored(via, group, FrameKind::Relay, frame, deadline);
        Box::pin(async move {
            let mut answer = call.await?;
            match answer.try_get_u8() {
                Ok(ANSWERED) => Ok(answer),
                _ => Err(Error::NoAnswer {
                    peer,
                    detail: String::from_utf8_lossy(&answer).into_owned(),
                }),
            }
        })
    }

    /// Serves a `FrameKind::Relay`: with `handler` at its target, and otherwise by passing it on once.
    pub fn serve(
        &self,
        handler: &impl Handler,
        from: NodeId,
        group: GroupId,
        frame: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
        let refuse = |why: String| ready(Err(PeerRefusal(why))).boxed();
        let Some(Envelope { origin, target, timeout_ms, kind }) = Envelope::decode(&frame) else {
            return refuse("malformed relay frame".to_owned());
        };
        if target == self.node {
            return handler.handle(origin, group, kind, frame.slice(ENVELOPE_BYTES..));
        }
        if origin != from || !self.direct.is_connected(target) {
            return refuse(format!("no route to {target}"));
        }
        let deadline = now() + Duration::from_millis(timeout_ms.into());
        let call = self.direct.call(target, group, FrameKind::Relay, frame, deadline);
        Box::pin(async move {
            let answer =
                |outcome: u8, body: &[u8]| Ok(Bytes::from([&[outcome][..], body].concat()));
            match call.await {
                Ok(body) => answer(ANSWERED, &body),
                // INV-5: the target may have served it.
                Err(Error::NoAnswer { detail, .. }) => answer(UNANSWERED, detail.as_bytes()),
                Err(Error::Unreachable { detail, .. } | Error::Refused { detail, .. }) => {
                    Err(PeerRefusal(detail))
                }
            }
        })
    }
}

impl Transport for RelayTransport {
    fn call(
        &self,
        to: NodeId,
        group: GroupId,
        kind: FrameKind,
        payload: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, Error>> {
        match self.route(to) {
            Some(via) => self.call_via((via, to), group, kind, payload, deadline),
            None => self.direct.call(to, group, kind, payload, deadline),
        }
    }

    fn set_cluster(&self, cluster_id: u128) {
        self.direct.set_cluster(cluster_id);
    }

    fn is_connected(&self, peer: NodeId) -> bool {
        self.direct.is_connected(peer) || self.is_relayed(peer)
    }

    fn is_relayed(&self, peer: NodeId) -> bool {
        self.route(peer).is_some()
    }

    fn next_disconnect(&self) -> BoxFuture<'static, ()> {
        select(self.direct.next_disconnect(), self.lost_routes.notified()).map(drop).boxed()
    }

    fn set_address(&self, peer: NodeId, address: &str) {
        self.direct.set_address(peer, address);
    }

    fn call_address(
        &self,
        address: &str,
        kind: FrameKind,
        payload: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, Error>> {
        self.direct.call_address(address, kind, payload, deadline)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;
    use tokio::time::timeout_at;

    use super::*;
    use crate::transport::PROTOCOL_VERSION;
    use crate::transport::frame::{HELLO_BYTES, Hello};
    use crate::transport::tests::tcp::{soon, transport_to};
    use crate::transport::transport_options::PeerOptions;

    #[tokio::test]
    async fn a_lost_connection_or_route_is_a_disconnect_and_a_failed_attempt_is_none() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (direct, _) = transport_to(listener.local_addr().unwrap(), PeerOptions::default());
        let relay = RelayTransport::new(NodeId(1), direct);
        let mut disconnect = relay.next_disconnect();
        for greets in [false, true] {
            let (mut socket, _) = listener.accept().await.unwrap();
            socket.read_exact(&mut [0; HELLO_BYTES]).await.unwrap();
            assert_eq!((&mut disconnect).now_or_never(), None);
            if greets {
                let hello = Hello { protocol: PROTOCOL_VERSION, node: 2, cluster_id: 0 };
                socket.write_all(&hello.encode()).await.unwrap();
            }
        }
        timeout_at(soon(), disconnect).await.unwrap();
        assert!(!relay.is_connected(NodeId(2)));

        relay.routes.write().insert(NodeId(3), NodeId(2));
        for expected in [Some(()), None] {
            let disconnect = relay.next_disconnect();
            relay.probe(NodeId(3), None).await;
            assert_eq!(disconnect.now_or_never(), expected);
        }
    }

    #[test]
    fn golden_bytes_and_malformed_envelopes() {
        let envelope = Envelope {
            origin: NodeId(1),
            target: NodeId(2),
            timeout_ms: 3,
            kind: FrameKind::Forward,
        };
        let bytes = envelope.encode();
        assert_eq!(bytes[..], [1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 6]);
        assert_eq!(Envelope::decode(&bytes), Some(envelope));
        assert_eq!(Envelope::decode(&bytes[1..]), None);
        assert_eq!(
            Envelope::decode(&Envelope { kind: FrameKind::Relay, ..envelope }.encode()),
            None
        );
    }
}
