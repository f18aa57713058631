//! One append stream to a follower: several requests in flight, answered in order.

use std::pin::{Pin, pin};
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, select};
use futures_util::stream::{self, AbortHandle, Abortable, BoxStream, FuturesOrdered};
use futures_util::{Stream, StreamExt};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use raftcache_base::runtime::clock::now;
use tokio::time::{Sleep, sleep_until, timeout_at};

use crate::apply::state_machine::StateMachine;
use crate::log::entry_codec::entry_bytes;
use crate::network::{PeerNetwork, Rpc, unreachable_because};
use crate::replication::follower_pacing::AppendPause;
use crate::types::{LogId, TypeConfig};

/// A spare follower pauses only after an append of at most so many bytes and entries: one that catches up never does.
const SPARE_BYTES_MAX: u64 = 32 * 1024;
const SPARE_ENTRIES_MAX: usize = 64;

struct AppendOutcome {
    /// The append carried entries, within `SPARE_ENTRIES_MAX` and `SPARE_BYTES_MAX`.
    is_small: bool,
    prev: Option<LogId>,
    last: Option<LogId>,
    response: Rpc<AppendResult<TypeConfig>>,
}

impl AppendOutcome {
    /// True if the follower took all entries.
    fn is_complete(&self) -> bool {
        matches!(self.response, Ok(Ok(matched)) if matched == self.last)
    }
}

/// State of one append stream: requests in flight, answered in order.
pub(crate) struct AppendPipeline<'s, S, M> {
    network: &'s mut PeerNetwork<M>,
    input: Option<S>,
    in_flight: FuturesOrdered<BoxFuture<'static, AppendOutcome>>,
    soft_ttl: Duration,
    /// Newest log id that the follower confirmed on this stream.
    matched: Option<LogId>,
    /// Last index sent. The stream waits for later entries, or `commit_due`, before it polls openraft again.
    idle_after: Option<u64>,
    /// Until then a commit index waits for entries to travel with. openraft would send it alone, which doubles the
    /// frames; followers need it only for stale reads. Reused, because a new timer can cost a system call.
    commit_due: Pin<Box<Sleep>>,
    /// The follower can apply this index with what was sent.
    commit_sent: u64,
    pause: Option<AppendPause>,
    skips_pause: bool,
    /// Ends this stream. It goes to the follower's record with the first entries.
    abort: Option<AbortHandle>,
}

impl<'s, S, M> AppendPipeline<'s, S, M>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin + Send + 's,
    M: StateMachine,
{
    /// A stream of the requests of `input`; those without entries wait `soft_ttl` for an answer.
    pub(crate) fn new(network: &'s mut PeerNetwork<M>, input: S, soft_ttl: Duration) -> Self {
        AppendPipeline {
            network,
            input: Some(input),
            in_flight: FuturesOrdered::new(),
            soft_ttl,
            matched: None,
            idle_after: None,
            commit_due: Box::pin(sleep_until(now())),
            commit_sent: 0,
            pause: None,
            skips_pause: false,
            abort: None,
        }
    }

    /// The responses in openraft's form. The stream ends after the first one that is not a complete success.
    pub(crate) fn answers(mut self) -> BoxStream<'s, Rpc<AppendResult<TypeConfig>>> {
        let (abort, registration) = AbortHandle::new_pair();
        self.abort = Some(abort.clone());
        let answers = stream::unfold(Some(self), |state| async move {
            let mut pipeline = state?;
            let sent = pipeline.next().await?;
            pipeline.pause_if_spare(&sent);
            let checked = pipeline.check_response(&sent);
            let goes_on = sent.is_complete();
            Some((checked.and(sent.response), goes_on.then_some(pipeline)))
        });
        // Only an error makes openraft release the entries.
        let aborted = std::iter::once(abort).filter(AbortHandle::is_aborted);
        let error = aborted.map(|_| Err(unreachable_because("a silent follower holds up a purge")));
        Abortable::new(answers, registration).chain(stream::iter(error)).boxed()
    }

    fn pause_if_spare(&mut self, sent: &AppendOutcome) {
        let Some(last) = sent.last.filter(|_| sent.is_complete()) else {
            self.pause = None;
            return;
        };
        let pacing = &self.network.context.pacing;
        let is_spare = sent.last != sent.prev && pacing.on_matched(self.network.target, last);
        if std::mem::take(&mut self.skips_pause) || !is_spare || !sent.is_small {
            self.pause = None;
        } else if self.pause.is_none() && self.network.has_log_time() {
            self.pause = Some(pacing.pause(last.index));
        }
    }

    fn push(&mut self, request: AppendEntriesRequest<TypeConfig>) {
        let prev = request.prev_log_id;
        let last = request.last_log_id();
        self.commit_sent = request.leader_commit.min(last).map_or(0, |id| id.index);
        // Heartbeats, and commit indices that waited, need no wait after them.
        self.idle_after = request.entries.last().map(|entry| entry.log_id.index);
        if self.idle_after.is_some() {
            self.commit_due.as_mut().reset(now() + self.network.context.pacing.lag_max());
            if let Some(abort) = self.abort.take() {
                self.network.set_entry_stream(abort);
            }
        }
        let is_small = (1..=SPARE_ENTRIES_MAX).contains(&request.entries.len())
            && request.entries.iter().map(entry_bytes).sum::<u64>() <= SPARE_BYTES_MAX;
        let response = self.network.send_append(&request, self.soft_ttl);
        self.in_flight.push_back(Box::pin(async move {
            AppendOutcome { is_small, prev, last, response: response.await }
        }));
    }

    /// Hides false conflicts from openraft. A request that overtook its predecessor on the network meets a gap and gets
    /// `Conflict`, although the follower has since confirmed its `prev`. openraft would conclude that the log shrank.
    fn check_response(&mut self, sent: &AppendOutcome) -> Rpc<()> {
        match &sent.response {
            Ok(Ok(matched)) => self.matched = self.matched.max(*matched),
            Ok(Err(AppendError::Conflict { .. })) if sent.prev <= self.matched => {
                return Err(unreachable_because("an append overtook the one before it"));
            }
            Ok(_) | Err(_) => {}
        }
        Ok(())
    }

    /// Waits until there are entries after `sent`, at most until `commit_due`; an answer comes first.
    async fn wait_for_entries(&mut self, sent: u64) -> Option<AppendOutcome> {
        let log = &self.network.context.log;
        let entries = pin!(log.reaches_past(sent));
        let hurried = pin!(self.network.context.pacing.hurried(
            self.network.node,
            self.commit_sent,
            u64::MAX
        ));
        let more = select(entries, select(self.commit_due.as_mut(), hurried));
        if self.in_flight.is_empty() {
            more.await;
            return None;
        }
        match select(self.in_flight.next(), more).await {
            Either::Left((answer, _)) => answer,
            Either::Right(_) => None,
        }
    }

    /// Next answer; `None` when the input has ended and everything is answered.
    async fn next(&mut self) -> Option<AppendOutcome> {
        while let Some(pause) = &mut self.pause {
            if let Ok(Some(sent)) = timeout_at(pause.check_at, self.in_flight.next()).await {
                return Some(sent);
            }
            let pacing = &self.network.context.pacing;
            let hurried = pacing.hurried(self.network.node, self.commit_sent, pause.matched);
            if timeout_at(pause.check_at, hurried).await.is_ok() || !pacing.extend(pause) {
                self.skips_pause = pause.ends_in_contest;
                self.pause = None;
            }
        }
        loop {
            let has_capacity = self.in_flight.len() < self.network.context.appends_in_flight.max(1);
            if let Some(sent) = self.idle_after.filter(|_| has_capacity && self.input.is_some()) {
                match self.wait_for_entries(sent).await {
                    Some(sent) => return Some(sent),
                    None => self.idle_after = None,
                }
            }
            let Some(input) = self.input.as_mut().filter(|_| has_capacity) else {
                return self.in_flight.next().await;
            };
            let request = if self.in_flight.is_empty() {
                input.next().await
            } else {
                match select(self.in_flight.next(), input.next()).await {
                    Either::Left((sent, _)) => return sent,
                    Either::Right((request, _)) => request,
                }
            };
            match request {
                Some(request) => self.push(request),
                None => self.input = None,
            }
        }
    }
}
