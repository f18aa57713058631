//! The client and its retry loop.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::HeaderValue;
use raftcache_common::limits::DEADLINE_MS_DEFAULT;
use raftcache_common::slot::Slot;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::ask::{Answer, Ask};
use super::attempts::{Attempts, Next};
use super::error::{Error, Failure};
use super::node::Node;
use super::options::Options;
use super::requests::Consistency;
use super::router::{Choice, Router};
use super::security::{Security, invalid};
use super::shared::retry_rules::ignores_request_id;
use super::shared::sessions::Sessions;
use crate::shared::clock::{Instant, now};
use crate::shared::task;
use crate::shared::traceparent::Traceparent;
use crate::{Outcome, pb};

#[derive(Debug)]
pub(super) struct Inner {
    pub options: Options,
    pub router: Arc<Router>,
    pub sessions: Sessions,
    /// Ends the task that keeps the table fresh.
    _fresh: DropGuard,
}

/// A client of one cluster. Cheap to clone; clones share connections and sessions. It lives on the
/// runtime of tokio it was made on.
#[derive(Clone, Debug)]
pub struct Client {
    pub(super) inner: Arc<Inner>,
    pub(super) deadline: Duration,
    /// Only of a sampled trace.
    pub(super) traceparent: Option<Arc<HeaderValue>>,
}

/// A client's counters.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Stats {
    /// Attempts, including those that could not be sent.
    pub attempts: u64,
    /// Attempts that followed a failed one.
    pub retries: u64,
    /// Hedged reads: those also sent to a second node.
    pub hedges: u64,
    /// Refreshes of the routing table.
    pub refreshes: u64,
    /// Version of the routing table; 0 if the cluster has not formed yet.
    pub epoch: u64,
}

/// A request and how to route it.
#[derive(Clone, Debug)]
pub(super) struct Task {
    pub ask: Ask,
    pub slot: Slot,
    pub write: bool,
    /// Any replica may answer.
    pub any: bool,
    /// A second node may be asked while the first is silent.
    pub hedge: bool,
    /// How long the node may wait for another caller before it answers.
    pub wait: Duration,
    /// The request or its reply is large. It goes as a unary call without a hedge, and an attempt may take the whole deadline.
    pub is_large: bool,
}

impl Task {
    pub fn read(ask: Ask, slot: Slot, consistency: Consistency) -> Task {
        let any = consistency.any();
        Task { ask, slot, write: false, any, hedge: true, wait: Duration::ZERO, is_large: false }
    }

    /// A write, which is never hedged.
    pub fn write(ask: Ask, slot: Slot) -> Task {
        Task {
            ask,
            slot,
            write: true,
            any: false,
            hedge: false,
            wait: Duration::ZERO,
            is_large: false,
        }
    }

    /// Makes an unknown outcome final if a retry could apply the request twice.
    pub fn limit_retry(&self, failure: Failure) -> Failure {
        let is_final = failure.outcome == Outcome::Unknown
            && matches!(&self.ask, Ask::Call(call) if ignores_request_id(&call.args_bytes));
        Failure { retryable: failure.retryable && !is_final, ..failure }
    }

    /// Sets and returns the remaining wait at the node. An eighth of the time to the deadline is kept for the reply.
    fn wait_left(&mut self, started: Instant, ends: Instant) -> Duration {
        let now = now();
        let time = ends.saturating_duration_since(now);
        let left = self.wait.saturating_sub(now - started).min(time - time / 8);
        self.ask.wait(left);
        left
    }
}

/// A request with more bytes, or a batch with more operations, is large.
const SMALL_BYTES_MAX: usize = 2 << 20;
const SMALL_OPERATIONS_MAX: usize = 1024;
/// Added to the default deadline of a large request.
const LARGE_TIME: Duration = Duration::from_secs(25);

/// Whether nothing was done, because the reply would have exceeded gRPC's default message size.
fn needs_large_reply(answer: &Result<Answer, Failure>) -> bool {
    const REASON: &str = "reply_too_large";
    let is_left_out = |result: &pb::BatchResult| match &result.result {
        Some(pb::batch_result::Result::Failure(failure)) => {
            failure.detail.as_ref().is_some_and(|detail| detail.reason == REASON)
        }
        _ => false,
    };
    match answer {
        Ok(Answer::Batch(batch)) => {
            !batch.results.is_empty() && batch.results.iter().all(is_left_out)
        }
        Ok(_) => false,
        Err(failure) => failure.reason == REASON,
    }
}

/// Longest deadline of an operation; also keeps any number from overflowing the clock.
const DEADLINE_MAX: Duration = Duration::from_secs(24 * 3_600);

impl Client {
    #[cfg(feature = "testing")]
    #[doc(hidden)]
    pub fn router(&self) -> &Router {
        &self.inner.router
    }

    /// Fetches the routing table from a seed. If the cluster has not formed yet, operations wait for it until their
    /// deadline.
    ///
    /// # Errors
    /// If an option is invalid, or no seed answers. Each seed is tried once.
    pub async fn connect(options: Options) -> Result<Client, Error> {
        Client::connect_with(options, Security::default()).await
    }

    /// Connects with TLS or as a user, and fetches the routing table as [`Client::connect`] does.
    ///
    /// # Errors
    /// Fails as [`Client::connect`] does, or with `tls`, `unauthenticated`, `wrong_password` or `protected_mode`.
    pub async fn connect_with(options: Options, security: Security) -> Result<Client, Error> {
        options.check().map_err(|problem| Error::rejected("invalid_argument", problem))?;
        // A busy node's handshake and first check of a password can outlast an attempt, and no retry follows here.
        let is_secured = security.has_tls() || security.credentials().is_some();
        let share = options.deadline.div_f64(options.seeds.len() as f64);
        let per_seed = if is_secured { options.attempt.max(share) } else { options.attempt };
        let router = Router::new(options.clone(), security)?;
        router.refresh_within(per_seed).await.map_err(|failure| {
            if failure.is_of_security() {
                return Error::rejected(&failure.reason, failure.message);
            }
            let seeds = options.seeds.join(", ");
            let message = format!("no seed of {seeds} answers: {}", failure.message);
            Error { retry_after: failure.retry_after, ..Error::rejected("unreachable", message) }
        })?;
        let cancel = CancellationToken::new();
        task::spawn("client routing", Arc::clone(&router).keep_fresh(cancel.clone()));
        let deadline = options.deadline;
        let sessions = Sessions::default();
        let inner = Inner { options, router, sessions, _fresh: cancel.drop_guard() };
        Ok(Client { inner: Arc::new(inner), deadline, traceparent: None })
    }

    /// A clone with another deadline for each operation, including retries and backoff.
    #[must_use]
    pub fn within(&self, deadline: Duration) -> Client {
        Client { deadline, ..self.clone() }
    }

    /// A clone whose operations belong to the caller's trace, given as a W3C `traceparent`.
    ///
    /// Operations of a sampled trace go as unary calls, which carry the header. The others stay on the shared stream,
    /// without it.
    ///
    /// # Errors
    /// `invalid_argument` if the text is no `traceparent`.
    pub fn with_traceparent(&self, traceparent: &str) -> Result<Client, Error> {
        let expected =
            "expected 00-<32 hex digits>-<16 hex digits>-<2 hex digits>, with ids other than 0";
        let parsed =
            Traceparent::parse(traceparent).ok_or_else(|| invalid("traceparent", expected))?;
        let header =
            || Arc::new(HeaderValue::try_from(parsed.to_string()).expect("hex digits are ASCII"));
        Ok(Client { traceparent: parsed.is_sampled.then(header), ..self.clone() })
    }

    /// The counters of this client and all its clones.
    pub fn stats(&self) -> Stats {
        let counts = &self.inner.router.counts;
        let load = |count: &std::sync::atomic::AtomicU64| count.load(Ordering::Relaxed);
        Stats {
            attempts: load(&counts.attempts),
            retries: load(&counts.retries),
            hedges: load(&counts.hedges),
            refreshes: load(&counts.refreshes),
            epoch: self.inner.router.table().epoch,
        }
    }

    /// The deadline of an operation that is known to take `more` time. Only the default grows.
    pub(super) fn deadline_with(&self, more: Duration) -> Duration {
        let is_default = self.deadline == Duration::from_millis(DEADLINE_MS_DEFAULT);
        if is_default { self.deadline + more } else { self.deadline }
    }

    /// Runs an operation with retries. `read` converts a reply, given the attempts so far, and may ask for a retry.
    pub(super) async fn run<T>(
        &self,
        mut task: Task,
        mut read: impl FnMut(Answer, &Attempts) -> Result<T, Failure>,
    ) -> Result<T, Error> {
        let Inner { options, router, .. } = &*self.inner;
        task.is_large = task.ask.bytes() > SMALL_BYTES_MAX
            || matches!(&task.ask, Ask::Batch(batch) if batch.operations.len() > SMALL_OPERATIONS_MAX);
        let started = now();
        let mut attempts = Attempts::new(task.write, options);
        let mut follow: Option<Choice> = None;
        let mut avoid: Vec<Arc<Node>> = Vec::new();
        loop {
            let more = if task.is_large { LARGE_TIME } else { Duration::ZERO };
            let ends = started + self.deadline_with(more).min(DEADLINE_MAX);
            if attempts.made() > 0 && now() >= ends {
                return Err(attempts.out_of_time());
            }
            let pick = || router.pick(task.slot, task.any, &avoid);
            let choice = follow.take().or_else(pick);
            let failure = match &choice {
                None => router.no_node(),
                Some(choice) => {
                    if attempts.made() > 0 {
                        task.ask.sent_before(started.elapsed());
                    }
                    // A requested wait does not count as a time-out of the node.
                    let wait = task.wait_left(started, ends);
                    let until =
                        if task.is_large { ends } else { ends.min(now() + options.attempt + wait) };
                    let answer = self.hedged(choice, &task, until, attempts.made()).await;
                    if !task.is_large && needs_large_reply(&answer) {
                        task.is_large = true;
                        continue;
                    }
                    match answer.map(|answer| read(answer, &attempts)) {
                        Ok(Ok(done)) => return Ok(done),
                        Ok(Err(of_a_part)) => {
                            router.failed(task.slot, choice, &of_a_part);
                            of_a_part
                        }
                        Err(failure) => failure,
                    }
                }
            };
            let elsewhere = failure.raises_doubt() || failure.reason == "too_stale";
            match attempts.failed(task.limit_retry(failure), rand::random()) {
                Next::Answer(error) => return Err(error),
                Next::Follow(id, address) => follow = router.hinted(task.slot, id, &address),
                Next::Pause(pause) => {
                    if pause >= ends.saturating_duration_since(now()) {
                        return Err(attempts.out_of_time());
                    }
                    tokio::time::sleep(pause).await;
                }
            }
            // Such a node is asked again only when all others have been; then another round begins.
            let doubted = choice.filter(|_| elsewhere);
            if doubted.as_ref().is_none_or(|choice| choice.is_among(&avoid)) {
                avoid.clear();
            }
            avoid.extend(doubted.map(|choice| choice.node));
        }
    }
}
