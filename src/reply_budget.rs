//! Room for replies: taken before a value is put into one, and given back when its client has taken it
//! (INV-8).
//!
//! A client decides how much of a reply it takes, and when. What it does not take stays in the node, so
//! a client that asks and never reads could make a node hold as many replies as it can ask for. Each
//! request therefore has one [`ReplyBudget`], from the front end that reads the request to the place where
//! values are read, here or at another node: a value whose length does not fit is not read into the
//! reply. What a room holds counts for its connection and for the node ([`Replies`]).

use std::cmp::Ordering::{Equal, Greater, Less};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use prometheus::IntCounter;
use raftcache_core::types::error::{Error, Reason};
use raftcache_core::types::limits::REPLIES_FREE_BYTES;

use super::metrics::Metrics;

/// What a reply takes beside its values, about: names and numbers, and what they are kept in.
const REPLY_OVERHEAD_BYTES: usize = 1024;
/// What each value in it takes beside its bytes, at most: its version, its time to live, tags and lengths.
pub const ANSWER_OVERHEAD_BYTES: usize = 64;

const WHAT_CONNECTION: &str = "bytes of replies not taken on the connection";
const WHAT_NODE: &str = "bytes of replies not taken";

/// The bytes that the replies of a node hold, over all its front ends.
#[derive(Debug)]
pub struct Replies {
    bytes_max: usize,
    connection_bytes_max: usize,
    /// Invariant: the sum of `held` over all shares of the node.
    used: Arc<AtomicUsize>,
    refused: IntCounter,
    refused_connection: IntCounter,
    refused_request: IntCounter,
}

/// What the replies of one connection hold of it.
#[derive(Debug)]
pub struct Share {
    replies: Arc<Replies>,
    /// Invariant: the sum of the living `Held`.
    held: AtomicUsize,
}

/// Bytes of a connection's share; given back when dropped.
#[derive(Debug)]
#[must_use]
pub struct Held {
    share: Arc<Share>,
    bytes: AtomicUsize,
}

/// Room for the reply to one request. Clones are the same room, which is given back with the last of them.
#[derive(Clone, Debug)]
pub struct ReplyBudget {
    /// `None`: nobody counts.
    held: Option<Arc<Held>>,
    bytes_max: usize,
    /// How often a value is in memory until the reply is on its way.
    copies: usize,
    /// Whoever has no room asks again when there is some: no refusal.
    waits: bool,
}

impl Replies {
    /// The front ends of a node share one number: that of its metrics.
    pub fn new(bytes_max: usize, connection_bytes_max: usize, metrics: &Metrics) -> Arc<Self> {
        let refused = |limit| metrics.refused.with_label_values(&[limit]);
        Arc::new(Replies {
            bytes_max,
            connection_bytes_max,
            used: metrics.budgets.used("replies", bytes_max),
            refused: refused("reply_bytes"),
            refused_connection: refused("connection_reply_bytes"),
            refused_request: refused("reads_reply"),
        })
    }

    /// The share of a connection.
    pub fn share(self: &Arc<Self>) -> Arc<Share> {
        Arc::new(Share { replies: Arc::clone(self), held: AtomicUsize::new(0) })
    }
}

impl Share {
    /// Whether the connection, and the node, hold no more than they may.
    pub fn has_room(&self) -> bool {
        self.check(0, self.load(), self.replies.used.load(Ordering::Relaxed), 1).is_ok()
    }

    fn load(&self) -> usize {
        self.held.load(Ordering::Relaxed)
    }

    /// Room for the reply to one request of this connection, of so many bytes at most.
    pub fn room(self: &Arc<Self>, bytes_max: usize) -> ReplyBudget {
        let held = Some(Arc::new(self.hold(REPLY_OVERHEAD_BYTES)));
        ReplyBudget { held, bytes_max, copies: 1, waits: false }
    }

    /// Counts what must be held however much it is.
    pub fn hold(self: &Arc<Self>, bytes: usize) -> Held {
        self.add(bytes);
        Held { share: Arc::clone(self), bytes: AtomicUsize::new(bytes) }
    }

    /// Counts so many bytes; what the connection and the node held before.
    fn add(&self, bytes: usize) -> (usize, usize) {
        let held = self.held.fetch_add(bytes, Ordering::Relaxed);
        (held, self.replies.used.fetch_add(bytes, Ordering::Relaxed))
    }

    fn subtract(&self, bytes: usize) {
        self.replies.used.fetch_sub(bytes, Ordering::Relaxed);
        let before = self.held.fetch_sub(bytes, Ordering::Relaxed);
        assert!(before >= bytes, "room was given back twice");
    }

    /// Whether `bytes` more fit where so many are held, `own` of them by who asks. One reply alone always
    /// does, and a connection that holds little is not refused for what the others hold.
    fn check(&self, own: usize, held: usize, used: usize, bytes: usize) -> Result<(), Error> {
        let replies = &*self.replies;
        let past = |before: usize, max: usize| before > own && before.saturating_add(bytes) > max;
        if past(held, replies.connection_bytes_max) {
            return Err(Error::exhausted(WHAT_CONNECTION, replies.connection_bytes_max));
        }
        if past(used, replies.bytes_max) && held.saturating_add(bytes) > REPLIES_FREE_BYTES {
            return Err(Error::exhausted(WHAT_NODE, replies.bytes_max));
        }
        Ok(())
    }

    /// Counts a refusal for want of room; any other error is none.
    pub fn count(&self, error: &Error) {
        match &error.reason {
            Reason::ResourceExhausted { what: WHAT_CONNECTION, .. } => {
                self.replies.refused_connection.inc();
            }
            Reason::ResourceExhausted { what: WHAT_NODE, .. } => self.replies.refused.inc(),
            Reason::ReplyTooLarge { .. } => self.replies.refused_request.inc(),
            _ => {}
        }
    }
}

impl Held {
    fn load(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// It is so many bytes from now on, whatever room there is.
    pub fn settle(&self, bytes: usize) {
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

impl Drop for Held {
    fn drop(&mut self) {
        self.share.subtract(self.load());
    }
}

impl Default for ReplyBudget {
    /// Without an end: of what the node asks itself.
    fn default() -> Self {
        ReplyBudget { held: None, bytes_max: usize::MAX, copies: 1, waits: false }
    }
}

impl ReplyBudget {
    /// The same room, for one who asks again when there is more: what does not fit is not counted as refused.
    pub fn waiting(self) -> ReplyBudget {
        ReplyBudget { waits: true, ..self }
    }

    /// The same room, for a reply that is written out while the values are still there: each counts twice until then.
    pub fn written_out(self) -> ReplyBudget {
        ReplyBudget { copies: 2, ..self }
    }

    /// The same room, of which no more than `bytes_max` may be used.
    pub fn within(&self, bytes_max: usize) -> ReplyBudget {
        ReplyBudget { bytes_max: bytes_max.min(self.bytes_max), ..self.clone() }
    }

    /// Whether anything may be begun that answers into it.
    ///
    /// # Errors
    /// `ResourceExhausted` if its connection, or the node, holds too much that was not taken.
    pub fn admit(&self) -> Result<(), Error> {
        let Some(held) = self.held.as_ref().filter(|_| !self.waits) else { return Ok(()) };
        let (share, own) = (&held.share, held.load());
        let (connection, node) = (share.load(), share.replies.used.load(Ordering::Relaxed));
        share.check(own, connection, node, 1).inspect_err(|error| share.count(error))
    }

    /// What a value of so many bytes takes.
    fn cost(&self, bytes: usize) -> usize {
        bytes.saturating_add(ANSWER_OVERHEAD_BYTES).saturating_mul(self.copies)
    }

    /// Takes room for a value of so many bytes; for an answer without any there always is.
    ///
    /// # Errors
    /// `ReplyTooLarge` if the reply would be larger than it may be, `ResourceExhausted` if its connection, or
    /// the node, holds too much that was not taken.
    pub fn take(&self, bytes: usize) -> Result<(), Error> {
        let Some(held) = &self.held else { return Ok(()) };
        if bytes == 0 {
            self.hold(0);
            return Ok(());
        }
        let length = bytes.saturating_add(ANSWER_OVERHEAD_BYTES);
        let bytes = self.cost(bytes);
        let own = held.bytes.fetch_add(bytes, Ordering::Relaxed);
        let (connection, node) = held.share.add(bytes);
        let others = (own - own.min(REPLY_OVERHEAD_BYTES)) / self.copies;
        let whole = others.saturating_add(length);
        let taken = match whole > self.bytes_max.saturating_add(ANSWER_OVERHEAD_BYTES) {
            true => {
                let (bytes, bytes_max) = (whole as u64, self.bytes_max as u64);
                Err(Reason::ReplyTooLarge { bytes, bytes_max }.into())
            }
            false => held.share.check(own, connection, node, bytes),
        };
        taken.inspect_err(|error| {
            held.bytes.fetch_sub(bytes, Ordering::Relaxed);
            held.share.subtract(bytes);
            if !self.waits {
                held.share.count(error);
            }
        })
    }

    /// Takes room for a value that must be given whatever it weighs: what it tells has happened.
    pub fn hold(&self, bytes: usize) {
        if let Some(held) = &self.held {
            let bytes = self.cost(bytes);
            held.bytes.fetch_add(bytes, Ordering::Relaxed);
            held.share.add(bytes);
        }
    }

    /// Gives back what was taken or held for a value of so many bytes.
    pub fn give_back(&self, bytes: usize) {
        if let Some(held) = &self.held {
            let bytes = self.cost(bytes);
            let before = held.bytes.fetch_sub(bytes, Ordering::Relaxed);
            assert!(before >= bytes, "room for a value was given back twice");
            held.share.subtract(bytes);
        }
    }

    /// Counts a refusal for want of room that a waiting room did not count.
    pub fn refused(&self, error: &Error) {
        if let Some(held) = &self.held {
            held.share.count(error);
        }
    }

    /// Bytes that are held for it, none if nobody counts.
    pub fn bytes(&self) -> usize {
        self.held.as_ref().map_or(0, |held| held.load())
    }
}

/// Whether something was left out because there was no room for it in the reply: nothing was done.
pub fn is_left_out(error: &Error) -> bool {
    match &error.reason {
        Reason::ReplyTooLarge { .. } => true,
        Reason::ResourceExhausted { what, .. } => *what == WHAT_CONNECTION || *what == WHAT_NODE,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::Outcome;

    use super::*;

    const MIB: usize = 1024 * 1024;

    fn replies(bytes_max: usize, connection_bytes_max: usize) -> (Arc<Replies>, Arc<Metrics>) {
        let metrics = Metrics::new();
        (Replies::new(bytes_max, connection_bytes_max, &metrics), metrics)
    }

    #[test]
    fn past_its_share_a_connection_is_refused_at_once_and_told_when_to_retry() {
        let (replies, metrics) = replies(8 * MIB, 2 * MIB);
        let share = replies.share();
        let first = share.room(4 * MIB);
        first.take(3 * MIB).expect("one reply alone always fits");
        let second = share.room(4 * MIB);
        let error = second.take(1).unwrap_err();
        let reason = Reason::ResourceExhausted { what: WHAT_CONNECTION, limit: 2 << 20 };
        assert_eq!(error.reason, reason);
        assert_eq!(error.outcome(), Outcome::Rejected);
        assert!(error.retry_after.is_some() && is_left_out(&error));
        assert!(share.room(1).admit().is_err(), "nothing is begun for it either");
        replies.share().room(1).admit().expect("another connection is not concerned");
        drop(first);
        second.take(1).unwrap();
        drop(second);
        share.room(1).admit().unwrap();
        let label = ["connection_reply_bytes"];
        assert_eq!(metrics.refused.with_label_values(&label).get(), 2);
        assert_eq!(replies.used.load(Ordering::Relaxed), 0, "a refusal holds nothing");
    }

    #[test]
    fn all_connections_share_one_number_and_who_holds_little_is_let_through() {
        let (replies, metrics) = replies(4 * MIB, 2 * MIB);
        let shares: Vec<_> = (0..3).map(|_| replies.share()).collect();
        let held: Vec<_> = shares.iter().map(|share| share.hold(MIB)).collect();
        let other = replies.share();
        let error = other.room(2 * MIB).take(MIB).unwrap_err();
        assert_eq!(error.reason, Reason::ResourceExhausted { what: WHAT_NODE, limit: 4 << 20 });
        let over = shares[0].hold(MIB);
        assert!(!shares[1].has_room() && shares[1].room(1).admit().is_err(), "it begins nothing");
        other.room(MIB).take(100).expect("a small reply to who holds nothing");
        drop((held, over));
        shares[1].room(2 * MIB).take(MIB).unwrap();
        assert_eq!(metrics.refused.with_label_values(&["reply_bytes"]).get(), 2);
    }

    /// Front ends of one node have one budget: that of its metrics.
    #[test]
    fn the_front_ends_of_a_node_share_one_number() {
        let (grpc, metrics) = replies(MIB, MIB);
        let http = Replies::new(MIB, MIB, &metrics);
        let held = grpc.share().hold(MIB);
        assert!(http.share().room(MIB).take(MIB / 2).is_err());
        drop(held);
        http.share().room(MIB).take(MIB / 2).unwrap();
    }

    #[test]
    fn a_reply_has_a_length_of_its_own() {
        let (replies, metrics) = replies(8 * MIB, 8 * MIB);
        let room = replies.share().room(1_000);
        room.take(600).unwrap();
        let error = room.take(600).unwrap_err();
        assert!(matches!(error.reason, Reason::ReplyTooLarge { bytes_max: 1_000, .. }), "{error}");
        assert!(is_left_out(&error) && error.retry_after.is_none());
        assert_eq!(metrics.refused.with_label_values(&["reads_reply"]).get(), 1);
        assert!(room.clone().waiting().take(600).is_err());
        assert_eq!(metrics.refused.with_label_values(&["reads_reply"]).get(), 1, "it asks again");
        room.give_back(600);
        room.take(600).expect("there is room again");
        room.take(0).expect("a number has room where no value has any");
        room.hold(5_000);
        assert!(room.bytes() > 5_600, "what must be given is counted too");
        drop(room);
        assert_eq!(replies.used.load(Ordering::Relaxed), 0);
        ReplyBudget::default().take(usize::MAX).expect("nobody counts");
    }
}
