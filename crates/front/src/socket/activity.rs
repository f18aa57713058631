//! The activity and time-outs of one client connection.
//!
//! The socket ([`super::connection`]) reports reads. The front ends report requests in flight, and whether the
//! client reads its replies ([`super::tracking`]). Four time-outs close a connection: a slow handshake, idleness,
//! an unfinished request, and unread replies. The first two spare Redis clients by default; their idle connections
//! are closed only to admit new ones ([`super::limiter`]).

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::Waker;
use std::time::Duration;

use futures_util::task::AtomicWaker;
use raftcache_base::byte_budget::BudgetClass;
use raftcache_base::reply_budget::ConnectionReplyBudget;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::text::units::time::micros;
use raftcache_core::types::{Error, Resource};

use super::client_identity::ClientIdentity;
use super::unsent_pops::UnsentPops;
use crate::front_limits::ClientLimits;

/// Bytes of an HTTP/2 connection preface (24) and the first frame header (9), RFC 9113, section 3.4. A client that
/// has sent them speaks HTTP/2, and gets keepalive probes from then on.
pub const HTTP2_GREETING_BYTES: usize = 33;
/// A request whose beginning takes this long to arrive has a slow sender.
const SLOW_SENDER_US: u64 = 50_000;
/// While the node is short of memory for replies, a client that holds much may pause for one part in this many of
/// `clients.stall_timeout`, and beyond that only while it keeps the least rate.
const PATIENCE_DIVISOR: u64 = 10;
/// A request that is arriving must grow by this much in each `clients.deadline_max`.
pub(crate) const REQUEST_PROGRESS_BYTES: usize = 1 << 20;

/// How long a connection may keep this node waiting.
#[derive(Clone, Copy, Debug)]
pub struct ConnTimeouts {
    handshake_us: u64,
    idle_us: u64,
    stall_us: u64,
    request_us: u64,
    /// Bytes that make a greeting; none: a whole request.
    greeting_bytes: Option<usize>,
}

impl ConnTimeouts {
    /// The time-outs from `limits`. `greeting_bytes` is the length of the protocol's preface, if it has one.
    pub fn new(limits: &ClientLimits, greeting_bytes: Option<usize>) -> Self {
        ConnTimeouts {
            handshake_us: micros(limits.handshake_timeout.duration()),
            idle_us: micros(limits.idle_timeout.duration()),
            stall_us: micros(limits.stall_timeout),
            request_us: micros(limits.deadline_max),
            greeting_bytes,
        }
    }

    /// For a protocol whose clients expect a quiet connection to stay open: only the time-outs that an operator
    /// has set close one.
    pub fn keeping_quiet(limits: &ClientLimits) -> Self {
        ConnTimeouts {
            handshake_us: limits.handshake_timeout.explicit().map_or(u64::MAX, micros),
            idle_us: limits.idle_timeout.explicit().map_or(u64::MAX, micros),
            ..ConnTimeouts::new(limits, None)
        }
    }
}

/// Why a connection is closed; names in metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CloseReason {
    /// The handshake timed out.
    Handshake,
    /// The client sent no request for too long.
    Idle,
    /// The client does not read its replies, or does not finish a request.
    Stalled,
    /// The connection was idle, and a new one needed its permit.
    Reclaimed,
}

impl CloseReason {
    /// Name in metrics and logs.
    pub fn name(self) -> &'static str {
        match self {
            CloseReason::Handshake => "handshake",
            CloseReason::Idle => "idle",
            CloseReason::Stalled => "stalled",
            CloseReason::Reclaimed => "reclaimed",
        }
    }
}

/// The activity of one connection. Times are microseconds since it was accepted.
#[derive(Debug)]
pub struct Activity {
    pub client: ClientIdentity,
    accepted: Instant,
    timeouts: ConnTimeouts,
    operations_max: usize,
    greeted: AtomicBool,
    bytes_read: AtomicUsize,
    /// Last time anything was read.
    read_us: AtomicU64,
    /// Since when a partial request is buffered; 0 if none is.
    partial_us: AtomicU64,
    /// Requests whose answers are not wholly handed over.
    requests: AtomicUsize,
    /// Last time a request ended. It counts only while none is under way.
    used_us: AtomicU64,
    /// The connection's share of the reply budget.
    replies: Arc<ConnectionReplyBudget>,
    /// Operations in flight; more than requests where streams carry many.
    operations: AtomicUsize,
    /// See [`LongCallPermit`].
    long_calls: AtomicUsize,
    /// Answers, or pieces of them, that wait to be taken.
    offered: AtomicUsize,
    /// Last time one was offered to a client that had taken all, or taken.
    taken_us: AtomicU64,
    /// The connection's permit went to another.
    reclaimed: AtomicBool,
    /// The client waits for pushes, so it is never idle.
    subscribed: AtomicBool,
    /// The connection is never reclaimed (`CLIENT NO-EVICT`).
    protected: AtomicBool,
    /// The task that waits to read, and must learn of that.
    reader: AtomicWaker,
    pub(super) unsent_pops: UnsentPops,
}

impl Activity {
    /// The activity of a connection accepted now, with at most `operations_max` operations in flight, whose replies
    /// are counted in `replies`.
    pub fn new(
        timeouts: ConnTimeouts,
        operations_max: usize,
        replies: Arc<ConnectionReplyBudget>,
    ) -> Self {
        Activity {
            client: ClientIdentity::default(),
            accepted: now(),
            timeouts,
            operations_max,
            greeted: AtomicBool::new(false),
            bytes_read: AtomicUsize::new(0),
            read_us: AtomicU64::new(0),
            partial_us: AtomicU64::new(0),
            requests: AtomicUsize::new(0),
            replies,
            used_us: AtomicU64::new(0),
            operations: AtomicUsize::new(0),
            long_calls: AtomicUsize::new(0),
            offered: AtomicUsize::new(0),
            taken_us: AtomicU64::new(0),
            reclaimed: AtomicBool::new(false),
            subscribed: AtomicBool::new(false),
            protected: AtomicBool::new(false),
            reader: AtomicWaker::new(),
            unsent_pops: UnsentPops::default(),
        }
    }

    /// Microseconds since the connection was accepted.
    pub fn now_us(&self) -> u64 {
        micros(now().saturating_duration_since(self.accepted))
    }

    /// The instant `us` microseconds after the connection was accepted.
    pub fn at(&self, us: u64) -> Instant {
        // Saturating: what is further away than a century is never.
        let far = Duration::from_secs(100 * 365 * 24 * 3_600);
        self.accepted + Duration::from_micros(us).min(far)
    }

    /// Something was read. Returns when, and how long a stall may last from then.
    pub fn has_read(&self, bytes: usize) -> (u64, u64) {
        let at_us = self.now_us();
        self.read_us.store(at_us, Ordering::Relaxed);
        if let Some(greeting) = self.timeouts.greeting_bytes
            && !self.greeted.load(Ordering::Relaxed)
            && self.bytes_read.fetch_add(bytes, Ordering::Relaxed) + bytes >= greeting
        {
            self.used_us.store(at_us, Ordering::Relaxed);
            self.greeted.store(true, Ordering::Relaxed);
        }
        (at_us, self.timeouts.stall_us)
    }

    /// The time of the last read, by which all buffered requests had arrived.
    pub fn read_at(&self) -> Instant {
        self.at(self.read_us.load(Ordering::Relaxed))
    }

    /// Records whether the input ends inside a request.
    #[inline]
    pub(crate) fn set_partial_request(&self, half: bool) {
        match half {
            true if self.partial_us.load(Ordering::Relaxed) == 0 => {
                self.partial_us.store(self.now_us().max(1), Ordering::Relaxed);
            }
            true => {}
            false => self.partial_us.store(0, Ordering::Relaxed),
        }
    }

    /// The class in which the partial request, which will have `bytes`, waits for memory.
    pub(crate) fn sender_class(&self, bytes: usize) -> BudgetClass {
        match self.partial_us.load(Ordering::Relaxed) {
            since_us @ 1.. if self.now_us() >= since_us + SLOW_SENDER_US => {
                BudgetClass::SLOW_CLIENTS
            }
            _ => BudgetClass::of_size(bytes),
        }
    }

    #[inline]
    pub(crate) fn set_subscribed(&self, subscribed: bool) {
        self.subscribed.store(subscribed, Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn set_protected(&self, protected: bool) {
        self.protected.store(protected, Ordering::Relaxed);
    }

    /// A request begins.
    #[inline]
    pub(crate) fn request_began(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.greeted.store(true, Ordering::Relaxed);
    }

    /// The response was handed over, or the request was cancelled.
    pub(crate) fn request_ended(&self) {
        self.request_ended_at(now());
    }

    pub(crate) fn request_ended_at(&self, at: Instant) {
        self.used_us.store(micros(at.saturating_duration_since(self.accepted)), Ordering::Relaxed);
        let before = self.requests.fetch_sub(1, Ordering::Relaxed);
        assert!(before > 0, "a request ended that had not begun");
    }

    /// A response frame is waiting for the client.
    pub(super) fn offered(&self) {
        if self.offered.fetch_add(1, Ordering::Relaxed) == 0 {
            self.taken_us.store(self.now_us(), Ordering::Relaxed);
        }
    }

    /// The client took a part of a frame.
    pub(super) fn on_progress(&self) {
        self.taken_us.store(self.now_us(), Ordering::Relaxed);
    }

    /// The client took a frame.
    pub(super) fn taken(&self) {
        self.on_progress();
        let before = self.offered.fetch_sub(1, Ordering::Relaxed);
        assert!(before > 0, "what was not offered was taken");
    }

    /// Whether its client has sent its preface or a whole request.
    pub(super) fn has_greeted(&self) -> bool {
        self.greeted.load(Ordering::Relaxed)
    }

    /// Time since its last request ended, or since it was accepted; zero while it must not be reclaimed.
    pub(super) fn quiet_for(&self) -> Duration {
        if self.requests.load(Ordering::Relaxed) > 0
            || self.protected.load(Ordering::Relaxed)
            || self.subscribed.load(Ordering::Relaxed)
            || self.partial_us.load(Ordering::Relaxed) > 0
        {
            return Duration::ZERO;
        }
        Duration::from_micros(self.now_us().saturating_sub(self.used_us.load(Ordering::Relaxed)))
    }

    /// Ends the connection's input. A request that was read before is still answered.
    pub(super) fn reclaim(&self) {
        self.reclaimed.store(true, Ordering::Release);
        self.reader.wake();
    }

    #[inline]
    pub(super) fn is_reclaimed(&self) -> bool {
        self.reclaimed.load(Ordering::Acquire)
    }

    /// Has `reclaim` wake this task. Ask `is_reclaimed` afterwards.
    pub(super) fn wake_on_reclaim(&self, waker: &Waker) {
        self.reader.register(waker);
    }

    /// The connection's share of the reply budget.
    #[inline]
    pub fn replies(&self) -> &Arc<ConnectionReplyBudget> {
        &self.replies
    }

    /// A permit for one operation, or `ResourceExhausted` at once.
    pub fn operation(&self) -> Result<OperationPermit<'_>, Error> {
        let before = self.operations.fetch_add(1, Ordering::Relaxed);
        let held = OperationPermit { activity: self };
        if before >= self.operations_max {
            let what = Resource::ConnectionRequests;
            return Err(Error::exhausted(what, self.operations_max));
        }
        Ok(held)
    }

    /// How long the client may pause at any rate. `None` if its rate is not judged.
    #[inline]
    pub(super) fn patience_us(&self) -> Option<u64> {
        let is_judged = self.replies.holds_much() && !self.subscribed.load(Ordering::Relaxed);
        is_judged.then_some(self.timeouts.stall_us / PATIENCE_DIVISOR)
    }

    /// Since when a response frame has been waiting for the client.
    pub(super) fn offered_us(&self) -> Option<u64> {
        (self.offered.load(Ordering::Relaxed) > 0).then(|| self.taken_us.load(Ordering::Relaxed))
    }

    /// Returns why the connection must close at `now_us`, or else the time of the next check. `blocked_us` is since
    /// when writes have blocked.
    pub fn verdict(&self, now_us: u64, blocked_us: Option<u64>) -> Result<u64, CloseReason> {
        let ConnTimeouts { handshake_us, idle_us, stall_us, request_us, .. } = self.timeouts;
        let mut check_us = u64::MAX;
        let mut due = |since_us: u64, timeout_us: u64, why: CloseReason| {
            let due_us = since_us.saturating_add(timeout_us);
            check_us = check_us.min(due_us);
            if now_us >= due_us { Err(why) } else { Ok(()) }
        };
        if let Some(since_us) = blocked_us {
            // As in Redis, a subscriber is limited by the size of its backlog, not by its age.
            let may_pause =
                self.subscribed.load(Ordering::Relaxed) && !self.replies.crowds_others();
            due(if may_pause { now_us } else { since_us }, stall_us, CloseReason::Stalled)?;
        }
        if self.requests.load(Ordering::Relaxed) == 0 {
            // Without a time-out for the handshake, the one for idleness counts from the start.
            if !self.has_greeted() && handshake_us != u64::MAX {
                due(0, handshake_us, CloseReason::Handshake)?;
            } else if self.subscribed.load(Ordering::Relaxed) {
                // Idleness begins now at the earliest.
                due(now_us, idle_us, CloseReason::Idle)?;
            } else {
                due(self.used_us.load(Ordering::Relaxed), idle_us, CloseReason::Idle)?;
            }
            let partial_us = self.partial_us.load(Ordering::Relaxed);
            if partial_us > 0 {
                // Bound both a silent client and one that trickles bytes: each holds shared memory.
                due(
                    self.read_us.load(Ordering::Relaxed).max(partial_us),
                    stall_us,
                    CloseReason::Stalled,
                )?;
                due(partial_us, request_us, CloseReason::Stalled)?;
            }
        } else {
            if let Some(since_us) = self.offered_us() {
                due(since_us, stall_us, CloseReason::Stalled)?;
            }
            // What is not offered yet may be at any time.
            check_us = check_us.min(now_us.saturating_add(stall_us));
        }
        Ok(check_us)
    }
}

/// Counts one operation in flight on a connection, until dropped.
#[derive(Debug)]
#[must_use]
pub struct OperationPermit<'a> {
    activity: &'a Activity,
}

impl Drop for OperationPermit<'_> {
    fn drop(&mut self) {
        self.activity.operations.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Counts a call that may keep its stream for long, until dropped: a watch, a pipeline or a call that waits.
#[derive(Debug)]
#[must_use]
pub(crate) struct LongCallPermit<A: Deref<Target = Activity>>(A);

impl<A: Deref<Target = Activity>> LongCallPermit<A> {
    /// One of the connection's `calls_max` permits, or `ResourceExhausted` at once.
    pub(crate) fn take(activity: A, calls_max: usize) -> Result<Self, Error> {
        let before = activity.long_calls.fetch_add(1, Ordering::Relaxed);
        let held = LongCallPermit(activity);
        if before >= calls_max {
            return Err(Error::exhausted(Resource::LongCalls, calls_max));
        }
        Ok(held)
    }
}

impl<A: Deref<Target = Activity>> Drop for LongCallPermit<A> {
    fn drop(&mut self) {
        self.0.long_calls.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use raftcache_base::metrics::Metrics;
    use raftcache_base::reply_budget::NodeReplyBudget;
    use raftcache_core::types::Reason;

    use super::*;

    const S: u64 = 1_000_000;

    fn activity(greeting_bytes: Option<usize>) -> Activity {
        let limits =
            ClientLimits { stall_timeout: Duration::from_secs(20), ..ClientLimits::default() };
        let replies = NodeReplyBudget::new(usize::MAX, usize::MAX, &Metrics::new());
        Activity::new(ConnTimeouts::new(&limits, greeting_bytes), 2, replies.share())
    }

    #[tokio::test(start_paused = true)]
    async fn who_does_not_make_itself_understood_is_closed() {
        let grpc = activity(Some(HTTP2_GREETING_BYTES));
        assert_eq!(grpc.verdict(0, None), Ok(10 * S));
        // One byte after the other does not help.
        grpc.has_read(32);
        assert_eq!(grpc.verdict(10 * S, None), Err(CloseReason::Handshake));
        grpc.has_read(1);
        assert_eq!(grpc.verdict(10 * S, None), Ok(600 * S));

        let http = activity(None);
        http.has_read(1_000);
        assert_eq!(http.verdict(10 * S, None), Err(CloseReason::Handshake), "half a head");
        http.request_began();
        http.request_ended();
        assert_eq!(http.verdict(10 * S, None), Ok(600 * S));
    }

    #[tokio::test(start_paused = true)]
    async fn who_asks_for_nothing_is_closed_in_the_end() {
        let activity = activity(None);
        activity.request_began();
        tokio::time::sleep(Duration::from_secs(5_000)).await;
        // A stream that lives for long is not idle, and nothing is waiting to be taken.
        assert_eq!(activity.verdict(activity.now_us(), None), Ok(5_020 * S));
        activity.request_ended();
        assert_eq!(activity.verdict(activity.now_us(), None), Ok(5_600 * S));
        assert_eq!(activity.verdict(5_600 * S, None), Err(CloseReason::Idle));
    }

    #[tokio::test(start_paused = true)]
    async fn a_protected_connection_is_not_reclaimed() {
        let activity = activity(None);
        tokio::time::sleep(Duration::from_secs(60)).await;
        for protected in [true, false] {
            activity.set_protected(protected);
            assert_eq!(activity.quiet_for().is_zero(), protected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_subscriber_is_never_idle() {
        let activity = activity(None);
        activity.request_began();
        activity.set_subscribed(true);
        activity.request_ended();
        tokio::time::sleep(Duration::from_secs(5_000)).await;
        assert_eq!(activity.verdict(5_000 * S, None), Ok(5_600 * S));
        assert_eq!(activity.quiet_for(), Duration::ZERO);
        assert_eq!(activity.verdict(5_000 * S, Some(0)), Ok(5_020 * S));
        let _unread = activity.replies().hold(usize::MAX / 4 * 3);
        assert_eq!(activity.verdict(5_000 * S, Some(0)), Err(CloseReason::Stalled));
    }

    #[tokio::test(start_paused = true)]
    async fn who_does_not_end_a_request_is_closed() {
        let activity = activity(None);
        activity.request_began();
        activity.request_ended();
        tokio::time::sleep(Duration::from_secs(1)).await;
        activity.set_partial_request(true);
        assert_eq!(activity.verdict(activity.now_us(), None), Ok(21 * S));
        for _ in 0..3 {
            tokio::time::sleep(Duration::from_secs(19)).await;
            activity.has_read(1);
            activity.set_partial_request(true);
            assert!(activity.verdict(activity.now_us(), None).is_ok(), "it goes on");
        }
        tokio::time::sleep(Duration::from_secs(4)).await;
        assert_eq!(
            activity.verdict(activity.now_us(), None),
            Err(CloseReason::Stalled),
            "for too long"
        );
        activity.set_partial_request(false);
        assert!(activity.verdict(activity.now_us(), None).is_ok());
        activity.set_partial_request(true);
        tokio::time::sleep(Duration::from_secs(20)).await;
        assert_eq!(activity.verdict(activity.now_us(), None), Err(CloseReason::Stalled), "silence");
    }

    #[tokio::test(start_paused = true)]
    async fn who_takes_nothing_is_closed_and_who_takes_slowly_is_not() {
        let activity = activity(None);
        activity.request_began();
        activity.offered();
        for _ in 0..10 {
            tokio::time::sleep(Duration::from_secs(19)).await;
            assert!(activity.verdict(activity.now_us(), None).is_ok());
            activity.taken();
            activity.offered();
        }
        tokio::time::sleep(Duration::from_secs(20)).await;
        assert_eq!(activity.verdict(activity.now_us(), None), Err(CloseReason::Stalled));
        activity.taken();
        let now_us = activity.now_us();
        assert!(activity.verdict(now_us, None).is_ok());
        // The socket itself is full.
        assert_eq!(activity.verdict(now_us, Some(now_us - 20 * S)), Err(CloseReason::Stalled));
        activity.request_ended();
    }

    #[test]
    fn past_its_share_a_connection_is_refused_and_told_so() {
        let activity = activity(None);
        let (first, _second) = (activity.operation().unwrap(), activity.operation().unwrap());
        let error = activity.operation().unwrap_err();
        let what = Resource::ConnectionRequests;
        assert_eq!(error.reason, Reason::ResourceExhausted { what, limit: 2 });
        assert!(error.retry_after.is_some());
        drop(first);
        drop(activity.operation().unwrap());
    }
}
