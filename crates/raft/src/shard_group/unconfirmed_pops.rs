//! The leader puts back the pops that no node confirms, holds or knows as delivered (docs/adr/0023-blocking.md).
//!
//! It counts its own checks within one term. So neither its own pause nor an election uses up the time of a living node.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use parking_lot::{Mutex, MutexGuard};
use prometheus::IntCounterVec;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::shard::machine::Machine;
use raftcache_core::shard::replies::unconfirmed_pops::UnconfirmedPop;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::commands::ConfirmPops;
use raftcache_core::types::limits::{ACKNOWLEDGED_IDS_MAX, POP_CONFIRMATION_MS};
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{Command, Error, Refusal, Reply, RequestId, Slot};
use serde::{Deserialize, Serialize};

use super::ShardGroup;
use crate::metrics::RaftMetrics;
use crate::safeguards::RaftSafeguards as _;

/// The shortest time between two calls of `ShardGroup::check_pops`.
pub const POP_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CONFIRMATION_WAIT: Duration = Duration::from_millis(POP_CONFIRMATION_MS);
const PUT_BACKS_IN_FLIGHT_MAX: usize = 64;

/// What a node knows of a pop. Of several answers, the greatest counts. Encoded by postcard: append only.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum PopState {
    Unknown,
    /// Its node may still write the reply.
    Held,
    /// A socket has taken the reply.
    Delivered,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PopTimer {
    Waited(Duration),
    /// A put-back may be in the log, so no renewal is granted.
    Returning,
}

#[derive(Debug, Default)]
struct PopTimers {
    term: u64,
    by_id: BTreeMap<RequestId, PopTimer>,
}

/// A leader's view of its unconfirmed pops.
#[derive(Debug)]
pub(super) struct PopWatch {
    // parking_lot: never held across an await. Locked before the machine.
    timers: Mutex<PopTimers>,
    /// A tokio lock: held for a whole check.
    checking: tokio::sync::Mutex<()>,
    results: IntCounterVec,
}

impl PopWatch {
    pub(super) fn new(metrics: &RaftMetrics) -> Self {
        let results = metrics.unconfirmed_pops.clone();
        PopWatch { timers: Mutex::default(), checking: tokio::sync::Mutex::default(), results }
    }

    fn timers(&self, term: u64) -> MutexGuard<'_, PopTimers> {
        let mut timers = self.timers.lock();
        if timers.term != term {
            *timers = PopTimers { term, by_id: BTreeMap::new() };
        }
        timers
    }
}

impl PopTimers {
    /// Counts one check for the recorded pops, and forgets the others. Returns the overdue ones, sorted.
    fn advance(&mut self, recorded: impl Iterator<Item = RequestId>) -> Vec<RequestId> {
        let next = |id| match self.by_id.get(&id) {
            None => (id, PopTimer::Waited(Duration::ZERO)),
            Some(PopTimer::Waited(time)) => (id, PopTimer::Waited(*time + POP_CHECK_INTERVAL)),
            Some(PopTimer::Returning) => (id, PopTimer::Returning),
        };
        self.by_id = recorded.map(next).collect();
        self.by_id.keys().copied().filter(|id| self.is_overdue(*id)).collect()
    }

    fn is_overdue(&self, id: RequestId) -> bool {
        self.by_id.get(&id).is_some_and(|timer| match timer {
            PopTimer::Waited(time) => *time >= CONFIRMATION_WAIT,
            PopTimer::Returning => true,
        })
    }

    /// Starts the pop's time again. False if it is too late for that.
    fn renew(&mut self, id: RequestId) -> bool {
        let is_returning = self.by_id.get(&id) == Some(&PopTimer::Returning);
        if !is_returning {
            self.by_id.remove(&id);
        }
        !is_returning
    }

    /// Whether the pop is to be put back, after the nodes have answered with `state`. It may have been renewed meanwhile.
    fn must_return(&mut self, id: RequestId, state: PopState) -> bool {
        let must_return = match state {
            PopState::Delivered => false,
            PopState::Held => !self.renew(id),
            PopState::Unknown => self.is_overdue(id),
        };
        if must_return {
            self.by_id.insert(id, PopTimer::Returning);
        }
        must_return
    }
}

impl ShardGroup {
    /// At a leader, confirms or puts back the overdue pops. `inquire` asks the nodes, and returns one state for each id.
    pub async fn check_pops(
        &self,
        inquire: impl FnOnce(Vec<RequestId>) -> BoxFuture<'static, Vec<PopState>>,
    ) {
        let (replica, watch) = (&self.inner.replica, &self.inner.pops);
        let Ok(_checking) = watch.checking.try_lock() else { return };
        let Some(term) = replica.leader_term() else { return };
        let Some(mut pops) = replica.try_with_machine(Machine::unconfirmed_pops) else { return };
        let overdue = watch.timers(term).advance(pops.iter().map(|pop| pop.put_back.id));
        if overdue.is_empty() || is_disabled(Safeguard::UnconfirmedPopsReturn) {
            return;
        }
        let states = inquire(overdue.clone()).await;
        let mut delivered = Vec::new();
        pops.retain(|UnconfirmedPop { put_back, .. }| {
            let at = overdue.binary_search(&put_back.id).ok();
            let Some(&state) = at.and_then(|at| states.get(at)) else { return false };
            if state == PopState::Delivered {
                delivered.push((put_back.id, slot_of(&put_back.key)));
            }
            watch.timers(term).must_return(put_back.id, state)
        });
        // The last pop first, so that a list regains its order.
        pops.sort_by_key(|pop| Reverse(pop.version));
        for overdue in pops.chunks(PUT_BACKS_IN_FLIGHT_MAX) {
            // Another leader may have granted a renewal.
            if replica.leader_term() != Some(term) {
                return;
            }
            join_all(Vec::from_iter(overdue.iter().map(|pop| self.put_back(pop)))).await;
        }
        for pops in delivered.chunks(ACKNOWLEDGED_IDS_MAX) {
            // After a failure, the next check finds them again.
            if self.confirm_pops(pops.to_vec(), now() + CONFIRMATION_WAIT).await == Ok(true) {
                watch.results.with_label_values(&["delivered"]).inc_by(pops.len() as u64);
            }
        }
    }

    /// It needs no request id: a pop is recorded until its first `PutBack`.
    async fn put_back(&self, pop: &UnconfirmedPop) {
        let write = Command::PutBack(Box::new(pop.put_back.clone())).into();
        let result = match self.write(vec![write], now() + CONFIRMATION_WAIT).await.as_deref() {
            Ok([Reply::Done]) => "put_back",
            Ok([Reply::ConditionFailed { .. }]) => "key_deleted",
            Ok([Reply::Refused(Refusal::SessionExpired)]) => "failed",
            // The pop was confirmed meanwhile, or the next check finds it again.
            _ => return,
        };
        self.inner.pops.results.with_label_values(&[result]).inc();
    }

    /// Logs `ConfirmPops` in the shard's next entry. False if some of the pops must be confirmed again.
    ///
    /// # Errors
    /// As for `write`.
    pub async fn confirm_pops(
        &self,
        pops: Vec<(RequestId, Slot)>,
        deadline: Instant,
    ) -> Result<bool, Error> {
        self.check_leader()?;
        let write = Command::ConfirmPops(ConfirmPops { pops }).into();
        Ok(self.inner.queue.ride(write, deadline).await? == [Reply::Done])
    }

    /// Returns for each answered pop the number of its keys in the slot whose elements are still popped. No leader puts
    /// those back within `POP_CONFIRMATION_MS` of this call. `None` promises nothing: the slot is moving or locked.
    ///
    /// # Errors
    /// If this replica does not lead, or no majority confirms that it does by `deadline`.
    pub async fn renew_pops(
        &self,
        pops: &[(RequestId, Slot)],
        deadline: Instant,
    ) -> Result<Vec<Option<usize>>, Error> {
        let (replica, term) = (&self.inner.replica, self.check_leader()?);
        // The put-backs of earlier leaders are applied now, and a later leader begins to count after this call.
        self.inner.barrier.pass(deadline).await?;
        self.machine_free(deadline).await?;
        if self.check_leader()? != term {
            return Err(replica.not_leader());
        }
        let mut timers = self.inner.pops.timers(term);
        Ok(replica.with_machine(|machine| {
            let renew = |&(id, slot): &(RequestId, Slot)| {
                let keys = machine.count_unconfirmed(id, slot)?;
                Some(if timers.renew(id) { keys } else { 0 })
            };
            pops.iter().map(renew).collect()
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: RequestId = RequestId { session: 1, sequence: 1 };

    /// The number of checks until the pop is overdue.
    fn checks_left(timers: &mut PopTimers) -> usize {
        (1..).find(|_| timers.advance([ID, ID].into_iter()) == [ID]).unwrap()
    }

    #[test]
    fn a_renewal_during_the_inquiry_wins() {
        let mut timers = PopTimers::default();
        assert_eq!(checks_left(&mut timers), 6);
        assert!(timers.renew(ID));
        assert!(!timers.must_return(ID, PopState::Unknown));
        assert_eq!(checks_left(&mut timers), 6);
    }

    #[test]
    fn a_pop_whose_put_back_has_begun_is_not_renewed() {
        let mut timers = PopTimers::default();
        checks_left(&mut timers);
        assert!(timers.must_return(ID, PopState::Unknown));
        assert_eq!(checks_left(&mut timers), 1);
        assert!(!timers.renew(ID));
        assert!(timers.must_return(ID, PopState::Held));
    }
}
