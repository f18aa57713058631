//! The memory of a node's scripts, over all its shards (INV-8, docs/adr/0021-request-memory.md).
//!
//! What a script needs is known only after it has run, and its thread must not wait: the writes of its shard would wait
//! too. So the scripts of an entry take a *large grant*, all that they may use, if one is free. Otherwise they run with a
//! *small grant*. A request that outgrows a small grant has no effect, and its sender retries it. Until then it is listed
//! as waiting, and only waiting requests get large grants.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::byte_budget::{ByteBudget, ReservedBytes};
use crate::runtime::clock::{Instant, now};

/// A small grant takes one part in this many of what its budget has left.
const SMALL_DIVISOR: usize = 4;
/// Every script may use this much, so that slow scripts cannot stop the ordinary ones of other shards.
const SMALL_BYTES_MIN: usize = 256 << 10;
/// Idle interpreters keep at most one part in this many of the budget, and one of them as much of that.
const IDLE_DIVISOR: usize = 2;
/// A request that has not come back for this long has given up. Senders retry within milliseconds.
const WAITING_TTL: Duration = Duration::from_secs(1);
/// Further requests are not listed. They get a large grant when these have had theirs.
const WAITING_MAX: usize = 1024;
/// The memory that a large script has freed returns to the system within this time.
const RETURN_TIME: Duration = Duration::from_secs(3);

/// The memory for the scripts of one node. It has no limit at first.
#[derive(Debug)]
pub struct ScriptMemory {
    /// Idle interpreters and small grants.
    small: ByteBudget,
    /// The part of `small` that idle interpreters hold.
    idle: ByteBudget,
    /// parking_lot: taken once or twice for an entry with scripts.
    state: Mutex<LargeGrants>,
}

#[derive(Debug)]
struct LargeGrants {
    /// Not in the pool, because most scripts use little of their grant. A grant that is alone may exceed it.
    granted: ByteBudget,
    /// What the process may still take, as last measured. Unlimited until then.
    measured_bytes: usize,
    /// What the node's pool has left for a large request, as last measured.
    assured_bytes: usize,
    /// `free_bytes` at the latest grant.
    free_at_grant_bytes: usize,
    /// The most that a script has freed lately. Until this time, a measurement may still include it.
    freed: Option<(usize, Instant)>,
    /// When each waiting request was last seen, by its fingerprint.
    waiting: BTreeMap<u64, Instant>,
}

/// The memory for the scripts of one entry. Released on drop.
#[derive(Debug)]
pub struct MemoryGrant {
    memory: Arc<ScriptMemory>,
    reserved: ReservedBytes,
    is_large: bool,
    /// Other requests were waiting when it was granted.
    has_waiters: bool,
}

/// The memory of an idle interpreter. Released on drop.
#[derive(Debug)]
pub struct IdleBytes {
    _reserved: [ReservedBytes; 2],
}

/// The answer to a request for a large grant.
#[derive(Debug)]
pub enum GrantAnswer {
    Granted(MemoryGrant),
    /// The request may try a small grant.
    TrySmall,
    /// The request has outgrown a small grant before, and must come back later.
    Wait,
}

impl LargeGrants {
    /// What the process may still take once the memory of ended scripts has returned.
    fn free_bytes(&self) -> usize {
        let freed = self.freed.filter(|(_, until)| now() < *until).map_or(0, |(bytes, _)| bytes);
        let returned = self.measured_bytes.saturating_add(freed).min(self.free_at_grant_bytes);
        returned.max(self.measured_bytes)
    }

    /// Reserves `bytes`. A grant that is alone may be smaller, down to half of the share: with less, a script that
    /// usually fits would fail.
    fn reserve(&mut self, bytes: usize) -> Option<ReservedBytes> {
        let share = self.granted.bytes_max();
        let free_bytes = self.free_bytes();
        let room = free_bytes.max(self.assured_bytes.min(share));
        let mut reserved = self.granted.reservation();
        if self.granted.used() == 0 && room >= bytes.min(share / 2) {
            reserved.grow(bytes.min(room));
        } else if self.granted.used().saturating_add(bytes) > room || !reserved.try_grow(bytes) {
            return None;
        }
        self.free_at_grant_bytes = free_bytes;
        Some(reserved)
    }
}

impl ScriptMemory {
    pub(crate) fn new(small: ByteBudget) -> Self {
        let state = LargeGrants {
            granted: ByteBudget::default(),
            measured_bytes: usize::MAX,
            assured_bytes: 0,
            free_at_grant_bytes: 0,
            freed: None,
            waiting: BTreeMap::new(),
        };
        ScriptMemory { small, idle: ByteBudget::default(), state: Mutex::new(state) }
    }

    pub(crate) fn small(&self) -> &ByteBudget {
        &self.small
    }

    /// The memory of the interpreters that wait for their next script.
    pub fn idle_bytes(&self) -> usize {
        self.idle.used()
    }

    pub(crate) fn set_limits(&self, small_bytes_max: usize, large_bytes_max: usize) {
        self.small.set_bytes_max(small_bytes_max);
        self.idle.set_bytes_max(small_bytes_max / IDLE_DIVISOR);
        self.state.lock().granted.set_bytes_max(large_bytes_max);
    }

    /// Takes a measurement of what the process may still take, and of what the pool has left for a large request.
    pub(crate) fn set_free_bytes(&self, bytes: usize, assured_bytes: usize) {
        let mut state = self.state.lock();
        state.measured_bytes = bytes;
        state.assured_bytes = assured_bytes;
    }

    /// Estimates what the running large scripts hold: the growth of the process since their grant.
    pub fn running_bytes(&self, free_bytes: usize) -> usize {
        let state = self.state.lock();
        state.free_at_grant_bytes.saturating_sub(free_bytes).min(state.granted.used())
    }

    /// Asks for a large grant of `bytes`. One that is alone is smaller if the node cannot hold as much.
    /// `fingerprint` names the request, and is called only while requests wait.
    pub fn large_grant(
        self: &Arc<Self>,
        bytes: usize,
        fingerprint: impl FnOnce() -> u64,
    ) -> GrantAnswer {
        let state = &mut *self.state.lock();
        let mut waiter = None;
        if !state.waiting.is_empty() {
            let at = now();
            let fingerprint = fingerprint();
            state.waiting.retain(|_, seen| at < *seen + WAITING_TTL);
            if let Some(seen) = state.waiting.get_mut(&fingerprint) {
                *seen = at;
                waiter = Some(fingerprint);
            } else if !state.waiting.is_empty() {
                return GrantAnswer::TrySmall;
            }
        }
        let Some(reserved) = state.reserve(bytes) else {
            return if waiter.is_some() { GrantAnswer::Wait } else { GrantAnswer::TrySmall };
        };
        if let Some(fingerprint) = waiter {
            state.waiting.remove(&fingerprint);
        }
        let memory = Arc::clone(self);
        let has_waiters = !state.waiting.is_empty();
        GrantAnswer::Granted(MemoryGrant { memory, reserved, is_large: true, has_waiters })
    }

    /// Takes a small grant, which never fails.
    pub fn small_grant(self: &Arc<Self>) -> MemoryGrant {
        let left = self.small.limit().saturating_sub(self.small.used());
        let mut reserved = self.small.reservation();
        reserved.grow((left / SMALL_DIVISOR).max(SMALL_BYTES_MIN));
        MemoryGrant { memory: Arc::clone(self), reserved, is_large: false, has_waiters: false }
    }

    /// Lists a request that has outgrown its small grant.
    pub fn add_waiting(&self, fingerprint: u64) {
        let waiting = &mut self.state.lock().waiting;
        if waiting.len() < WAITING_MAX {
            waiting.insert(fingerprint, now());
        }
    }

    /// Counts an idle interpreter of `bytes`, in place of its reservation `before`. `None` if it does not fit.
    pub fn keep_idle(&self, bytes: usize, before: Option<IdleBytes>) -> Option<IdleBytes> {
        drop(before);
        let mut reserved = [self.idle.reservation(), self.small.reservation()];
        let fits = bytes <= self.idle.bytes_max() / IDLE_DIVISOR
            && reserved.iter_mut().all(|reserved| reserved.try_grow(bytes));
        fits.then_some(IdleBytes { _reserved: reserved })
    }
}

impl MemoryGrant {
    pub fn bytes(&self) -> usize {
        self.reserved.bytes()
    }

    pub fn is_large(&self) -> bool {
        self.is_large
    }

    /// Ends the wait of a further request that runs under this grant.
    pub fn on_shared(&self, fingerprint: impl FnOnce() -> u64) {
        if self.has_waiters {
            let fingerprint = fingerprint();
            self.memory.state.lock().waiting.remove(&fingerprint);
        }
    }

    /// Says that the scripts have freed `bytes`. The next script gets them, although the process still seems to hold them.
    pub fn on_freed(&self, bytes: usize) {
        let freed = &mut self.memory.state.lock().freed;
        let at = now();
        if freed.is_none_or(|(more, until)| bytes >= more || at >= until) {
            *freed = Some((bytes, at + RETURN_TIME));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn memory(large_bytes_max: usize, free_bytes: usize) -> Arc<ScriptMemory> {
        let memory = Arc::new(ScriptMemory::new(ByteBudget::default()));
        memory.set_limits(16 * MIB, large_bytes_max);
        memory.set_free_bytes(free_bytes, usize::MAX);
        memory
    }

    fn granted(answer: GrantAnswer) -> MemoryGrant {
        let GrantAnswer::Granted(grant) = answer else { panic!("{answer:?}") };
        grant
    }

    #[tokio::test(start_paused = true)]
    async fn large_grants_fit_their_share_unless_one_is_alone() {
        let memory = memory(250 * MIB, 400 * MIB);
        let pair = [1, 2].map(|request| granted(memory.large_grant(100 * MIB, || request)));
        assert!(matches!(memory.large_grant(100 * MIB, || 3), GrantAnswer::TrySmall));
        drop(pair);
        assert_eq!(granted(memory.large_grant(300 * MIB, || 4)).bytes(), 300 * MIB);
        assert_eq!(granted(memory.large_grant(900 * MIB, || 5)).bytes(), 400 * MIB);
        memory.set_free_bytes(0, usize::MAX);
        assert_eq!(granted(memory.large_grant(900 * MIB, || 6)).bytes(), 250 * MIB);
        memory.set_free_bytes(0, 125 * MIB);
        assert_eq!(granted(memory.large_grant(900 * MIB, || 7)).bytes(), 125 * MIB);
        memory.set_free_bytes(0, 124 * MIB);
        assert!(matches!(memory.large_grant(900 * MIB, || 8), GrantAnswer::TrySmall));
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_request_goes_first_until_it_gives_up() {
        let memory = memory(MIB, 100 * MIB);
        let ask = |request| memory.large_grant(50 * MIB, || request);
        let running = granted(ask(1));
        memory.add_waiting(2);
        memory.add_waiting(3);
        assert!(matches!(ask(2), GrantAnswer::Wait));
        drop(running);
        assert!(matches!(ask(4), GrantAnswer::TrySmall));
        memory.add_waiting(5);
        granted(ask(2)).on_shared(|| 5);
        assert!(matches!(ask(5), GrantAnswer::TrySmall), "it has shared a turn");
        assert!(matches!(ask(2), GrantAnswer::TrySmall), "it has had its turn");
        tokio::time::advance(WAITING_TTL).await;
        drop(granted(ask(4)));
    }

    #[tokio::test(start_paused = true)]
    async fn memory_that_a_script_has_just_freed_counts_as_free() {
        let memory = memory(MIB, 100 * MIB);
        let ask = || granted(memory.large_grant(usize::MAX, || 1));
        let grant = ask();
        memory.set_free_bytes(10 * MIB, 0);
        assert_eq!(memory.running_bytes(10 * MIB), 90 * MIB);
        grant.on_freed(95 * MIB);
        drop(grant);
        assert_eq!(memory.running_bytes(10 * MIB), 0);
        memory.set_free_bytes(10 * MIB, 0);
        assert_eq!(ask().bytes(), 100 * MIB);
        tokio::time::advance(RETURN_TIME).await;
        memory.set_free_bytes(10 * MIB, 0);
        assert_eq!(ask().bytes(), 10 * MIB);
    }

    #[tokio::test(start_paused = true)]
    async fn grants_shrink_as_the_cache_fills_between_large_scripts() {
        let memory = memory(MIB, 200 * MIB);
        for free_mib in [200, 150, 100, 50] {
            memory.set_free_bytes(free_mib * MIB, 0);
            let grant = granted(memory.large_grant(usize::MAX, || 1));
            assert!(grant.bytes() <= (free_mib + 8) * MIB);
            grant.on_freed(8 * MIB);
            tokio::time::advance(RETURN_TIME / 2).await;
        }
    }

    #[test]
    fn idle_interpreters_leave_half_of_the_budget_to_small_grants() {
        let memory = memory(MIB, 0);
        assert!(memory.keep_idle(5 * MIB, None).is_none());
        let [first, second] = [(); 2].map(|()| memory.keep_idle(4 * MIB, None).unwrap());
        assert!(memory.keep_idle(1, None).is_none());
        let grants = [(); 12].map(|()| memory.small_grant());
        assert_eq!([grants[0].bytes(), grants[11].bytes()], [2 * MIB, SMALL_BYTES_MIN]);
        assert!(memory.keep_idle(MIB, Some(first)).is_some());
        drop((grants, second));
        assert_eq!([memory.small.used(), memory.idle.used()], [0, 0]);
    }
}
