//! Ends the connections of `listen.resp_sentinel` when the node stops or is cut off.
//!
//! A Sentinel client passes a refusal to its application, but moves to another node when its connection ends. It then
//! repeats the commands that got no reply. So a connection ends between commands wherever that is possible.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use raftcache_core::types::NodeId;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::Sentinel;
use super::view::{AGREEMENT_WAIT, SentinelView};
use crate::front_handle::Shutdown;
use crate::resp::clients::Clients;

#[derive(Debug, Default)]
pub(in crate::resp) struct SentinelDataClients {
    /// The registry of all data ports, and the number of this one. Unset if the node has no such port.
    pub(super) port: OnceLock<(Arc<Clients>, u16)>,
    /// parking_lot: held briefly, never across an await.
    signals: Mutex<CloseSignals>,
    working: TaskTracker,
}

#[derive(Debug, Default)]
struct CloseSignals {
    when_idle: CancellationToken,
    at_once: CancellationToken,
    is_stopping: bool,
}

/// Held by a connection until it has run its last command.
pub(in crate::resp) struct SentinelDataPermit {
    pub(in crate::resp) close_when_idle: CancellationToken,
    pub(in crate::resp) close_at_once: CancellationToken,
    _working: TaskTrackerToken,
}

impl SentinelDataClients {
    /// `None` while clients should use another node.
    pub(in crate::resp) fn admit(&self) -> Option<SentinelDataPermit> {
        let signals = self.signals.lock();
        // Children, so that connections share no lock.
        (!signals.when_idle.is_cancelled()).then(|| SentinelDataPermit {
            close_when_idle: signals.when_idle.child_token(),
            close_at_once: signals.at_once.child_token(),
            _working: self.working.token(),
        })
    }

    pub(super) fn follow(&self, view: &SentinelView) {
        let mut signals = self.signals.lock();
        if view.is_cut_off {
            signals.when_idle.cancel();
        } else if signals.when_idle.is_cancelled() && !signals.is_stopping {
            signals.when_idle = CancellationToken::new();
        }
        if view.is_cut_off_confirmed {
            std::mem::take(&mut signals.at_once).cancel();
        }
    }

    fn stop(&self) {
        let mut signals = self.signals.lock();
        signals.is_stopping = true;
        signals.when_idle.cancel();
        self.working.close();
    }
}

impl Sentinel {
    /// Moves the Sentinel clients of the stopping node `own` to other nodes. The node must still admit their commands.
    pub async fn move_clients(&self, own: NodeId, times: Shutdown) {
        let data = &self.port.data_clients;
        let Some((clients, port)) = data.port.get() else { return };
        let mut views = self.port.views.subscribe();
        let replaced = async {
            while self.port.view().awaits_successor(own) && views.changed().await.is_ok() {}
        };
        if timeout(times.hand_over.min(AGREEMENT_WAIT), replaced).await.is_err() {
            tracing::debug!("stopping as the master of Sentinel clients");
        }
        data.stop();
        if timeout(times.quiet, data.working.wait()).await.is_err() {
            // Blocked clients, subscribers, and clients that always have a command under way.
            clients.drain(|client| client.is_at_port(*port));
            if timeout(times.drain, data.working.wait()).await.is_err() {
                tracing::debug!("stopping with running commands of Sentinel clients");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_commands_are_dropped_only_at_a_confirmed_cut_off() {
        let (clients, mut view) = (SentinelDataClients::default(), SentinelView::default());
        let permit = clients.admit().unwrap();
        view.is_cut_off = true;
        clients.follow(&view);
        assert!(permit.close_when_idle.is_cancelled() && !permit.close_at_once.is_cancelled());
        assert!(clients.admit().is_none());
        view.is_cut_off_confirmed = true;
        clients.follow(&view);
        assert!(permit.close_at_once.is_cancelled());

        clients.follow(&SentinelView::default());
        assert!(!clients.admit().unwrap().close_at_once.is_cancelled());
        clients.stop();
        clients.follow(&SentinelView::default());
        assert!(clients.admit().is_none());
    }
}
