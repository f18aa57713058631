//! One append stream to a follower: several requests in flight, answered in order.

use std::io;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, select};
use futures_util::stream::{BoxStream, FuturesOrdered};
use futures_util::{Stream, StreamExt};
use openraft::errors::{RPCError, Unreachable};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, StreamAppendResult};

use super::entry_codec::entry_bytes;
use super::network::{PeerNetwork, Rpc};
use super::state_machine::StateMachine;
use super::types::{LogId, TypeConfig};
use crate::runtime::clock::{Instant, now};

/// A commit index that advanced waits this long for entries to travel with. openraft asks for an
/// append of its own for it as soon as the stream is polled, which would double the frames of a
/// busy group; followers need it only for stale reads.
const COMMIT_WAIT: Duration = Duration::from_millis(10);

/// A follower that answered when the entry was committed already is not needed for the majority. Its next append waits
/// this long and carries all entries since: an append costs both nodes the same however many it holds. If another
/// follower fails, a write waits this much longer, once (docs/adr/0009).
const SPARE_WAIT: Duration = Duration::from_millis(5);
/// Only after an append of at most so many bytes and entries: a follower that catches up never waits.
const SPARE_BYTES_MAX: u64 = 32 * 1024;
const SPARE_ENTRIES_MAX: usize = 64;

struct AppendOutcome {
    /// The append carried entries, within `SPARE_ENTRIES_MAX` and `SPARE_BYTES_MAX`.
    is_small: bool,
    prev: Option<LogId>,
    last: Option<LogId>,
    response: Rpc<AppendEntriesResponse<TypeConfig>>,
}

/// State of one append stream: requests in flight, answered in order.
pub(super) struct AppendPipeline<'s, S, M> {
    network: &'s mut PeerNetwork<M>,
    input: Option<S>,
    in_flight: FuturesOrdered<BoxFuture<'static, AppendOutcome>>,
    soft_ttl: Duration,
    /// Newest log id that the follower confirmed on this stream.
    matched: Option<LogId>,
    /// Last index sent. The stream waits for later entries before it polls openraft again (`COMMIT_WAIT`).
    idle_after: Option<u64>,
    /// See `SPARE_WAIT`.
    spare_until: Option<Instant>,
}

impl<'s, S, M> AppendPipeline<'s, S, M>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin + Send + 's,
    M: StateMachine,
{
    /// A stream of the requests of `input`; those without entries wait `soft_ttl` for an answer.
    pub(super) fn new(network: &'s mut PeerNetwork<M>, input: S, soft_ttl: Duration) -> Self {
        AppendPipeline {
            network,
            input: Some(input),
            in_flight: FuturesOrdered::new(),
            soft_ttl,
            matched: None,
            idle_after: None,
            spare_until: None,
        }
    }

    /// The responses in openraft's form. The stream ends after the first one that is not a complete success.
    pub(super) fn answers(self) -> BoxStream<'s, Rpc<StreamAppendResult<TypeConfig>>> {
        let stream = futures_util::stream::unfold(Some(self), |state| async move {
            let mut pipeline = state?;
            let sent = pipeline.next().await?;
            let is_spare = sent.is_small && sent.last <= pipeline.network.context.log.committed();
            pipeline.spare_until =
                is_spare.then(|| pipeline.spare_until.unwrap_or_else(|| now() + SPARE_WAIT));
            let checked = pipeline.check_response(&sent);
            let response = match checked.and(sent.response) {
                Ok(response) => response,
                Err(error) => return Some((Err(error), None)),
            };
            let is_complete = match &response {
                AppendEntriesResponse::Success => true,
                AppendEntriesResponse::PartialSuccess(last) => *last == sent.last,
                AppendEntriesResponse::Conflict | AppendEntriesResponse::HigherVote(_) => false,
            };
            let result = response.into_stream_result(sent.prev, sent.last);
            Some((Ok(result), is_complete.then_some(pipeline)))
        });
        stream.boxed()
    }

    fn push(&mut self, request: AppendEntriesRequest<TypeConfig>) {
        let prev = request.prev_log_id;
        let last = request.entries.last().map(|e| e.log_id).or(prev);
        // Heartbeats, and commit indices that waited, need no wait after them.
        self.idle_after = request.entries.last().map(|entry| entry.log_id.index);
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
            Ok(AppendEntriesResponse::Success) => self.matched = self.matched.max(sent.last),
            Ok(AppendEntriesResponse::PartialSuccess(last)) => {
                self.matched = self.matched.max(*last);
            }
            Ok(AppendEntriesResponse::Conflict) if sent.prev <= self.matched => {
                let error = io::Error::other("an append overtook the one before it");
                return Err(RPCError::Unreachable(Unreachable::new(&error)));
            }
            Ok(_) | Err(_) => {}
        }
        Ok(())
    }

    /// Waits until there are entries after `sent`, at most `COMMIT_WAIT`; an answer comes first.
    async fn wait_for_entries(&mut self, sent: u64) -> Option<AppendOutcome> {
        let log = &self.network.context.log;
        let entries = pin!(log.reaches_past(sent));
        let more = pin!(tokio::time::timeout(COMMIT_WAIT, entries));
        if self.in_flight.is_empty() {
            // Elapsed or not: the stream is asked now.
            let _ = more.await;
            return None;
        }
        match select(self.in_flight.next(), more).await {
            Either::Left((answer, _)) => answer,
            Either::Right(_) => None,
        }
    }

    /// Next answer; `None` when the input has ended and everything is answered.
    async fn next(&mut self) -> Option<AppendOutcome> {
        if let Some(until) = self.spare_until {
            if let Ok(Some(sent)) = tokio::time::timeout_at(until, self.in_flight.next()).await {
                return Some(sent);
            }
            tokio::time::sleep_until(until).await;
            self.spare_until = None;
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
            // Nothing fails before the first request was taken from the input: an early error
            // would make openraft retry without back-off.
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
