//! What the monitor shares with the connections of `listen.sentinel` and `listen.resp_sentinel`.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use raftcache_base::auth::Authenticator;
use raftcache_base::runtime::watch;
use raftcache_core::redis::sentinel_events::is_master_name;
use raftcache_core::types::NodeId;
use raftcache_core::types::limits::{SENTINEL_NAMES_MAX, SENTINEL_WORD_BYTES_MAX};
use tokio::sync::{Notify, Semaphore, broadcast};
use tokio_util::sync::CancellationToken;

use super::Sentinel;
use super::address_names::{AddressNames, ClientMasterNames};
use super::events::SentinelChange;
use super::view::{AGREEMENT_WAIT, SentinelView};
use crate::front_handle::Shutdown;
use crate::resp::clients::departure::ClientDeparture;

/// A subscriber that is this many changes behind is closed.
const CHANGES_MAX: usize = 32;
/// Large replies that may wait for their clients. They count in the reply budget of the data ports.
const LARGE_REPLIES_MAX: usize = 4;

/// Its locks are parking_lot's: held briefly, never across an await.
#[derive(Debug)]
pub(in crate::resp) struct SentinelPortState {
    pub(in crate::resp) views: watch::Sender<Arc<SentinelView>>,
    pub(in crate::resp) events: broadcast::Sender<Arc<SentinelChange>>,
    /// Checks `sentinel.password`, if there is one.
    pub(in crate::resp) auth: OnceLock<Authenticator>,
    pub(in crate::resp) large_replies: Semaphore,
    /// Cancelled while the node is cut off. Ends the connections of the Sentinel port.
    pub(in crate::resp) cut_off: Mutex<CancellationToken>,
    pub(in crate::resp) departure: ClientDeparture,
    /// `listen.resp_sentinel`, if the node has it.
    pub(super) data_port: OnceLock<u16>,
    pub(in crate::resp) address_names: Mutex<AddressNames>,
    /// The master names that clients have asked any node for.
    pub(super) names: Mutex<BTreeSet<String>>,
    /// Wakes the monitor before its time.
    pub(super) changed: Notify,
}

impl Default for SentinelPortState {
    fn default() -> Self {
        SentinelPortState {
            views: watch::Sender::new(Arc::default()),
            events: broadcast::Sender::new(CHANGES_MAX),
            auth: OnceLock::new(),
            large_replies: Semaphore::new(LARGE_REPLIES_MAX),
            cut_off: Mutex::default(),
            departure: ClientDeparture::default(),
            data_port: OnceLock::new(),
            address_names: Mutex::default(),
            names: Mutex::default(),
            changed: Notify::new(),
        }
    }
}

impl SentinelPortState {
    pub(in crate::resp) fn view(&self) -> Arc<SentinelView> {
        Arc::clone(&self.views.borrow())
    }

    /// Makes sure that a client gets the events of a name that it has asked for.
    pub(in crate::resp) fn on_asked(&self, name: &str, client: &mut ClientMasterNames) {
        self.learn_name(name);
        if name.len() <= SENTINEL_WORD_BYTES_MAX && !self.names.lock().contains(name) {
            client.add(name);
        }
    }

    /// Has all nodes publish their events under this name too. No name replaces another: a client may ask once and
    /// listen for months, and anybody may ask.
    pub(super) fn learn_name(&self, name: &str) {
        let mut names = self.names.lock();
        if names.len() < SENTINEL_NAMES_MAX
            && name.len() <= SENTINEL_WORD_BYTES_MAX
            && is_master_name(name.as_bytes())
            && names.insert(name.to_owned())
        {
            self.changed.notify_one();
            if names.len() == SENTINEL_NAMES_MAX {
                tracing::warn!("too many master names: further ones are not shared between nodes");
            }
        }
    }
}

impl Sentinel {
    /// Moves the Redis clients of the stopping node `own` to other nodes. The node must still admit their commands.
    pub async fn move_clients(&self, own: NodeId, times: Shutdown) {
        let mut views = self.port.views.subscribe();
        let replaced = async {
            while self.port.view().awaits_successor(own) && views.changed().await.is_ok() {}
        };
        if self.port.data_port.get().is_some()
            && tokio::time::timeout(times.hand_over.min(AGREEMENT_WAIT), replaced).await.is_err()
        {
            tracing::debug!("stopping as the master of Sentinel clients");
        }
        self.port.departure.close_all(times).await;
    }
}
