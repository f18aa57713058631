//! Counts the requests of one side, and holds them back while it has a window.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_base::byte_budget::{ByteBudget, ReservedBytes};
use raftcache_base::runtime::clock::now;
use raftcache_core::text::units::time::millis;
use raftcache_core::types::request::Operation;
use raftcache_core::types::{Error, Reason, Resource, ShardOp};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout_at;

use crate::admission::rate_limit::is_by_holder;
use crate::request::Request;

/// So many operations may wait, or two windows if that is more. Then gRPC and HTTP connections stop reading (INV-8). A Redis
/// connection does so while its batch waits.
const WAITING_MIN: usize = 1024;
const WAIT_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct ProtocolSide {
    /// Operations, including those that wait.
    in_flight: AtomicUsize,
    served_operations: AtomicUsize,
    served_requests: AtomicUsize,
    /// Counts the operations that wait for the window.
    waiting: ByteBudget,
    /// Invariant: whether there is a `window`.
    has_window: AtomicBool,
    /// parking_lot: held for moments.
    window: Mutex<Option<TurnWindow>>,
}

/// Bounds the running operations of a side from one pause to the next.
#[derive(Debug)]
struct TurnWindow {
    /// It has no permits while `is_paused`.
    room: Arc<Semaphore>,
    is_paused: bool,
    size: usize,
    /// Operations that may still be refused at once. Refused callers retry, so more refusals would use up the turn.
    refusals: usize,
    /// Requests of up to this many operations pass: single commands do not wait behind the bulk loaders of their protocol.
    light_weight: usize,
}

/// Counts a request as in flight until dropped.
#[derive(Debug)]
#[must_use]
pub(crate) struct TurnPermit<'a> {
    side: &'a ProtocolSide,
    weight: usize,
    room: Option<OwnedSemaphorePermit>,
}

impl TurnWindow {
    fn waiting_max(&self) -> usize {
        WAITING_MIN.max(2 * self.size)
    }
}

impl ProtocolSide {
    #[inline]
    pub(super) fn enter(&self, request: &Request) -> TurnPermit<'_> {
        let weight = match &request.operation {
            // It waits for another client, however idle the node is.
            Operation::Shard(ShardOp::GetOrFill(_)) => 0,
            // The node's own requests belong to no side.
            operation => request.budget.connection().map_or(0, |_| operation.weight()),
        };
        self.in_flight.fetch_add(weight, Relaxed);
        TurnPermit { side: self, weight, room: None }
    }

    pub(super) fn in_flight(&self) -> usize {
        self.in_flight.load(Relaxed)
    }

    /// The operations and the requests that were served since the last call.
    pub(super) fn take_served(&self) -> (usize, usize) {
        (self.served_operations.swap(0, Relaxed), self.served_requests.swap(0, Relaxed))
    }

    /// Whether a further request could wait, or be refused.
    pub(super) fn has_room(&self) -> bool {
        let window = self.window.lock();
        window.as_ref().is_none_or(|it| it.refusals > 0 || self.waiting.used() < it.waiting_max())
    }

    #[inline]
    pub(super) fn has_window(&self) -> bool {
        self.has_window.load(Relaxed)
    }

    /// Holds requests back until `resume` opens a window of `size`. The window is new, so stuck requests hold none of it.
    pub(super) fn pause(&self, size: usize, light_weight: usize) {
        let room = Arc::new(Semaphore::new(0));
        self.set_window(Some(TurnWindow {
            room,
            is_paused: true,
            size,
            refusals: 0,
            light_weight,
        }));
    }

    pub(super) fn resume(&self) {
        if let Some(window) = self.window.lock().as_mut().filter(|window| window.is_paused) {
            (window.is_paused, window.refusals) = (false, 2 * window.size);
            window.room.add_permits(window.size);
        }
    }

    pub(super) fn lift(&self) {
        self.set_window(None);
    }

    fn set_window(&self, new: Option<TurnWindow>) {
        self.has_window.store(new.is_some(), Relaxed);
        let last = std::mem::replace(&mut *self.window.lock(), new);
        if let Some(last) = last {
            last.room.close();
        }
    }
}

impl TurnPermit<'_> {
    #[inline]
    pub(crate) fn may_wait(&self) -> bool {
        self.side.has_window()
    }

    /// Counts the request as served, unless a limit has refused it.
    #[inline]
    pub(crate) fn on_end(&self, error: Option<&Error>) {
        if !error.is_some_and(|error| matches!(error.reason, Reason::ResourceExhausted { .. })) {
            self.side.served_operations.fetch_add(self.weight, Relaxed);
            self.side.served_requests.fetch_add(1, Relaxed);
        }
    }

    /// Waits until the request fits the window of its side. A Redis client goes on after `WAIT_MAX`. Cancel safe.
    ///
    /// # Errors
    /// `ResourceExhausted` for a request of gRPC or HTTP that is one too many, or has waited for `WAIT_MAX`.
    pub(crate) async fn wait(&mut self, request: &Request) -> Result<(), Error> {
        // The load of other clients must not cost a holder its lock.
        if matches!(&request.operation, Operation::Shard(ShardOp::Write(write)) if is_by_holder(&write.command))
        {
            return Ok(());
        }
        let (side, end) = (self.side, request.deadline.min(now() + WAIT_MAX));
        let mut waiting = ReservedBytes::new(&side.waiting);
        let mut ahead = waiting.grow(self.weight);
        loop {
            let entered = {
                let mut window = side.window.lock();
                let window = window.as_mut().filter(|it| self.weight > it.light_weight);
                let Some(window) = window else { return Ok(()) };
                if !request.is_redis && ahead >= window.waiting_max() && window.refusals > 0 {
                    window.refusals = window.refusals.saturating_sub(self.weight);
                    break;
                }
                let cost = u32::try_from(self.weight.min(window.size)).unwrap_or(u32::MAX);
                Arc::clone(&window.room).acquire_many_owned(cost)
            };
            match timeout_at(end, entered).await {
                Ok(Ok(room)) => {
                    self.room = Some(room);
                    return Ok(());
                }
                // The window was replaced.
                Ok(Err(_)) => ahead = 0,
                Err(_) if request.is_redis => return Ok(()),
                Err(_) => break,
            }
        }
        Err(Error::exhausted(Resource::AdmissionDelay, millis(WAIT_MAX) as usize))
    }
}

impl Drop for TurnPermit<'_> {
    #[inline]
    fn drop(&mut self) {
        self.side.in_flight.fetch_sub(self.weight, Relaxed);
    }
}
