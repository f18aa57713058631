//! One watch: visits its shards in rounds, and reports its progress between them.

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::watch;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::feed::{
    Cursor, FeedEvent, Reader, ReaderOptions, ResyncReason, Topology, TreeReply, TreeRequest,
};
use raftcache_core::types::{Error, GroupId, NodeId, Outcome, Reason, ShardId, SlotSet};
use tokio::sync::{Notify, OwnedSemaphorePermit};
use tokio::time::{sleep_until, timeout_at};

use super::hub::FeedHub;
use super::shard_watch::{ShardEvents, ShardWatch};
use super::tail::CONFIRM_INTERVAL;
use super::tail_state::WatchInterest;
use super::watch_options::{WatchOptions, WatchStart};

const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(250);
const PROGRESS_INTERVAL_MAX: Duration = Duration::from_secs(3600);
/// Attempts in each interval while progress is overdue.
const PROGRESS_ATTEMPTS: u32 = 5;

/// One message of a watch.
#[derive(Clone, Debug)]
pub enum WatchUpdate {
    /// Never empty. An atomic group is never split over updates.
    Changes(Vec<FeedEvent>),
    /// Earlier updates hold every write that was acknowledged before this instant, or a `Resync` for it.
    Progress { as_of: Instant },
}

/// An open watch. It reads only during `next`, so a slow caller delays no write and no other watch.
pub struct FeedWatch {
    hub: Arc<FeedHub>,
    reader: Reader,
    reader_options: ReaderOptions,
    interest: Arc<WatchInterest>,
    tables: watch::Receiver<Arc<RoutingTable>>,
    /// The table of this round.
    table: Arc<RoutingTable>,
    shards: BTreeMap<ShardId, ShardWatch>,
    /// The shards that this round has not visited yet.
    round: Vec<ShardId>,
    /// The reader absorbed a reply in this round, and may have new requests.
    has_advanced: bool,
    is_last_round: bool,
    /// The replica whose ring was read for the last reply.
    source: Option<(NodeId, GroupId)>,
    progress_interval: Duration,
    /// When all shards are next asked for their positions.
    progress_at: Instant,
    is_progress_due: bool,
    /// The last reported progress. Invariant: only grows.
    as_of: Option<Instant>,
    /// When a watch that lists resumed, until its progress has passed that instant. Older progress is withheld. A new
    /// listing needs no such wait, because it starts at the leaders' positions.
    resumed_at: Option<Instant>,
    permit: Arc<OwnedSemaphorePermit>,
}

impl FeedWatch {
    /// A watch from now returns once every slot has a confirmed position. Others return at once.
    pub(crate) async fn open(
        hub: &Arc<FeedHub>,
        options: WatchOptions,
        deadline: Instant,
    ) -> Result<Self, Error> {
        Self::start(hub, Arc::new(hub.admit()?), options, deadline).await
    }

    /// Starts again with other options. The watch keeps its place among `feed.watchers_max`.
    ///
    /// # Errors
    /// A shard did not answer by the deadline.
    pub async fn restart(&mut self, options: WatchOptions, deadline: Instant) -> Result<(), Error> {
        *self = Self::start(&self.hub, Arc::clone(&self.permit), options, deadline).await?;
        Ok(())
    }

    async fn start(
        hub: &Arc<FeedHub>,
        permit: Arc<OwnedSemaphorePermit>,
        options: WatchOptions,
        deadline: Instant,
    ) -> Result<Self, Error> {
        let mut watch = FeedWatch::new(hub, permit, &options);
        let is_from_now = matches!(options.start, WatchStart::Now) && !options.list;
        while is_from_now && !watch.reader.is_started() {
            // Updates of the shards that started first precede the watch, and are dropped.
            match timeout_at(deadline, watch.step()).await {
                Ok(update) => drop(update?),
                Err(_) => return Err(watch.start_error()),
            }
        }
        (watch.as_of, watch.progress_at) = (None, now());
        Ok(watch)
    }

    fn new(hub: &Arc<FeedHub>, permit: Arc<OwnedSemaphorePermit>, options: &WatchOptions) -> Self {
        let table = Arc::clone(&hub.table.borrow());
        let (filter, reader_options) = (options.filter.clone(), options.reader_options());
        let slots = options.slots.intersection(&filter.slots());
        let reader = match &options.start {
            WatchStart::Now => Reader::new(table.cluster_id, slots.clone(), reader_options.clone()),
            WatchStart::Cursor(cursor) => {
                Reader::resume(table.cluster_id, slots.clone(), cursor, reader_options.clone())
            }
        };
        let resumes_listing = options.list && matches!(options.start, WatchStart::Cursor(_));
        let outage = options.ends_on_outage.then(OnceLock::new);
        hub.metrics.watchers.inc();
        FeedWatch {
            hub: Arc::clone(hub),
            reader,
            reader_options,
            interest: Arc::new(WatchInterest { filter, slots, wake: Notify::new(), outage }),
            tables: hub.table.clone(),
            table,
            shards: BTreeMap::new(),
            round: Vec::new(),
            has_advanced: true,
            is_last_round: false,
            source: None,
            progress_interval: options
                .progress_interval
                .clamp(PROGRESS_INTERVAL_MIN, PROGRESS_INTERVAL_MAX),
            progress_at: now(),
            is_progress_due: false,
            as_of: None,
            resumed_at: resumes_listing.then(now),
            permit,
        }
    }

    fn start_error(&self) -> Error {
        let detail = match self.shards.values().find_map(|shard| shard.error.as_ref()) {
            // gRPC libraries do not retry its status, although the caller may have set no deadline.
            Some(error) if error.reason == Reason::DeadlineBeforePropose => error.to_string(),
            Some(error) if error.outcome() == Outcome::Rejected => return error.clone(),
            Some(error) => error.to_string(),
            None => "the watch did not start before the deadline".to_owned(),
        };
        Reason::ReadFailed { detail }.into()
    }

    /// Waits for the next update. While a shard is unreachable, it retries and reports no progress. Cancel safe.
    ///
    /// # Errors
    /// `Stopping` once the node stops. A last `Progress` precedes it, unless the watch is catching up.
    /// With `ends_on_outage`, also `NoQuorum` or `NoLeader`.
    pub async fn next(&mut self) -> Result<WatchUpdate, Error> {
        loop {
            if let Some(update) = self.step().await? {
                return Ok(update);
            }
        }
    }

    /// Resumes after the last update that `next` returned.
    pub fn cursor(&self) -> Cursor {
        self.reader.cursor()
    }

    /// Whether a watch that lists has listed every slot, and has returned every write that was acknowledged before it
    /// opened.
    pub fn is_synced(&self) -> bool {
        self.resumed_at.is_none()
            && self.reader.is_started()
            && self.cursor().listing_slots().is_empty()
    }

    /// Reads a page of a large collection in the last `Changes`.
    ///
    /// # Errors
    /// The replica that served those changes is unreachable.
    pub async fn read_tree(&self, request: &TreeRequest) -> Result<TreeReply, Error> {
        let Some((node, group)) = self.source else { return Ok(TreeReply::Gone) };
        self.hub.feeds.read_tree(node, group, request).await
    }

    /// Continues from an earlier cursor. The slots in `relist` get a `Resync`.
    pub fn rewind(&mut self, before: &Cursor, relist: &SlotSet) {
        let (slots, options) = (self.interest.slots.clone(), self.reader_options.clone());
        self.reader = Reader::resume(self.table.cluster_id, slots, before, options);
        self.reader.resync(relist, ResyncReason::TooOld);
        self.shards.clear();
        self.round.clear();
        self.has_advanced = true;
    }

    /// Visits one shard, or ends the round. Never awaits after the reader has advanced, which makes it cancel safe.
    async fn step(&mut self) -> Result<Option<WatchUpdate>, Error> {
        if let Some(shard) = self.round.pop() {
            let Some((events, node)) = self.visit(shard) else { return Ok(None) };
            self.has_advanced = true;
            self.source = node.map(|node| (node, GroupId::of_shard(shard)));
            self.note_events(&events);
            return Ok((!events.is_empty()).then_some(WatchUpdate::Changes(events)));
        }
        if let Some(as_of) = self.take_progress() {
            return Ok(Some(WatchUpdate::Progress { as_of }));
        }
        if self.is_last_round {
            return Err(Reason::Stopping.into());
        }
        if let Some(error) = self.interest.outage.as_ref().and_then(OnceLock::get) {
            return Err(error.clone());
        }
        if take(&mut self.has_advanced) {
            self.begin_round();
            // A listing of the local replica never waits.
            tokio::task::yield_now().await;
        } else {
            self.wait().await;
            self.begin_round();
        }
        Ok(None)
    }

    async fn wait(&mut self) {
        let retries = self.shards.values().filter_map(|shard| shard.retry_at);
        let until = retries.fold(self.progress_at, Instant::min);
        tokio::select! {
            biased;
            () = self.interest.wake.notified() => {}
            () = self.hub.stopping.cancelled() => {}
            Ok(()) = self.tables.changed() => {}
            () = sleep_until(until) => {}
        }
    }

    fn begin_round(&mut self) {
        let (table, at) = (Arc::clone(&self.tables.borrow_and_update()), now());
        self.is_last_round = self.hub.stopping.is_cancelled();
        let asks_progress = self.is_last_round || at >= self.progress_at;
        if asks_progress {
            self.is_progress_due = true;
            let pause = self.progress_interval / PROGRESS_ATTEMPTS;
            // A resumed listing waits for the tails' next confirmations, so it asks as often as they confirm.
            self.progress_at = at + self.resumed_at.map_or(pause, |_| pause.min(CONFIRM_INTERVAL));
        }
        self.round = self.reader.shards(&*table);
        self.round.sort_unstable();
        self.shards.retain(|id, shard| {
            let retries = shard.retry_at.take_if(|retry_at| *retry_at <= at).is_some();
            shard.wants_position |= retries || asks_progress || table.epoch != self.table.epoch;
            self.round.binary_search(id).is_ok()
                && Topology::generation(&*table, *id) == Some(shard.generation())
        });
        self.table = table;
    }

    fn visit(&mut self, id: ShardId) -> Option<ShardEvents> {
        if let Some(shard) = self.shards.get_mut(&id).filter(|shard| shard.is_reading()) {
            return shard.finish_read(&mut self.reader);
        }
        let request = self.reader.request(id, &*self.table)?;
        let subscribe =
            || ShardWatch::new(self.hub.subscribe(id, request.generation, &self.interest));
        let shard = self.shards.entry(id).or_insert_with(subscribe);
        assert_eq!(shard.generation(), request.generation, "both come from the round's table");
        shard.read(&mut self.reader, request)
    }

    /// Counts the events, and withholds the progress of slots that start again or stop.
    fn note_events(&mut self, events: &[FeedEvent]) {
        let mut changes = 0;
        for event in events {
            if let FeedEvent::Resync { reason, .. } = event {
                self.hub.metrics.resyncs.with_label_values(&[reason.name()]).inc();
            }
            match event {
                FeedEvent::Change { .. } | FeedEvent::Listed(_) => changes += 1,
                FeedEvent::ListingEnded { .. } => self.progress_at = now(),
                FeedEvent::Resync { slots, .. }
                | FeedEvent::Halted { slots, .. }
                | FeedEvent::ListingBegan { slots } => {
                    for shard in self.shards.values_mut() {
                        let stale =
                            shard.delivered.take_if(|(covered, _)| covered.intersects(slots));
                        shard.wants_position |= stale.is_some();
                    }
                }
            }
        }
        self.hub.metrics.events.inc_by(changes);
    }

    /// The progress to report, if it is due and covers every slot.
    fn take_progress(&mut self) -> Option<Instant> {
        if !self.is_progress_due {
            return None;
        }
        let delivered = || self.shards.values().filter_map(|shard| shard.delivered.as_ref());
        let as_of = delivered().map(|(_, as_of)| *as_of).min()?;
        if Some(as_of) <= self.as_of.max(self.resumed_at) && !self.is_last_round {
            return None;
        }
        let mut missing = self.interest.slots.clone();
        delivered().for_each(|(slots, _)| missing.remove_all(slots));
        if !missing.is_empty() {
            return None;
        }
        (self.is_progress_due, self.progress_at) = (false, now() + self.progress_interval);
        self.resumed_at.take_if(|resumed_at| *resumed_at < as_of);
        self.as_of = self.as_of.max(Some(as_of));
        self.as_of
    }
}

impl Drop for FeedWatch {
    fn drop(&mut self) {
        self.hub.metrics.watchers.dec();
    }
}
