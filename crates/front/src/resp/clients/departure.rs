//! Ends the connections of all data ports when the node stops or is cut off.
//!
//! A client passes a refusal to its application, but connects again when its connection ends. It then repeats the commands
//! that got no reply, or their whole pipeline. So a connection ends between pipelines wherever that is possible (INV-10).

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_base::runtime::clock::now;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::{Client, ClientType, Clients};
use crate::front_handle::Shutdown;
use crate::resp::sentinel::view::SentinelView;
use crate::resp::shared::{Resp, RespPortKind};

/// How often a stopping node looks for connections to close.
const CLOSE_INTERVAL: Duration = Duration::from_millis(20);
/// How often a node checks that it reaches the others. Two checks in a row must fail.
const PEER_CHECK_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(in crate::resp) struct ClientDeparture {
    /// The registry of all data ports. Set when they open.
    pub(in crate::resp) clients: OnceLock<Arc<Clients>>,
    /// Closes the data ports, and each of their connections once it is idle.
    pub(in crate::resp) stopping: CancellationToken,
    /// parking_lot: held briefly, never across an await.
    of_sentinel_clients: Mutex<CloseSignals>,
    working: TaskTracker,
}

#[derive(Debug)]
struct CloseSignals {
    when_idle: CancellationToken,
    at_once: CancellationToken,
}

/// Held by a connection until it has run its last command.
pub(in crate::resp) struct ServicePermit {
    pub(in crate::resp) close_when_idle: CancellationToken,
    /// Only for a Sentinel client.
    pub(in crate::resp) close_at_once: Option<CancellationToken>,
    _working: TaskTrackerToken,
}

impl Default for ClientDeparture {
    fn default() -> Self {
        let stopping = CancellationToken::new();
        let signals =
            CloseSignals { when_idle: stopping.child_token(), at_once: CancellationToken::new() };
        ClientDeparture {
            clients: OnceLock::new(),
            stopping,
            of_sentinel_clients: Mutex::new(signals),
            working: TaskTracker::new(),
        }
    }
}

impl ClientDeparture {
    /// `None` while the clients of this port should use another node.
    pub(in crate::resp) fn admit(&self, port: RespPortKind) -> Option<ServicePermit> {
        // Counted before the check, so that `close_all` misses no connection.
        let _working = self.working.token();
        let signals = (port == RespPortKind::SentinelData).then(|| self.of_sentinel_clients.lock());
        let when_idle = signals.as_ref().map_or(&self.stopping, |signals| &signals.when_idle);
        // Children, so that connections share no lock.
        (!when_idle.is_cancelled()).then(|| ServicePermit {
            close_when_idle: when_idle.child_token(),
            close_at_once: signals.as_ref().map(|signals| signals.at_once.child_token()),
            _working,
        })
    }

    /// Missing reports close only idle connections, because overload delays reports too. A running command is dropped
    /// only when the transport or Raft confirms the fault.
    pub(in crate::resp) fn follow(&self, view: &SentinelView) {
        let mut signals = self.of_sentinel_clients.lock();
        if view.is_cut_off {
            signals.when_idle.cancel();
        } else if signals.when_idle.is_cancelled() {
            signals.when_idle = self.stopping.child_token();
        }
        if view.is_cut_off_confirmed {
            std::mem::take(&mut signals.at_once).cancel();
        }
    }

    /// Closes the ports, and waits until no connection runs commands. The node must admit them until then.
    pub(in crate::resp) async fn close_all(&self, times: Shutdown) {
        self.stopping.cancel();
        self.working.close();
        let Some(clients) = self.clients.get() else { return };
        let began = now();
        while timeout(CLOSE_INTERVAL, self.working.wait()).await.is_err() {
            let waited = now() - began;
            clients.drain(|client| waited >= client.stop_grace(times));
            if waited >= times.drain + times.quiet {
                return tracing::warn!("stopping with running commands of Redis clients");
            }
        }
    }
}

/// Closes the connections that may write, once each time the node loses a majority of the nodes. Otherwise a client's kernel
/// would deliver old commands when the link returns (INV-4). Runs until the front end closes.
pub(in crate::resp) async fn close_when_cut_off(resp: Arc<Resp>) {
    let service = &resp.front.service;
    // `None` until the node has reached the others.
    let mut failed_checks: Option<u64> = None;
    while timeout(PEER_CHECK_INTERVAL, resp.cancel.cancelled()).await.is_err() {
        let table = service.table();
        let lost =
            table.nodes.keys().filter(|node| **node != resp.node && !service.is_connected(**node));
        if service.has_all_quorums() || 2 * lost.count() <= table.nodes.len() {
            failed_checks = (!table.slots.is_empty()).then_some(0);
            continue;
        }
        if resp.metrics.interruptions.is_recovering_from_stall() {
            continue;
        }
        failed_checks = failed_checks.map(|count| count + 1);
        if failed_checks == Some(2) {
            // Without replies: a library connects again after a close, but passes an error to its application.
            let (closed, _) = resp.clients.kill(Client::may_write_late, 0);
            if closed > 0 {
                tracing::warn!(
                    closed,
                    "cut off from most nodes: closed the connections of Redis clients"
                );
            }
        }
    }
}

impl Client {
    /// A connection from after the loss has shown that its link works.
    fn may_write_late(&self) -> bool {
        self.since.elapsed() > 2 * PEER_CHECK_INTERVAL
            && self.inspect(|state| {
                !state.readonly && !state.is_monitor && state.kind() != ClientType::PubSub
            })
    }

    /// How long a stopping node waits for the connection to become idle. After that, it closes between two batches.
    fn stop_grace(&self, times: Shutdown) -> Duration {
        let is_blocked = self.is_waiting();
        let state = self.state.lock();
        if is_blocked || state.blocked || state.is_monitor || state.kind() == ClientType::PubSub {
            Duration::ZERO
        } else if state.is_in_long_pipeline || state.buffers.output > 0 {
            times.drain
        } else {
            // Many callers share the connection, so that a command is always under way.
            times.quiet
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_commands_are_dropped_only_at_a_confirmed_cut_off() {
        let (clients, mut view) = (ClientDeparture::default(), SentinelView::default());
        let permit = clients.admit(RespPortKind::SentinelData).unwrap();
        view.is_cut_off = true;
        clients.follow(&view);
        assert!(
            permit.close_when_idle.is_cancelled()
                && !permit.close_at_once.as_ref().unwrap().is_cancelled()
        );
        assert!(clients.admit(RespPortKind::SentinelData).is_none());
        assert!(clients.admit(RespPortKind::Plain).is_some());
        view.is_cut_off_confirmed = true;
        clients.follow(&view);
        assert!(permit.close_at_once.as_ref().unwrap().is_cancelled());

        clients.follow(&SentinelView::default());
        assert!(
            !clients
                .admit(RespPortKind::SentinelData)
                .unwrap()
                .close_at_once
                .as_ref()
                .unwrap()
                .is_cancelled()
        );
        clients.stopping.cancel();
        clients.follow(&SentinelView::default());
        assert!(clients.admit(RespPortKind::SentinelData).is_none());
    }
}
