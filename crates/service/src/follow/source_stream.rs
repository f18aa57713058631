//! The source's side of the link: turns a watch into messages. It waits for no acknowledgement.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::cluster::follow_config::is_source_addr;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::feed::{Cursor, Detail, FeedEvent, Filter, TreeReply, TreeRequest};
use raftcache_core::text::units::time::millis;
use raftcache_core::types::validate::invalid;
use raftcache_core::types::{Error, Reason, RoutingEpoch, Slot, SlotSet};
use raftcache_raft::replication::send_rate::SendRate;
use tokio::time::timeout_at;

use super::link_format::{
    CHUNK_BYTES_MAX, LinkMessage, LinkRequest, LinkStep, SourceIdentity, trees, work_bytes,
};
use crate::api::Execute;
use crate::feed::{FeedWatch, WatchOptions, WatchStart, WatchUpdate};

const OPEN_TIMEOUT: Duration = Duration::from_secs(3);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// A step gathers events for this long, or up to `STEP_BYTES`: each one costs a cursor and a log entry.
const LINGER: Duration = Duration::from_millis(20);
const STEP_BYTES: usize = 128 * 1024;
/// The stream ends after this long without progress. This node may be cut off from a shard that another node reaches.
const WITHOUT_PROGRESS_MAX: Duration = Duration::from_secs(30);

/// The chunks of a `Replicate` stream.
pub type Replication = BoxStream<'static, Result<Bytes, Error>>;

/// See `Admin::replicate`.
pub(crate) fn replicate(service: Arc<dyn Execute>, request: Bytes) -> Result<Replication, Error> {
    let request =
        LinkRequest::decode(request).map_err(|error| invalid("request", error.to_string()))?;
    let (mut source, greeted) = (identity(&service.table())?, now());
    let own = service.table().nodes.get(&service.status().node).map(|of| of.resp_addr.clone());
    source.redis_addr = own.filter(|addr| is_source_addr(addr));
    // At least one chunk a second, or the follower would take the link for silent.
    let rate = SendRate::new(request.bytes_per_second.max(CHUNK_BYTES_MAX as u64));
    let has_feed = !request.slots.is_empty() && request.cursor.cluster_id() == source.cluster_id;
    let opened = has_feed.then(|| SourceStream::open(service, request, greeted));
    let feed =
        stream::iter(opened).then(|opened| opened).map_ok(SourceStream::messages).try_flatten();
    let messages = stream::iter([Ok(LinkMessage::Greeting(source))]).chain(feed.boxed());
    let chunks =
        messages.map_ok(|message| stream::iter(message.chunks()).map(Ok::<_, Error>)).try_flatten();
    let limited = chunks.and_then(move |chunk| {
        let rate = rate.clone();
        async move {
            rate.pass(chunk.len()).await;
            Ok(chunk)
        }
    });
    Ok(limited.boxed())
}

/// A follower is no source: it may be emptied for a new copy, and two clusters could follow each other.
fn identity(table: &RoutingTable) -> Result<SourceIdentity, Error> {
    let version_epoch =
        table.shards.values().map(|of| of.version_epoch).max().ok_or(Reason::NotReady)?;
    match &table.follow.role.source {
        None => {
            Ok(SourceIdentity { cluster_id: table.cluster_id, version_epoch, redis_addr: None })
        }
        Some(source) => {
            Err(invalid("source", format!("is itself a follower of {}", source.grpc_addrs())))
        }
    }
}

struct SourceStream {
    service: Arc<dyn Execute>,
    watch: FeedWatch,
    greeted: Instant,
    ends: Instant,
    /// The cursor of the last step.
    sent: Cursor,
    /// The events and the progress of the next step.
    events: Vec<FeedEvent>,
    as_of: Option<Instant>,
    /// The collections that precede that step, each with its next page.
    trees: VecDeque<(Slot, TreeRequest)>,
    /// Slots to list again. A second rewind must not forget those of the first.
    gone: SlotSet,
    /// Libraries are sent if they changed after this epoch: first the request's, then that of the last ones sent.
    libraries_after: RoutingEpoch,
    /// See `LinkRequest::has_kept_keys`.
    has_kept_keys: bool,
}

impl SourceStream {
    async fn open(
        service: Arc<dyn Execute>,
        request: LinkRequest,
        greeted: Instant,
    ) -> Result<Self, Error> {
        let LinkRequest { slots, cursor: sent, libraries_after, has_kept_keys, .. } = request;
        let filter = Filter { detail: Detail::Deltas, ..Filter::default() };
        let options = WatchOptions {
            slots,
            list: true,
            halt_on_loss: true,
            progress_interval: PROGRESS_INTERVAL,
            ..WatchOptions::new(filter, WatchStart::Cursor(sent.clone()))
        };
        let watch = service.watch(options, greeted, now() + OPEN_TIMEOUT).await?;
        let (ends, events, trees) = (now() + WITHOUT_PROGRESS_MAX, Vec::new(), VecDeque::new());
        Ok(SourceStream {
            service,
            watch,
            greeted,
            ends,
            sent,
            events,
            as_of: None,
            trees,
            gone: SlotSet::empty(),
            libraries_after,
            has_kept_keys,
        })
    }

    fn messages(self) -> BoxStream<'static, Result<LinkMessage, Error>> {
        let next = |mut this: Self| async move {
            Ok(this.next_message().await?.map(|message| (message, this)))
        };
        stream::try_unfold(self, next).boxed()
    }

    async fn next_message(&mut self) -> Result<Option<LinkMessage>, Error> {
        loop {
            if let Some(libraries) = self.changed_libraries()? {
                return Ok(Some(libraries));
            }
            if let Some(piece) = self.next_piece().await? {
                return Ok(Some(LinkMessage::Piece(piece)));
            }
            if !self.events.is_empty() || self.as_of.is_some() {
                return self.take_step().map(|step| Some(LinkMessage::Step(step)));
            }
            if now() >= self.ends {
                return Ok(None);
            }
            self.gather().await?;
            // Before the pieces, which the follower would get again at each retry.
            self.check_listings()?;
        }
    }

    /// A node with an outdated table sends none, so the follower's libraries never go back.
    fn changed_libraries(&mut self) -> Result<Option<LinkMessage>, Error> {
        let (after, table) = (self.libraries_after, self.service.table());
        if after > RoutingEpoch(0) && table.libraries.epoch <= after {
            return Ok(None);
        }
        // A source that has begun to follow has another cluster's libraries.
        identity(&table)?;
        self.libraries_after = table.epoch;
        Ok(Some(LinkMessage::Libraries(table.epoch, table.libraries.iter().cloned().collect())))
    }

    /// Stops after an update with a large collection: the watch reads the pages of its last update only.
    async fn gather(&mut self) -> Result<(), Error> {
        let (mut until, mut bytes) = (self.ends, 0);
        while bytes < STEP_BYTES && self.trees.is_empty() {
            let Ok(update) = timeout_at(until, self.watch.next()).await else { break };
            match update? {
                WatchUpdate::Changes(events) => {
                    bytes += events.iter().map(FeedEvent::encoded_bytes).sum::<usize>();
                    bytes += work_bytes(&events);
                    self.trees.extend(trees(&events));
                    self.events.extend(events);
                    until = until.min(now() + LINGER);
                }
                WatchUpdate::Progress { as_of } => {
                    (self.as_of, self.ends) = (Some(as_of), now() + WITHOUT_PROGRESS_MAX);
                    break;
                }
            }
        }
        Ok(())
    }

    /// If the replica has dropped that state of the collection, the step is read again and the slot is listed.
    async fn next_piece(&mut self) -> Result<Option<Bytes>, Error> {
        let Some((slot, request)) = self.trees.pop_front() else { return Ok(None) };
        match self.watch.read_tree(&request).await? {
            TreeReply::Page { piece, is_last } => {
                if !is_last {
                    self.trees
                        .push_front((slot, TreeRequest { number: request.number + 1, ..request }));
                }
                Ok(Some(piece))
            }
            TreeReply::Gone => {
                self.gone.insert(slot);
                self.watch.rewind(&self.sent, &self.gone);
                self.events.clear();
                self.trees.clear();
                Ok(None)
            }
        }
    }

    /// The copy of a closed shard would replace the follower's keys with none.
    fn check_listings(&self) -> Result<(), Error> {
        let table = self.service.table();
        self.events.iter().try_for_each(|event| match event {
            FeedEvent::ListingBegan { slots } => table.check_slots_open(slots),
            _ => Ok(()),
        })
    }

    fn take_step(&mut self) -> Result<LinkStep, Error> {
        let table = self.service.table();
        let version_epoch = identity(&table)?.version_epoch;
        self.sent = self.watch.cursor();
        self.check_listings()?;
        for event in &self.events {
            if let FeedEvent::ListingBegan { slots } = event {
                self.gone.remove_all(slots);
            }
        }
        if !self.has_kept_keys {
            self.events.iter_mut().for_each(FeedEvent::drop_kept_flag);
        }
        Ok(LinkStep {
            events: std::mem::take(&mut self.events),
            cursor: self.sent.clone(),
            version_epoch,
            sent_ms: millis(self.greeted.elapsed()),
            age_ms: self.as_of.take().map(|as_of| millis(as_of.elapsed())),
        })
    }
}
