//! Counts the frames of a node, and lets a test tamper with them.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use raftcache_base::runtime::clock::Instant;
use raftcache_base::transport::{self, FrameKind, SharedTransport, Transport};
use raftcache_core::types::{GroupId, NodeId};

/// What becomes of a frame on its way out.
pub enum Tapped {
    Pass,
    /// Sent twice; the caller hears the second answer.
    Twice,
    Replace(Bytes),
    /// It is lost: no answer.
    Lose,
}

type Tap = Box<dyn FnMut(NodeId, FrameKind, &Bytes) -> Tapped + Send>;

#[derive(Clone, Copy, Default, Debug)]
pub struct Calls {
    pub calls: u64,
    pub in_flight: u64,
    pub in_flight_max: u64,
}

/// Counts calls by receiver and kind.
#[derive(Clone, Default)]
pub struct Wire {
    calls: Arc<Mutex<BTreeMap<(NodeId, u8), Calls>>>,
    tap: Arc<Mutex<Option<Tap>>>,
}

impl Wire {
    pub fn calls(&self, to: NodeId, kind: FrameKind) -> Calls {
        self.calls.lock().get(&(to, kind.tag())).copied().unwrap_or_default()
    }

    pub fn calls_to(&self, to: NodeId) -> u64 {
        self.calls.lock().iter().filter(|((n, _), _)| *n == to).map(|(_, c)| c.calls).sum()
    }

    pub fn tap(&self, tap: impl FnMut(NodeId, FrameKind, &Bytes) -> Tapped + Send + 'static) {
        *self.tap.lock() = Some(Box::new(tap));
    }

    pub fn untap(&self) {
        *self.tap.lock() = None;
    }
}

pub struct WiredTransport {
    pub inner: SharedTransport,
    pub wire: Wire,
}

impl std::fmt::Debug for WiredTransport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.inner.fmt(f)
    }
}

impl Transport for WiredTransport {
    fn call(
        &self,
        to: NodeId,
        group: GroupId,
        kind: FrameKind,
        payload: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, transport::Error>> {
        let key = (to, kind.tag());
        {
            let mut calls = self.wire.calls.lock();
            let entry = calls.entry(key).or_default();
            entry.calls += 1;
            entry.in_flight += 1;
            entry.in_flight_max = entry.in_flight_max.max(entry.in_flight);
        }
        let tapped = match self.wire.tap.lock().as_mut() {
            Some(tap) => tap(to, kind, &payload),
            None => Tapped::Pass,
        };
        let answer = match tapped {
            Tapped::Pass => self.inner.call(to, group, kind, payload, deadline),
            Tapped::Replace(payload) => self.inner.call(to, group, kind, payload, deadline),
            Tapped::Twice => {
                let first = self.inner.call(to, group, kind, payload.clone(), deadline);
                let second = self.inner.call(to, group, kind, payload, deadline);
                async move { futures_util::join!(first, second).1 }.boxed()
            }
            Tapped::Lose => async move {
                tokio::time::sleep_until(deadline).await;
                let detail = "lost by the test".to_owned();
                Err(transport::Error::NoAnswer { peer: to, detail })
            }
            .boxed(),
        };
        let counted = InFlight { calls: Arc::clone(&self.wire.calls), key };
        async move {
            let _counted = counted;
            answer.await
        }
        .boxed()
    }

    fn is_connected(&self, peer: NodeId) -> bool {
        self.inner.is_connected(peer)
    }

    fn set_address(&self, peer: NodeId, address: &str) {
        self.inner.set_address(peer, address);
    }

    fn call_address(
        &self,
        address: &str,
        kind: FrameKind,
        payload: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, transport::Error>> {
        self.inner.call_address(address, kind, payload, deadline)
    }
}

struct InFlight {
    calls: Arc<Mutex<BTreeMap<(NodeId, u8), Calls>>>,
    key: (NodeId, u8),
}

impl Drop for InFlight {
    fn drop(&mut self) {
        if let Some(entry) = self.calls.lock().get_mut(&self.key) {
            entry.in_flight -= 1;
        }
    }
}
