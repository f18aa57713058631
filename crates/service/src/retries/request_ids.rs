//! Request ids that the node assigns to writes, so that its own retries apply once (INV-6).
//!
//! A group remembers the last `SESSION_REPLIES_MAX` replies of a session and refuses an older sequence number as
//! `SessionExpired`, even one that was never applied. The numbers in use in a session must therefore stay within that
//! range. The node keeps a pool of sessions, each with a sliding window: a number is issued only while it is less
//! than `WINDOW` past the oldest one in use. A slow operation stalls its session, and the pool continues with
//! another.
//!
//! The most recently used session is used next, so that groups remember only as many sessions as the current load
//! needs. Each thread has its own pool, and uses the others only when the node may open no more sessions.
//!
//! A number is released when its operation ends, whatever the outcome. A late copy of the write finds its remembered
//! reply or `SessionExpired`; it is never applied twice.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use raftcache_base::runtime::striped::Striped;
use raftcache_core::types::limits::{SESSION_REPLIES_MAX, SESSIONS_MAX};
use raftcache_core::types::{Error, RequestId, Resource};

/// Numbers in use within one session: half of what a group remembers, so that even a number that
/// was given back just now is still remembered when a late copy of it arrives.
const WINDOW: u64 = 64;
/// Most sessions of one node.
const POOL_SESSIONS_MAX: usize = 2048;
const _: () = assert!(WINDOW as usize * 2 <= SESSION_REPLIES_MAX);
const _: () = assert!(WINDOW <= u64::BITS as u64);
const _: () = assert!(POOL_SESSIONS_MAX * 8 <= SESSIONS_MAX);

/// The node's own request ids. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct RequestIds {
    /// Random at each start of the node: no two starts share a session.
    seed: u128,
    pools: Arc<Pools>,
}

#[derive(Debug, Default)]
struct Pools {
    /// Invariant: the number of all windows, at most `POOL_SESSIONS_MAX`.
    sessions: AtomicUsize,
    // parking_lot: held for a few instructions, never across an await.
    stripes: Striped<Mutex<Pool>>,
}

#[derive(Debug, Default)]
struct Pool {
    windows: Vec<SessionWindow>,
    /// Sessions with free numbers; the last is used next. Invariant: `i` is in it iff `windows[i].has_capacity()`.
    available: Vec<usize>,
}

#[derive(Debug, Default)]
struct SessionWindow {
    /// Unique over all pools.
    session: usize,
    /// Oldest number in use, or `next`. Invariant: `base <= next <= base + WINDOW`.
    base: u64,
    /// Next number to give out.
    next: u64,
    /// Bit `i`: number `base + i` was released. Invariant: bit 0 is clear.
    returned: u64,
}

/// One request id, in use until dropped.
#[derive(Debug)]
pub(crate) struct IssuedId<'a> {
    ids: Cow<'a, RequestIds>,
    number: IssuedNumber,
}

#[derive(Clone, Copy, Debug)]
struct IssuedNumber {
    stripe: usize,
    window: usize,
    session: usize,
    sequence: u64,
}

impl RequestIds {
    pub(crate) fn new(seed: u128) -> Self {
        RequestIds { seed, pools: Arc::default() }
    }

    /// Issues an unused id.
    pub(crate) fn take(&self) -> Result<IssuedId<'_>, Error> {
        Ok(IssuedId { ids: Cow::Borrowed(self), number: self.issue()? })
    }

    /// Issues an unused id that may outlive its request.
    pub(crate) fn take_owned(&self) -> Result<IssuedId<'static>, Error> {
        Ok(IssuedId { ids: Cow::Owned(self.clone()), number: self.issue()? })
    }

    /// Whether background work must leave the remaining sessions to clients.
    pub(crate) fn are_scarce(&self) -> bool {
        let full = self.pools.stripes.own_first().map(|(_, pool)| {
            let pool = pool.lock();
            pool.windows.len() - pool.available.len()
        });
        full.sum::<usize>() > POOL_SESSIONS_MAX / 2
    }

    fn issue(&self) -> Result<IssuedNumber, Error> {
        let Pools { sessions, stripes } = &*self.pools;
        let issued = stripes.own_first().find_map(|(at, pool)| pool.lock().issue(at, sessions));
        issued.ok_or_else(|| Error::exhausted(Resource::Sessions, POOL_SESSIONS_MAX))
    }
}

impl Pool {
    /// `None` if its sessions are full, and the node has all that it may have.
    fn issue(&mut self, stripe: usize, sessions: &AtomicUsize) -> Option<IssuedNumber> {
        if self.available.is_empty() {
            let one_more = |count: usize| (count < POOL_SESSIONS_MAX).then_some(count + 1);
            let session =
                sessions.try_update(Ordering::Relaxed, Ordering::Relaxed, one_more).ok()?;
            self.available.push(self.windows.len());
            self.windows.push(SessionWindow { session, ..SessionWindow::default() });
        }
        let window = *self.available.last().expect("a session was added if there was none");
        let (session, sequence) = (self.windows[window].session, self.windows[window].take());
        if !self.windows[window].has_capacity() {
            self.available.pop();
        }
        Some(IssuedNumber { stripe, window, session, sequence })
    }
}

impl SessionWindow {
    fn has_capacity(&self) -> bool {
        self.next - self.base < WINDOW
    }

    fn take(&mut self) -> u64 {
        assert!(self.has_capacity(), "a number was taken from a full window");
        self.next += 1;
        self.next - 1
    }

    fn release(&mut self, sequence: u64) {
        assert!(self.base <= sequence && sequence < self.next, "a number nobody holds");
        self.returned |= 1 << (sequence - self.base);
        let settled = self.returned.trailing_ones();
        self.base += u64::from(settled);
        self.returned = self.returned.checked_shr(settled).unwrap_or(0);
    }
}

impl IssuedId<'_> {
    pub(crate) fn id(&self) -> RequestId {
        RequestId {
            session: self.ids.seed.wrapping_add(self.number.session as u128),
            sequence: self.number.sequence,
        }
    }
}

impl Drop for IssuedId<'_> {
    fn drop(&mut self) {
        let IssuedNumber { stripe, window, sequence, .. } = self.number;
        let mut pool = self.ids.pools.stripes.get(stripe).lock();
        let had_capacity = pool.windows[window].has_capacity();
        pool.windows[window].release(sequence);
        if !had_capacity && pool.windows[window].has_capacity() {
            pool.available.push(window);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;
    use raftcache_core::types::Reason;

    use super::*;

    proptest! {
        /// The window: at no time do the numbers in use within a session, and the newest one ever
        /// given out, lie `SESSION_REPLIES_MAX / 2` or more apart.
        #[test]
        fn numbers_in_use_stay_within_the_window(
            steps in proptest::collection::vec((any::<bool>(), any::<usize>()), 1..2000),
        ) {
            let ids = RequestIds::new(7);
            let mut held: Vec<IssuedId<'_>> = Vec::new();
            let mut newest: BTreeMap<u128, u64> = BTreeMap::new();
            let mut seen = BTreeSet::new();
            for (take, pick) in steps {
                if take || held.is_empty() {
                    let issued = ids.take().unwrap();
                    prop_assert!(seen.insert(issued.id()), "an id was given out twice");
                    newest.insert(issued.id().session, issued.id().sequence);
                    held.push(issued);
                } else {
                    let index = pick % held.len();
                    held.swap_remove(index);
                }
                for issued in &held {
                    let apart = newest[&issued.id().session] - issued.id().sequence;
                    prop_assert!(apart < (SESSION_REPLIES_MAX / 2) as u64);
                }
            }
        }
    }

    #[test]
    fn a_stalled_number_stalls_its_lane_and_not_the_pool() {
        let ids = RequestIds::new(1);
        let stalled = ids.take().unwrap();
        let mut sessions = BTreeSet::new();
        for _ in 0..10_000 {
            sessions.insert(ids.take().unwrap().id().session);
        }
        assert_eq!(sessions.len(), 2, "one stalled lane and one that is used again and again");
        drop(stalled);
        assert_eq!(ids.pools.stripes.own().lock().available.len(), 2);
    }

    #[test]
    fn threads_share_the_bound_and_no_id() {
        let ids = RequestIds::new(1);
        let take_all = || Vec::from_iter(std::iter::from_fn(|| ids.take().ok()));
        let mut seen = BTreeSet::new();
        // In the second round, all sessions belong to the pools of earlier threads.
        for round in 1..=2 {
            let held = std::thread::scope(|scope| {
                [(); 3].map(|()| scope.spawn(take_all)).map(|thread| thread.join().unwrap())
            });
            assert!(held.iter().flatten().all(|issued| seen.insert(issued.id())));
            assert_eq!(seen.len(), round * POOL_SESSIONS_MAX * WINDOW as usize);
            assert!(ids.are_scarce());
        }
        assert!(!ids.are_scarce());
    }

    #[test]
    fn the_pool_is_bounded() {
        let ids = RequestIds::new(1);
        let held: Vec<_> =
            (0..POOL_SESSIONS_MAX * WINDOW as usize).map(|_| ids.take().unwrap()).collect();
        let error = ids.take().unwrap_err();
        assert!(matches!(error.reason, Reason::ResourceExhausted { limit, .. } if limit == 2048));
        drop(held);
        assert!(ids.take().is_ok());
    }
}
