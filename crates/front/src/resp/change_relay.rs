//! Reads the change feed once for all Redis clients of a node, while any of them needs it.
//!
//! A change becomes invalidations and keyspace notifications. After a gap, the relay invalidates everything and closes the
//! subscribers of notifications. While the feed is late, it invalidates everything once in each `SILENCE_MAX`.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::task::guarded;
use raftcache_base::runtime::watch;
use raftcache_core::feed::{Effect, FeedEvent, Filter};
use raftcache_core::types::database::client_key;
use raftcache_core::types::{Error, Reason};
use raftcache_service::Execute;
use raftcache_service::feed::{WatchOptions, WatchStart, WatchUpdate};
use tokio_util::sync::CancellationToken;

use super::clients::Client;
use super::notifications::Notifications;
use super::tracking::{KeyChange, TrackingTable};

/// Between two progress marks, two checks of their age, and two attempts to open the feed.
const TICK: Duration = Duration::from_millis(250);
/// With one tick to notice it and two for a held invalidation, a cached value is stale for less than 2 s.
const SILENCE_MAX: Duration = Duration::from_secs(1);
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Changes that are relayed under one hold of the locks.
const EVENTS_PER_TURN: usize = 512;

pub(super) struct ChangeRelay {
    /// parking_lot: held for one command or one batch of changes. Locked before any client's state.
    pub(super) tracked: Mutex<TrackingTable>,
    /// The subscribers that can get notifications, by `Subscriber::id`. parking_lot: as `tracked`.
    listeners: Mutex<BTreeMap<u64, Arc<Client>>>,
    state: watch::Sender<RelayState>,
}

#[derive(Default)]
struct RelayState {
    /// By `FeedNeed`.
    demands: [usize; 2],
    /// The result of the last attempt to open the feed; `None` before it.
    opened: Option<Result<(), Error>>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum FeedNeed {
    /// Only while `notify-keyspace-events` is on.
    IfNotifying,
    Always,
}

/// Keeps the feed open until it is dropped.
pub(super) struct FeedDemand {
    pub(super) relay: Arc<ChangeRelay>,
    pub(super) need: FeedNeed,
    listener: Option<u64>,
}

impl FeedDemand {
    /// Lets a subscriber get notifications until this is dropped.
    pub(super) fn listen(mut self, subscriber: u64, client: &Arc<Client>) -> Self {
        self.relay.listeners.lock().insert(subscriber, Arc::clone(client));
        self.listener = Some(subscriber);
        self
    }

    pub(super) fn raise(&mut self, need: FeedNeed) {
        let mut other = self.relay.demand(self.need.max(need));
        std::mem::swap(&mut self.need, &mut other.need);
    }
}

impl Drop for FeedDemand {
    fn drop(&mut self) {
        if let Some(subscriber) = self.listener {
            self.relay.listeners.lock().remove(&subscriber);
        }
        self.relay.state.send_modify(|state| state.demands[self.need as usize] -= 1);
    }
}

impl ChangeRelay {
    pub(super) fn new(pubsub_bytes_max: usize, metrics: &Metrics) -> Arc<Self> {
        Arc::new(ChangeRelay {
            tracked: Mutex::new(TrackingTable::new(pubsub_bytes_max, metrics)),
            listeners: Mutex::default(),
            state: watch::Sender::new(RelayState::default()),
        })
    }

    pub(super) fn demand(self: &Arc<Self>, need: FeedNeed) -> FeedDemand {
        self.state.send_modify(|state| state.demands[need as usize] += 1);
        FeedDemand { relay: Arc::clone(self), need, listener: None }
    }

    pub(super) fn has_listeners(&self) -> bool {
        !self.listeners.lock().is_empty()
    }

    /// Waits until every later write will be relayed. The caller holds a demand.
    pub(super) async fn wait_open(&self, deadline: Instant) -> Result<(), Error> {
        let mut state = self.state.subscribe();
        let opened = async { state.wait_for(|it| it.opened.is_some()).await.ok()?.opened.clone() };
        let opened = tokio::time::timeout_at(deadline, opened).await.ok().flatten();
        opened.unwrap_or_else(|| Err(Reason::DeadlineBeforePropose.into()))
    }

    /// Waits up to `SILENCE_MAX` until every later write will be relayed. The caller holds a demand, and must stay correct
    /// without the feed: one lost shard must not keep clients out.
    pub(super) async fn wait_open_briefly(&self) {
        if let Err(error) = self.wait_open(now() + SILENCE_MAX).await {
            tracing::debug!(%error, "a Redis client continues without the change feed");
        }
    }

    /// Runs until `stop` is cancelled. A panic counts as a gap.
    pub(super) async fn serve(self: Arc<Self>, service: Arc<dyn Execute>, stop: CancellationToken) {
        loop {
            let run = pin!(stop.run_until_cancelled(self.run(&*service)));
            if guarded("resp change relay", run).await.is_some() {
                return;
            }
            self.state.send_modify(|state| state.opened = None);
            self.close_listeners(&*service);
            self.tracked.lock().reset_all();
            tokio::time::sleep(TICK).await;
        }
    }

    async fn run(&self, service: &dyn Execute) {
        while self.wait_for_need(service, true).await.is_some() {
            let fresh_at = Mutex::new(now());
            tokio::select! {
                biased;
                _ = self.wait_for_need(service, false) => {}
                () = self.bound_staleness(service, &fresh_at) => {}
                () = self.keep_open(service, &fresh_at) => {}
            }
        }
    }

    async fn wait_for_need(&self, service: &dyn Execute, wanted: bool) -> Option<()> {
        let (mut state, mut routing) = (self.state.subscribe(), service.broker()?.watch_routing());
        loop {
            let is_notifying = routing.borrow_and_update().keyspace_events.is_on();
            let mut is_needed = false;
            state.mark_unchanged();
            // In one step, so that no new demand relies on a feed that is about to close.
            self.state.send_if_modified(|state| {
                let [if_notifying, always] = state.demands;
                is_needed = always > 0 || is_notifying && if_notifying > 0;
                !is_needed && state.opened.take().is_some()
            });
            if is_needed == wanted {
                return Some(());
            }
            tokio::select! {
                biased;
                changed = state.changed() => changed.ok()?,
                changed = routing.changed() => changed.ok()?,
            }
        }
    }

    /// `fresh_at`: no client caches a value that was overwritten before this time.
    async fn bound_staleness(&self, service: &dyn Execute, fresh_at: &Mutex<Instant>) {
        let mut users_version = None;
        loop {
            tokio::time::sleep(TICK).await;
            let (mut tracked, mut fresh_at) = (self.tracked.lock(), fresh_at.lock());
            if now() >= *fresh_at + SILENCE_MAX {
                *fresh_at = now();
                tracked.reset_all();
            }
            tracked.release_overdue();
            let version = service.auth().version();
            if users_version.replace(version) != Some(version) {
                tracked.on_users_changed(service.auth());
            }
        }
    }

    async fn keep_open(&self, service: &dyn Execute, fresh_at: &Mutex<Instant>) {
        loop {
            let ended = self.read_feed(service, fresh_at).await;
            self.state.send_modify(|state| state.opened = Some(ended));
            self.close_listeners(service);
            tokio::time::sleep(TICK).await;
        }
    }

    /// Returns only with an error.
    async fn read_feed(
        &self,
        service: &dyn Execute,
        fresh_at: &Mutex<Instant>,
    ) -> Result<(), Error> {
        let mut options = WatchOptions::new(Filter::default(), WatchStart::Now);
        options.progress_interval = TICK;
        options.takes_large_groups = true;
        let began = now();
        let mut watch = service.watch(options, began, began + OPEN_TIMEOUT).await?;
        // For the clients that could not wait.
        *fresh_at.lock() = now();
        self.tracked.lock().reset_all();
        let had_failed = matches!(self.state.borrow().opened, Some(Err(_)));
        if had_failed || now() >= began + SILENCE_MAX {
            self.close_listeners(service);
        }
        self.state.send_modify(|state| state.opened = Some(Ok(())));
        loop {
            match watch.next().await? {
                WatchUpdate::Changes(events) => {
                    for part in events.chunks(EVENTS_PER_TURN) {
                        self.relay(service, part).await;
                        // Neither the subscribers nor the check of the feed's age may starve.
                        tokio::task::yield_now().await;
                    }
                }
                WatchUpdate::Progress { as_of } => {
                    let mut fresh_at = fresh_at.lock();
                    *fresh_at = as_of.max(*fresh_at);
                }
            }
        }
    }

    pub(super) async fn relay(&self, service: &dyn Execute, events: &[FeedEvent]) {
        let setting = self.has_listeners().then(|| service.table().keyspace_events);
        let setting = setting.filter(|setting| setting.is_on());
        let (auth, mut notifications) = (service.auth(), Notifications::default());
        {
            let mut tracked = self.tracked.lock();
            for event in events {
                match event {
                    FeedEvent::Change { effect: Effect::Key(effect), position } => {
                        let change = KeyChange::new(*position, effect);
                        tracked.on_change(client_key(&effect.key), change, auth);
                        if let Some(setting) = setting {
                            notifications.add(effect, setting);
                        }
                    }
                    FeedEvent::Change { effect: Effect::Flush { .. }, .. } => tracked.reset_all(),
                    FeedEvent::Resync { .. } | FeedEvent::Halted { .. } => {
                        tracked.reset_all();
                        self.close_listeners(service);
                    }
                    FeedEvent::ListingBegan { .. }
                    | FeedEvent::Listed(_)
                    | FeedEvent::ListingEnded { .. } => {}
                }
            }
        }
        let Notifications { messages, keys, .. } = notifications;
        if let Some(broker) = service.broker().filter(|_| !messages.is_empty()) {
            let allows = |at: usize, id| {
                self.listeners
                    .lock()
                    .get(&id)
                    .is_some_and(|client| client.may_read(auth, &keys[at]))
            };
            broker.publish_here(&messages, allows).await;
        }
    }

    /// Pub/sub has no message for a gap. Its clients know that they miss messages while they are disconnected.
    fn close_listeners(&self, service: &dyn Execute) {
        if service.table().keyspace_events.is_on() {
            let listeners = std::mem::take(&mut *self.listeners.lock());
            if !listeners.is_empty() {
                let subscribers = listeners.len();
                tracing::info!(
                    subscribers,
                    "closed subscribers that missed keyspace notifications"
                );
            }
            listeners.values().for_each(|client| client.closing.cancel());
        }
    }
}
