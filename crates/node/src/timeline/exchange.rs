//! Copies events and history between nodes. They travel in status frames.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use raftcache_base::metrics::counter_history::HistoryPage;
use raftcache_base::metrics::event_log::ClusterEvent;
use raftcache_base::runtime::clock::now;
use raftcache_base::transport::{FrameKind, PeerRefusal, Transport as _};
use raftcache_core::types::{GroupId, NodeId};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::peers;
use crate::host::Host;

/// Begins the payload. Events in JSON follow; without them, the sender asks for a `TimelineCopy`.
pub(crate) const TAG: &[u8] = b"timeline";
const SEND_INTERVAL: Duration = Duration::from_millis(250);
const SEND_TIMEOUT: Duration = Duration::from_secs(1);
const COPY_INTERVAL: Duration = Duration::from_millis(500);
const COPY_TIMEOUT: Duration = Duration::from_secs(10);
/// More than one, because a peer may have just started too.
const COPIES: usize = 4;

#[derive(Serialize, Deserialize)]
struct TimelineCopy {
    events: Vec<ClusterEvent>,
    history: HistoryPage,
}

/// Answers a frame. `payload` is the part after `TAG`.
pub(crate) fn serve(host: &Host, payload: &[u8]) -> Result<Bytes, PeerRefusal> {
    let refused = |error: serde_json::Error| PeerRefusal(error.to_string());
    if payload.is_empty() {
        let history = host.metrics.history.page(host.clock.wall_ms());
        let copy = TimelineCopy { events: host.metrics.events.since(0), history };
        return serde_json::to_vec(&copy).map(Bytes::from).map_err(refused);
    }
    host.metrics.events.merge(serde_json::from_slice(payload).map_err(refused)?);
    Ok(Bytes::new())
}

/// `None` if the call failed. Callers try again in their next round.
async fn call(host: &Host, peer: NodeId, payload: &[u8], timeout: Duration) -> Option<Bytes> {
    let (payload, deadline) = (Bytes::from([TAG, payload].concat()), now() + timeout);
    let answer = host.relay.call(peer, GroupId::CONTROLLER, FrameKind::Status, payload, deadline);
    answer.await.inspect_err(|error| tracing::debug!(%peer, %error, "events not exchanged")).ok()
}

/// Fetches the events and samples from before this node's start.
pub(super) async fn copy_from_peers(host: &Host) {
    let (mut answered, mut copies) = (BTreeSet::new(), 0);
    loop {
        sleep(COPY_INTERVAL).await;
        for peer in &peers::connected(host) - &answered {
            let Some(answer) = call(host, peer, &[], COPY_TIMEOUT).await else { continue };
            answered.insert(peer);
            let Ok(copy) = serde_json::from_slice::<TimelineCopy>(&answer) else { continue };
            host.metrics.events.merge(copy.events);
            host.metrics.history.prepend(copy.history, host.clock.wall_ms());
            copies += 1;
            if copies == COPIES {
                return;
            }
        }
    }
}

/// Sends changed events to all peers. These include other nodes' events, because their origin may have died meanwhile.
#[derive(Default)]
pub(super) struct EventSender {
    /// The revision of this node's log that each peer has received.
    received: BTreeMap<NodeId, u64>,
}

impl EventSender {
    pub(super) async fn run(&mut self, host: &Host) {
        loop {
            sleep(peers::paced(host, SEND_INTERVAL)).await;
            self.send(host).await;
        }
    }

    pub(super) async fn send(&mut self, host: &Host) {
        let (log, peers) = (&host.metrics.events, peers::connected(host));
        self.received.retain(|peer, _| peers.contains(peer));
        let (revision, mut calls) = (log.revision(), Vec::new());
        for peer in peers {
            let received = self.received.get(&peer).copied().unwrap_or(0);
            if received < revision {
                let events = serde_json::to_vec(&log.since(received)).expect("events are JSON");
                calls.push(async move {
                    call(host, peer, &events, SEND_TIMEOUT).await.map(|_| (peer, revision))
                });
            }
        }
        let acknowledged = join_all(calls).await;
        self.received.extend(acknowledged.into_iter().flatten());
    }
}
