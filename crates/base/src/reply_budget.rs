//! Reply budgets: memory is reserved before a value enters a reply, and released when the client has read it (INV-8).
//!
//! Unread replies stay in the node, so a client that sends requests and never reads could exhaust its memory. Each
//! request therefore carries one [`ReplyBudget`], from the front end to the place where values are read, on this node
//! or another. A value that does not fit is not read into the reply. Reserved bytes also count against the connection
//! and the node ([`NodeReplyBudget`]). There, a connection with more than `REPLIES_FREE_BYTES` has a [`BudgetClass`].

mod queue;
mod sharing;

use std::cmp::Ordering::{Equal, Greater, Less};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use prometheus::IntCounter;
use raftcache_core::types::Resource;
use raftcache_core::types::error::{Error, Reason};
use raftcache_core::types::limits::{LARGE_REPLY_BYTES, REPLIES_FREE_BYTES};

use self::queue::ReplyGrant;
use super::byte_budget::{BudgetClass, BudgetDemand, ByteBudget, SharedBuffers};
use super::caller::presence::ClientPresence;
use super::metrics::Metrics;

/// Estimated size of a reply without its values: names, numbers and containers.
const REPLY_OVERHEAD_BYTES: usize = 1024;
/// Upper bound of the overhead of each value: version, time to live, tags and lengths.
pub const ANSWER_OVERHEAD_BYTES: usize = 64;
/// The kernels take most of a shorter reply at once, so the pace of its reader matters little.
const PACED_BYTES_MIN: usize = 2 << 20;

/// The bytes held by all replies of a node, over all its front ends.
#[derive(Debug)]
pub struct NodeReplyBudget {
    connection_bytes_max: usize,
    /// Invariant: it counts the sum of `held` over all connections, and each shared buffer once.
    all: ByteBudget,
    demand: Arc<BudgetDemand>,
    shared: Arc<SharedBuffers>,
    refused: IntCounter,
    refused_connection: IntCounter,
    refused_request: IntCounter,
}

/// The bytes held by the replies of one connection.
#[derive(Debug)]
pub struct ConnectionReplyBudget {
    replies: Arc<NodeReplyBudget>,
    /// Invariant: the sum over the live `HeldReplyBytes`, with their unspent grants.
    held: AtomicUsize,
    /// The connection's unsent bytes in shared buffers. `held` leaves them out.
    shared: AtomicUsize,
    /// Its class, and the bytes that count there: `held`, or none up to `REPLIES_FREE_BYTES`. parking_lot: held for moments.
    class: Mutex<(BudgetClass, usize)>,
    /// parking_lot: held for moments.
    pace: Mutex<ReadingPace>,
    /// Kept here because every request already holds its connection. A handle of its own would cost each request two atomics.
    pub client: Arc<ClientPresence>,
}

/// How a client has lately read its replies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ReadingPace {
    /// Its replies have the class of their size.
    #[default]
    Unknown,
    /// Its large replies have `BudgetClass::SLOW_CLIENTS`.
    Slow,
    /// Its replies have `BudgetClass::QUICK_READERS` if the class of their size is full.
    Quick,
}

/// Bytes counted against a connection; released on drop.
#[derive(Debug)]
#[must_use]
pub struct HeldReplyBytes {
    share: Arc<ConnectionReplyBudget>,
    bytes: AtomicUsize,
    grant: ReplyGrant,
}

/// The budget for the reply to one request. Clones share it, and the last clone releases it.
#[derive(Clone, Debug)]
pub struct ReplyBudget {
    /// `None`: unlimited and not counted.
    held: Option<Arc<HeldReplyBytes>>,
    bytes_max: usize,
    /// Copies of each value that are in memory until the reply is sent.
    copies: usize,
    when_full: WhenFull,
    /// `None`: that of the connection's size, with this reply.
    class: Option<BudgetClass>,
}

/// What becomes of a request whose reply does not fit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum WhenFull {
    Refuse,
    /// The front end retries when there is capacity, so the failure does not count as a refusal.
    Return,
    /// The service waits in the node's queue, and retries.
    Queue,
}

impl NodeReplyBudget {
    /// All front ends of a node share the counters and queues, which `metrics` holds.
    pub fn new(bytes_max: usize, connection_bytes_max: usize, metrics: &Metrics) -> Arc<Self> {
        let refused = |limit| metrics.refused.with_label_values(&[limit]);
        Arc::new(NodeReplyBudget {
            connection_bytes_max,
            all: metrics.budgets.named("replies", bytes_max),
            demand: Arc::clone(&metrics.budgets.reply_demand),
            shared: Arc::clone(&metrics.budgets.shared_replies),
            refused: refused("reply_bytes"),
            refused_connection: refused("connection_reply_bytes"),
            refused_request: refused("reads_reply"),
        })
    }

    /// Creates the budget of one connection.
    pub fn share(self: &Arc<Self>) -> Arc<ConnectionReplyBudget> {
        Arc::new(ConnectionReplyBudget {
            replies: Arc::clone(self),
            held: AtomicUsize::new(0),
            shared: AtomicUsize::new(0),
            class: Mutex::new((BudgetClass::of_size(0), 0)),
            pace: Mutex::default(),
            client: Arc::default(),
        })
    }
}

impl ConnectionReplyBudget {
    /// Whether both the connection and the node are within their limits.
    pub fn has_capacity(&self) -> bool {
        self.check(0, self.load(), 1, || self.class()).is_ok()
    }

    /// Whether the connection holds much while over half of the node's budget is used.
    pub fn crowds_others(&self) -> bool {
        self.load() + self.shared_bytes() > REPLIES_FREE_BYTES
            && self.replies.all.used() > self.replies.all.limit() / 2
    }

    /// Whether the connection holds so much that the pace of its client matters.
    #[inline]
    pub fn holds_much(&self) -> bool {
        self.load() + self.shared_bytes() >= PACED_BYTES_MIN
    }

    /// Whether a reply of the node waits for the budget, or was just refused.
    pub fn is_node_short(&self) -> bool {
        self.replies.demand.is_unmet()
    }

    pub fn set_pace(&self, pace: ReadingPace) {
        *self.pace.lock() = pace;
    }

    /// The class in which the connection asks for a total of `bytes`.
    fn class_for(&self, bytes: usize) -> BudgetClass {
        match bytes >= PACED_BYTES_MIN && *self.pace.lock() == ReadingPace::Slow {
            true => BudgetClass::SLOW_CLIENTS,
            false => BudgetClass::of_size(bytes),
        }
    }

    fn load(&self) -> usize {
        self.held.load(Ordering::Relaxed)
    }

    /// Creates the budget for one reply of at most `bytes_max` on this connection.
    pub fn budget(self: &Arc<Self>, bytes_max: usize) -> ReplyBudget {
        let held = Some(Arc::new(self.hold(REPLY_OVERHEAD_BYTES)));
        ReplyBudget { held, bytes_max, copies: 1, when_full: WhenFull::Refuse, class: None }
    }

    /// Counts bytes without checking the limits.
    pub fn hold(self: &Arc<Self>, bytes: usize) -> HeldReplyBytes {
        self.add(bytes);
        HeldReplyBytes {
            share: Arc::clone(self),
            bytes: AtomicUsize::new(bytes),
            grant: ReplyGrant::default(),
        }
    }

    /// Counts `bytes`; returns the connection's previous total.
    fn add(&self, bytes: usize) -> usize {
        self.replies.all.add(bytes);
        let before = self.held.fetch_add(bytes, Ordering::Relaxed);
        if before.saturating_add(bytes) > REPLIES_FREE_BYTES {
            self.update_class(None);
        }
        before
    }

    fn subtract(&self, bytes: usize) {
        let before = self.held.fetch_sub(bytes, Ordering::Relaxed);
        assert!(before >= bytes, "reply bytes were released twice");
        if before > REPLIES_FREE_BYTES {
            self.update_class(None);
        }
        self.replies.all.subtract(bytes);
    }

    fn class(&self) -> BudgetClass {
        self.class.lock().0
    }

    /// Counts `held` in the class `to`. Without one, the connection keeps its class while its client reads: otherwise a
    /// crowd would move on through the smaller classes, and fill them all.
    #[inline(never)]
    fn update_class(&self, to: Option<BudgetClass>) {
        let mut counted = self.class.lock();
        let (class, before) = *counted;
        let bytes = Some(self.load()).filter(|held| *held > REPLIES_FREE_BYTES).unwrap_or(0);
        let to = to.unwrap_or(if before > 0 { class } else { BudgetClass::of_size(bytes) });
        let moved = if to == class { 0 } else { before };
        self.replies.all.assign(to, before - moved, bytes);
        self.replies.all.assign(class, moved, 0);
        *counted = (to, bytes);
    }

    /// Whether the node has room for the connection to hold `bytes` in `class`. A reply of any size fits in the end.
    #[inline(never)]
    fn has_room(&self, bytes: usize, class: BudgetClass) -> bool {
        let (all, counted) = (&self.replies.all, self.class.lock());
        let own = if counted.0 == class { counted.1 } else { 0 };
        let of_class = all.class_used(class).saturating_sub(own);
        let of_all = all.used().saturating_sub(self.load());
        all.has_room(bytes, of_class, of_all) || all.may_exceed(of_class, of_all)
    }

    /// Checks that `bytes` more fit. The connection holds `held`, and the asking reply `own` of these. A single reply always
    /// fits, and a connection that holds little is not refused because of others.
    fn check(
        &self,
        own: usize,
        held: usize,
        bytes: usize,
        class: impl FnOnce() -> BudgetClass,
    ) -> Result<(), Error> {
        let (bytes_max, unsent) = (self.replies.connection_bytes_max, held + self.shared_bytes());
        if unsent.saturating_add(bytes) > bytes_max {
            // Small replies are always under way, so a large one could never be the only one.
            let is_large = own.saturating_add(bytes) > LARGE_REPLY_BYTES;
            if unsent > own + if is_large { bytes_max / 4 } else { 0 } {
                return Err(Error::exhausted(Resource::ConnectionReplyBytes, bytes_max));
            }
        }
        let total = held.saturating_add(bytes);
        if total > REPLIES_FREE_BYTES && !self.has_room(total, class()) {
            return Err(Error::exhausted(Resource::ReplyBytes, self.replies.all.limit()));
        }
        Ok(())
    }

    /// Counts `error` in the metrics if it is a refusal by a reply budget.
    pub fn count(&self, error: &Error) {
        match &error.reason {
            Reason::ResourceExhausted { what: Resource::ConnectionReplyBytes, .. } => {
                self.replies.refused_connection.inc();
            }
            Reason::ResourceExhausted { what: Resource::ReplyBytes, .. } => {
                self.replies.demand.on_unmet();
                self.replies.refused.inc();
            }
            Reason::ReplyTooLarge { .. } => self.replies.refused_request.inc(),
            _ => {}
        }
    }
}

impl HeldReplyBytes {
    fn load(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Sets the held size without checking the limits.
    pub fn resize(&self, bytes: usize) {
        if bytes == self.load() {
            return;
        }
        let before = self.bytes.swap(bytes, Ordering::Relaxed);
        match bytes.cmp(&before) {
            Greater => {
                self.share.add(bytes - before);
            }
            Less => self.share.subtract(before - bytes),
            Equal => {}
        }
    }
}

impl Drop for HeldReplyBytes {
    fn drop(&mut self) {
        self.share.subtract(self.load());
        self.spend_grant(usize::MAX);
    }
}

impl Default for ReplyBudget {
    /// An unlimited budget, for the node's own requests.
    fn default() -> Self {
        let when_full = WhenFull::Refuse;
        ReplyBudget { held: None, bytes_max: usize::MAX, copies: 1, when_full, class: None }
    }
}

impl ReplyBudget {
    /// The connection that is charged; `None` for an unlimited budget.
    #[inline]
    pub fn connection(&self) -> Option<&ConnectionReplyBudget> {
        Some(&self.held.as_ref()?.share)
    }

    /// Returns this budget for a caller that retries when there is capacity: failures do not count as refusals.
    pub fn waiting(self) -> ReplyBudget {
        ReplyBudget { when_full: WhenFull::Return, ..self }
    }

    /// Returns this budget for a caller that has no earlier replies to send, and so can make no room by itself.
    pub fn queueing(self) -> ReplyBudget {
        let when_full = if self.held.is_some() { WhenFull::Queue } else { self.when_full };
        ReplyBudget { when_full, ..self }
    }

    /// Returns this budget for replies that are not the next one that their client needs.
    pub fn reading_ahead(self) -> ReplyBudget {
        ReplyBudget { class: Some(BudgetClass::READ_AHEAD), ..self }
    }

    /// Whether a request whose reply does not fit should `wait_for` its bytes.
    pub fn is_queueing(&self) -> bool {
        self.when_full == WhenFull::Queue
    }

    /// Whether the caller retries what did not fit.
    #[inline]
    fn is_waiting(&self) -> bool {
        self.when_full != WhenFull::Refuse
    }

    /// Returns this budget for a reply that is encoded while its values are still in memory: each value counts twice.
    pub fn counted_twice(self) -> ReplyBudget {
        ReplyBudget { copies: 2, ..self }
    }

    /// Returns this budget, capped at `bytes_max`.
    pub fn capped_at(&self, bytes_max: usize) -> ReplyBudget {
        ReplyBudget { bytes_max: bytes_max.min(self.bytes_max), ..self.clone() }
    }

    /// Checks that a request with this budget may start.
    ///
    /// # Errors
    /// `ResourceExhausted` if the connection or the node holds too many unread reply bytes.
    pub fn admit(&self) -> Result<(), Error> {
        let Some(held) = self.held.as_ref().filter(|_| !self.is_waiting()) else { return Ok(()) };
        let (share, own) = (&held.share, held.load());
        share.check(own, share.load(), 1, || share.class()).inspect_err(|error| share.count(error))
    }

    /// The bytes charged for a value of this length.
    fn cost(&self, bytes: usize) -> usize {
        bytes.saturating_add(ANSWER_OVERHEAD_BYTES).saturating_mul(self.copies)
    }

    /// Reserves memory for a value of this length. An answer without a value always fits.
    ///
    /// # Errors
    /// `ReplyTooLarge` if the reply would exceed its own limit; `ResourceExhausted` if the connection or the node
    /// holds too many unread reply bytes.
    pub fn reserve(&self, bytes: usize) -> Result<(), Error> {
        self.try_reserve(bytes).inspect_err(|error| match &self.held {
            Some(held) if self.is_waiting() => held.on_missing(self.cost(bytes)),
            _ => self.refused(error),
        })
    }

    /// Reserves memory for values of all these lengths, or for none. A failure does not count as a refusal.
    pub fn reserve_all(&self, lengths: impl Iterator<Item = usize>) -> bool {
        let bytes = lengths.reduce(|sum, bytes| sum + ANSWER_OVERHEAD_BYTES + bytes);
        bytes.is_none_or(|bytes| self.try_reserve(bytes).is_ok())
    }

    fn try_reserve(&self, bytes: usize) -> Result<(), Error> {
        let Some(held) = &self.held else { return Ok(()) };
        if bytes == 0 {
            self.force_reserve(0);
            return Ok(());
        }
        let length = bytes.saturating_add(ANSWER_OVERHEAD_BYTES);
        let bytes = self.cost(bytes);
        let own = held.bytes.fetch_add(bytes, Ordering::Relaxed);
        let connection = held.share.add(bytes);
        let others = (own - own.min(REPLY_OVERHEAD_BYTES)) / self.copies;
        let reply_bytes = others.saturating_add(length);
        let taken = match reply_bytes > self.bytes_max.saturating_add(ANSWER_OVERHEAD_BYTES) {
            true => {
                let (bytes, bytes_max) = (reply_bytes as u64, self.bytes_max as u64);
                Err(Reason::ReplyTooLarge { bytes, bytes_max }.into())
            }
            false if connection.saturating_add(bytes) > REPLIES_FREE_BYTES => {
                self.enter_class(held, own, connection, bytes)
            }
            false => held.share.check(own, connection, bytes, || held.share.class()),
        };
        taken.inspect_err(|_| {
            held.bytes.fetch_sub(bytes, Ordering::Relaxed);
            held.share.subtract(bytes);
        })
    }

    /// Reserves memory without checking the limits, for the result of an operation that has taken effect.
    pub fn force_reserve(&self, bytes: usize) {
        if let Some(held) = &self.held {
            let bytes = self.cost(bytes);
            held.bytes.fetch_add(bytes, Ordering::Relaxed);
            held.share.add(bytes);
        }
    }

    /// Releases the reservation for a value of this length.
    pub fn release(&self, bytes: usize) {
        if let Some(held) = &self.held {
            let bytes = self.cost(bytes);
            let before = held.bytes.fetch_sub(bytes, Ordering::Relaxed);
            assert!(before >= bytes, "reply bytes were released twice");
            held.share.subtract(bytes);
        }
    }

    /// Counts a refusal that a `waiting` budget did not count.
    pub fn refused(&self, error: &Error) {
        if let Some(held) = &self.held {
            held.share.count(error);
        }
    }

    /// Reserved bytes; 0 for an unlimited budget.
    pub fn bytes(&self) -> usize {
        self.held.as_ref().map_or(0, |held| held.load())
    }
}

/// Whether an operation was refused because its answer did not fit the reply budget. It had no effect.
pub fn is_over_budget(error: &Error) -> bool {
    match &error.reason {
        Reason::ReplyTooLarge { .. } => true,
        Reason::ResourceExhausted { what, .. } => {
            matches!(what, Resource::ConnectionReplyBytes | Resource::ReplyBytes)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::Outcome;

    use super::*;

    const MIB: usize = 1024 * 1024;

    fn replies(
        bytes_max: usize,
        connection_bytes_max: usize,
    ) -> (Arc<NodeReplyBudget>, Arc<Metrics>) {
        let metrics = Metrics::new();
        (NodeReplyBudget::new(bytes_max, connection_bytes_max, &metrics), metrics)
    }

    #[test]
    fn past_its_share_a_connection_is_refused_at_once_and_told_when_to_retry() {
        let (replies, metrics) = replies(8 * MIB, 2 * MIB);
        let share = replies.share();
        let first = share.budget(4 * MIB);
        first.reserve(3 * MIB).expect("one reply alone always fits");
        let second = share.budget(4 * MIB);
        let error = second.reserve(1).unwrap_err();
        let reason =
            Reason::ResourceExhausted { what: Resource::ConnectionReplyBytes, limit: 2 << 20 };
        assert_eq!(error.reason, reason);
        assert_eq!(error.outcome(), Outcome::Rejected);
        assert!(error.retry_after.is_some() && is_over_budget(&error));
        assert!(share.budget(1).admit().is_err(), "nothing is begun for it either");
        replies.share().budget(1).admit().expect("another connection is not concerned");
        drop(first);
        second.reserve(1).unwrap();
        drop(second);
        share.budget(1).admit().unwrap();
        let label = ["connection_reply_bytes"];
        assert_eq!(metrics.refused.with_label_values(&label).get(), 2);
        assert_eq!(replies.all.used(), 0, "a refusal holds nothing");
    }

    #[test]
    fn all_connections_share_one_number_and_who_holds_little_is_let_through() {
        let (replies, metrics) = replies(4 * MIB, 2 * MIB);
        let shares: Vec<_> = (0..3).map(|_| replies.share()).collect();
        let held: Vec<_> = shares.iter().map(|share| share.hold(MIB)).collect();
        let other = replies.share();
        let error = other.budget(2 * MIB).reserve(900_000).unwrap_err();
        assert_eq!(
            error.reason,
            Reason::ResourceExhausted { what: Resource::ReplyBytes, limit: 4 << 20 }
        );
        for bytes in [100_000, MIB + MIB / 2] {
            other.budget(2 * MIB).reserve(bytes).expect("its size has room of its own");
        }
        let over = shares[0].hold(10 * MIB);
        assert!(
            !shares[1].has_capacity() && shares[1].budget(1).admit().is_err(),
            "it begins nothing"
        );
        other.budget(MIB).reserve(100).expect("a small reply to who holds nothing");
        drop((held, over));
        shares[1].budget(2 * MIB).reserve(900_000).unwrap();
        assert_eq!(metrics.refused.with_label_values(&["reply_bytes"]).get(), 2);
        assert_eq!(replies.all.class_used(BudgetClass::of_size(MIB)), 0);
    }

    #[test]
    fn one_large_reply_fits_beside_small_ones() {
        let share = replies(16 * MIB, 16 * MIB).0.share();
        let (_small, large) = (share.hold(MIB), share.budget(usize::MAX));
        large.reserve(20 * MIB).unwrap();
        assert!(share.budget(usize::MAX).reserve(20 * MIB).is_err());
    }

    /// Front ends of one node have one budget: that of its metrics.
    #[test]
    fn the_front_ends_of_a_node_share_one_number() {
        let (grpc, metrics) = replies(MIB, MIB);
        let http = NodeReplyBudget::new(MIB, MIB, &metrics);
        let held = grpc.share().hold(MIB);
        assert!(http.share().budget(MIB).reserve(MIB / 2).is_err());
        drop(held);
        http.share().budget(MIB).reserve(MIB / 2).unwrap();
    }

    #[test]
    fn a_reply_has_a_length_of_its_own() {
        let (replies, metrics) = replies(8 * MIB, 8 * MIB);
        let budget = replies.share().budget(1_000);
        budget.reserve(600).unwrap();
        let error = budget.reserve(600).unwrap_err();
        assert!(matches!(error.reason, Reason::ReplyTooLarge { bytes_max: 1_000, .. }), "{error}");
        assert!(is_over_budget(&error) && error.retry_after.is_none());
        assert_eq!(metrics.refused.with_label_values(&["reads_reply"]).get(), 1);
        assert!(budget.clone().waiting().reserve(600).is_err());
        assert_eq!(metrics.refused.with_label_values(&["reads_reply"]).get(), 1, "it asks again");
        budget.release(600);
        budget.reserve(600).expect("there is capacity again");
        budget.reserve(0).expect("a number fits where no value does");
        budget.force_reserve(5_000);
        assert!(budget.bytes() > 5_600, "what must be given is counted too");
        drop(budget);
        assert_eq!(replies.all.used(), 0);
        ReplyBudget::default().reserve(usize::MAX).expect("nobody counts");
    }

    #[test]
    fn values_fit_together_if_they_fit_one_by_one() {
        for bytes_max in 700..760 {
            let (replies, metrics) = replies(MIB, MIB);
            let [all, each] = [(); 2].map(|()| replies.share().budget(bytes_max).counted_twice());
            let fits = all.reserve_all([100, 0, 500].into_iter());
            assert_eq!(metrics.refused.with_label_values(&["reads_reply"]).get(), 0);
            assert_eq!(fits, [100, 0, 500].iter().all(|bytes| each.reserve(*bytes).is_ok()));
            assert_eq!(all.bytes(), if fits { each.bytes() } else { REPLY_OVERHEAD_BYTES });
        }
    }
}
