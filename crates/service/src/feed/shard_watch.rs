//! One watch at one shard: answers its reader's requests from the tail's queue, the local replica or the leader.

use std::sync::Arc;
use std::task::Poll;

use raftcache_base::runtime::clock::{Instant, now};
use raftcache_client::shared::backoff::Backoff;
use raftcache_core::feed::{FeedEvent, FeedReply, FeedRequest, Point, ReadFrom, Reader};
use raftcache_core::types::{Error, Generation, NodeId, SlotSet};

use super::catch_up_read::CatchUpRead;
use super::hub::TailSubscription;
use super::shard_feeds::ServedReply;
use super::tail::RETRY_PAUSES;
use super::tail_state::{ConfirmedPoint, QueueRead};

/// The events of one reply, and the node whose ring was read for it. `None` stands for the queue.
pub(super) type ShardEvents = (Vec<FeedEvent>, Option<NodeId>);

pub(super) struct ShardWatch {
    subscription: TailSubscription,
    /// With the tail's confirmation at its start, which the reply is sure to reach.
    in_flight: Option<(CatchUpRead, Option<ConfirmedPoint>)>,
    /// The last request, if a ring answered it.
    last_request: Option<Arc<FeedRequest>>,
    /// The highest point of any reply. A cursor beyond it and beyond the tail may name a point that never comes.
    verified: Point,
    retries: Backoff,
    /// Until then only queued records are read.
    pub(super) retry_at: Option<Instant>,
    /// The reader needs the shard's position and head, even without records.
    pub(super) wants_position: bool,
    /// All writes to these slots that were acknowledged before the instant are delivered.
    pub(super) delivered: Option<(SlotSet, Instant)>,
    /// Why the last read failed.
    pub(super) error: Option<Error>,
}

impl ShardWatch {
    pub(super) fn new(subscription: TailSubscription) -> Self {
        ShardWatch {
            subscription,
            in_flight: None,
            last_request: None,
            verified: Point::default(),
            retries: RETRY_PAUSES,
            retry_at: None,
            wants_position: true,
            delivered: None,
            error: None,
        }
    }

    pub(super) fn generation(&self) -> Generation {
        self.subscription.tail.generation
    }

    pub(super) fn is_reading(&self) -> bool {
        self.in_flight.is_some()
    }

    /// Absorbs the leader's reply, if it has arrived.
    pub(super) fn finish_read(&mut self, reader: &mut Reader) -> Option<ShardEvents> {
        let Poll::Ready(result) = self.in_flight.as_ref()?.0.take_result() else { return None };
        let (CatchUpRead { request, began, .. }, mut confirmed) = self.in_flight.take()?;
        if request.confirm {
            confirmed = Some(ConfirmedPoint { as_of: began, point: Point::default() });
        }
        match result {
            Ok(served) => Some(self.absorb_from_ring(reader, request, served, confirmed)),
            Err(error) => {
                self.error = Some(error);
                self.back_off();
                None
            }
        }
    }

    /// Answers a request at once if this node can. Otherwise the watch is woken later.
    pub(super) fn read(
        &mut self,
        reader: &mut Reader,
        request: FeedRequest,
    ) -> Option<ShardEvents> {
        let TailSubscription { hub, tail, id, .. } = &self.subscription;
        let mut state = tail.state.lock();
        let (confirmed, tail_next) = (state.confirmed, state.next);
        if let (ReadFrom::Point(from), true) = (request.from, request.may_wait()) {
            match state.take(*id, from, request.bytes_max as usize, self.wants_position) {
                QueueRead::Hit(read) => {
                    drop(state);
                    self.last_request = None;
                    let reply = FeedReply::Read(read);
                    return Some((self.absorb(reader, &request, reply, confirmed, false), None));
                }
                QueueRead::NothingNew => return None,
                QueueRead::Ahead if from <= self.verified => return None,
                QueueRead::Ahead | QueueRead::Miss => {}
            }
        }
        drop(state);
        if self.retry_at.is_some() {
            return None;
        }
        hub.metrics.catch_up_reads.inc();
        if !request.confirm
            && let Some(replica) = hub.feeds.local(&request)
            && tail_next <= Some(replica.end())
            && let Ok(reply) = replica.read_feed(&request, &mut |_| true)
            && let Some(reply @ FeedReply::Read(_)) = reply.into_ready()
        {
            let served = (reply, hub.feeds.node);
            return Some(self.absorb_from_ring(reader, Arc::new(request), served, confirmed));
        }
        let read = CatchUpRead::start(&self.subscription, request, self.retries.taken());
        self.in_flight = Some((read, confirmed));
        None
    }

    fn absorb_from_ring(
        &mut self,
        reader: &mut Reader,
        request: Arc<FeedRequest>,
        (reply, node): ServedReply,
        confirmed: Option<ConfirmedPoint>,
    ) -> ShardEvents {
        // A deposed leader gives the same reply again and again.
        let is_repeated = self.last_request.as_ref() == Some(&request);
        let events = self.absorb(reader, &request, reply, confirmed, is_repeated);
        self.last_request = Some(request);
        (events, Some(node))
    }

    fn absorb(
        &mut self,
        reader: &mut Reader,
        request: &FeedRequest,
        reply: FeedReply,
        confirmed: Option<ConfirmedPoint>,
        is_repeated: bool,
    ) -> Vec<FeedEvent> {
        let mut head_at = None;
        if let FeedReply::Read(read) = &reply {
            self.verified = self.verified.max(read.next);
            head_at = read.head.as_ref().map(|_| read.next);
        }
        let step = reader.absorb(request, reply);
        if let Some(confirmed) = confirmed.filter(|confirmed| Some(confirmed.point) <= head_at) {
            let earlier = self.delivered.take().filter(|(slots, _)| *slots == step.caught_up);
            let as_of = earlier.map_or(confirmed.as_of, |(_, as_of)| as_of.max(confirmed.as_of));
            self.delivered = (!step.caught_up.is_empty()).then_some((step.caught_up, as_of));
        }
        (self.wants_position, self.retry_at, self.error) = (head_at.is_none(), None, None);
        if step.back_off || is_repeated {
            self.back_off()
        } else {
            self.retries.reset()
        }
        step.events
    }

    fn back_off(&mut self) {
        self.wants_position = false;
        self.retry_at = Some(now() + self.retries.pause());
    }
}
