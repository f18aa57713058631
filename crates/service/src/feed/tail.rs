//! The task that reads one shard's new records for all watches of this node.
//!
//! It reads the local replica while that keeps up, and otherwise long-polls the leader. Its confirmations at the leader
//! date the watches' progress, and keep the shard recording. When they cease, it reports an outage to the watches.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_base::runtime::clock::now;
use raftcache_client::shared::backoff::Backoff;
use raftcache_core::codec::feed_frames::FeedReadMode;
use raftcache_core::feed::{Detail, FeedRead, FeedReply, FeedRequest, Filter, Point, ReadFrom};
use raftcache_core::types::{Error, Generation, GroupId, Reason, ShardId, SlotSet};
use tokio::sync::Semaphore;
use tokio::time::{sleep, sleep_until, timeout};

use super::shard_feeds::{POLL_TIMEOUT, ShardFeeds};
use super::tail_state::{ConfirmedPoint, TailState};

pub(super) const CONFIRM_INTERVAL: Duration = Duration::from_millis(200);
/// Pauses after a failed read.
pub(super) const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_millis(5), CONFIRM_INTERVAL);
/// Pauses between the reads of a busy shard. They grow while no record is watched.
const READ_PAUSES: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(10));
/// How often a tail that awaits a confirmation checks for an outage. It counts checks, because a pause of this node is none.
const OUTAGE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// So many checks in a row without a quorum are an outage. Fewer happen after a pause, or in a slow election.
const NO_QUORUM_CHECKS: u32 = 3;
/// So many checks are an outage in any case: far more than an election takes.
const NO_LEADER_CHECKS: u32 = 20;
const READ_BYTES_MAX: u32 = 256 << 10;
/// Reads of single watches that are in flight to one shard.
const CATCH_UP_READS_MAX: usize = 16;

pub(super) struct ShardTail {
    pub(super) shard: ShardId,
    pub(super) generation: Generation,
    pub(super) feeds: Arc<ShardFeeds>,
    // parking_lot: never held across an await. Taken before the machine's lock, and never by apply.
    pub(super) state: Mutex<TailState>,
    pub(super) catch_up_permits: Semaphore,
}

/// The result of one read.
enum TailStep {
    /// More records are ready.
    Partial,
    Watched,
    Unwatched,
}

impl ShardTail {
    pub(super) fn new(shard: ShardId, generation: Generation, feeds: Arc<ShardFeeds>) -> Self {
        let catch_up_permits = Semaphore::new(CATCH_UP_READS_MAX);
        ShardTail { shard, generation, feeds, state: Mutex::default(), catch_up_permits }
    }

    /// Runs until dropped.
    pub(super) async fn run(&self) {
        let mut last = self.confirm().await;
        let confirmations = async {
            loop {
                sleep_until(last.as_of + CONFIRM_INTERVAL).await;
                last = self.confirm().await;
            }
        };
        futures_util::future::join(confirmations, self.follow()).await;
    }

    /// Waits for a confirmation. It reports an outage again and again, for the watches that begin meanwhile.
    async fn confirm(&self) -> ConfirmedPoint {
        let (mut asked, group) = (pin!(self.ask_leader()), GroupId::of_shard(self.shard));
        let (mut checks, mut without_quorum) = (0, 0);
        loop {
            if let Ok(confirmed) = timeout(OUTAGE_CHECK_INTERVAL, &mut asked).await {
                return confirmed;
            }
            let lost = self.feeds.shards.lost_quorum(group, &*self.feeds.status);
            checks += 1;
            without_quorum = if lost.is_some() { without_quorum + 1 } else { 0 };
            if without_quorum >= NO_QUORUM_CHECKS || checks >= NO_LEADER_CHECKS {
                let error = lost.unwrap_or_else(|| Reason::NoLeader { group }.into());
                self.state.lock().report_outage(&error);
            }
        }
    }

    /// Asks for the leader's position until it answers.
    async fn ask_leader(&self) -> ConfirmedPoint {
        let mut retries = RETRY_PAUSES;
        loop {
            let as_of = now();
            match self.read_leader_point(retries.taken()).await {
                Ok(point) => {
                    let confirmed = ConfirmedPoint { as_of, point };
                    self.state.lock().confirm(confirmed);
                    return confirmed;
                }
                Err(error) => tracing::debug!(shard = self.shard.0, %error, "feed not confirmed"),
            }
            sleep(retries.pause()).await;
        }
    }

    async fn read_leader_point(&self, failures: u32) -> Result<Point, Error> {
        let mut request = FeedRequest { confirm: true, ..self.request(ReadFrom::Now) };
        request.filter.detail = self.state.lock().detail_if_wanted(Detail::Replication);
        loop {
            match self.feeds.read(FeedReadMode::Leader, &request, failures).await?.0 {
                FeedReply::Read(read) => return Ok(read.next),
                // A shard that began to follow refuses replication. The other watches still need their progress.
                FeedReply::NotRecording if request.filter.detail == Detail::Replication => {
                    request.filter.detail = Detail::Keys;
                }
                _ => return Err(Reason::NotReady.into()),
            }
        }
    }

    async fn follow(&self) {
        let (mut retries, mut pauses) = (RETRY_PAUSES, READ_PAUSES);
        // The first read does not wait: it fetches the head of an idle shard.
        let mut mode = FeedReadMode::Leader;
        loop {
            match self.read(mode, retries.taken()).await {
                Ok(TailStep::Partial) => tokio::task::yield_now().await,
                Ok(TailStep::Watched) => {
                    pauses.reset();
                    sleep(pauses.pause()).await;
                }
                Ok(TailStep::Unwatched) => sleep(pauses.pause()).await,
                Err(error) => {
                    tracing::debug!(shard = self.shard.0, %error, "feed not read");
                    sleep(retries.pause()).await;
                    continue;
                }
            }
            retries.reset();
            mode = FeedReadMode::LongPoll;
        }
    }

    async fn read(&self, mode: FeedReadMode, failures: u32) -> Result<TailStep, Error> {
        let next = self.state.lock().next.expect("the first confirmation sets it");
        let mut request = self.request(ReadFrom::Point(next));
        if mode == FeedReadMode::LongPoll
            && let Some(replica) = self.feeds.local(&request)
            && !self.state.lock().is_lagging(replica.end())
        {
            // An idle shard answers with no records.
            let _ = timeout(POLL_TIMEOUT, replica.wait_applied(next)).await;
            // One lock for both steps: a watch that subscribed between them would miss its keys.
            let state = &mut *self.state.lock();
            request.filter.detail = state.detail_if_wanted(Detail::Values);
            let reply = replica.read_feed(&request, &mut |key| state.is_watched(key));
            if let Ok(reply) = reply
                && let Some(FeedReply::Read(read)) = reply.into_ready()
            {
                return Ok(dispatch(state, read, request.filter.detail));
            }
        }
        // The leader does not know the watched keys, and would send all values. Watches fetch their own.
        request.filter.detail = Detail::Keys;
        match self.feeds.read(mode, &request, failures).await?.0 {
            FeedReply::Read(read) => Ok(dispatch(&mut self.state.lock(), read, Detail::Keys)),
            FeedReply::TooOld => {
                let point = self.read_leader_point(failures).await?;
                self.state.lock().skip_to(point);
                Ok(TailStep::Watched)
            }
            FeedReply::Behind | FeedReply::NotRecording => Err(Reason::NotReady.into()),
        }
    }

    fn request(&self, from: ReadFrom) -> FeedRequest {
        FeedRequest {
            shard: self.shard,
            generation: self.generation,
            confirm: false,
            from,
            slots: SlotSet::all(),
            filter: Filter::default(),
            list: None,
            bytes_max: READ_BYTES_MAX,
        }
    }
}

fn dispatch(state: &mut TailState, read: FeedRead, detail: Detail) -> TailStep {
    match (read.head.is_some(), state.dispatch(read, detail)) {
        (false, _) => TailStep::Partial,
        (true, true) => TailStep::Watched,
        (true, false) => TailStep::Unwatched,
    }
}
