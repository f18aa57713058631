//! A node renews the places of its waiters, with one frame and one read for each shard (docs/adr/0023-blocking.md).
//!
//! A waiter *rests* once a check has found its keys empty. It then sleeps until a notice or its timeout. If a renewal fails, or
//! finds anything unusual, the waiter checks for itself again.
//!
//! Workers repeat their command after each timeout. On a node with many of them, a waiter that times out leaves its places
//! *vacant*, and the next command with the same keys inherits them without a check. The next renewal gives the places their
//! new age. Until then they rank too early, so a notice for them causes that renewal at once, and wakes nobody.
//!
//! `XREAD` with `$` and `XREADGROUP` inherit nothing. The first must fix its id when it begins, and the second may have
//! to create its consumer.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::transport::FrameKind;
use raftcache_core::codec::wait_frames;
use raftcache_core::redis::blocking_command::readiness_query;
use raftcache_core::text::units::time::micros;
use raftcache_core::types::limits::{CALL_KEYS_MAX, WAIT_RENEWALS_MAX};
use raftcache_core::types::waiting::{
    Awaited, RenewalVerdict, Succession, WaitNotice, WaitRenewal,
};
use raftcache_core::types::{Consistency, GroupId, NodeId, ShardId};
use tokio::time::timeout_at;

use super::{FRAME_TIMEOUT, OwnWaiter, Waiters, WaitersState, missed_window};
use crate::blocking::wait_list::{PLACE_TTL_US, QueueName};

/// The most that a lost notice, a new leader or a move delays a resting waiter.
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_millis(900);
const _: () = assert!(2 * RENEWAL_INTERVAL.as_micros() < PLACE_TTL_US as u128);
/// A shorter wait could end before the renewal that makes its nil true.
const POOLED_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// The checks of fewer waiters cost little, and a push reaches a checked place a round trip sooner.
pub(in crate::blocking) const POOLED_WAITERS_MIN: usize = 32;
/// Pooled timeouts end together, as in Redis with its default `hz`.
const TIMEOUT_GRAIN_MS: u64 = 100;
/// A worker repeats its command within this time.
const VACANCY_MIN: Duration = Duration::from_millis(100);

/// The places that one check has taken.
#[derive(Clone, Copy, Debug)]
pub(in crate::blocking) struct ShardPlaces {
    pub(in crate::blocking) shard: ShardId,
    pub(in crate::blocking) leader: NodeId,
    pub(in crate::blocking) keys: usize,
    /// The keys were empty during the present waiter's command.
    pub(in crate::blocking) were_empty: bool,
}

/// Commands that are equal in this take the same places.
#[derive(PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(in crate::blocking) struct WantedPlaces {
    pub(in crate::blocking) awaited: Awaited,
    pub(in crate::blocking) wakes_early: bool,
    /// Sorted, each with `WantedKey::wanted`.
    pub(in crate::blocking) keys: Vec<(Bytes, Option<u128>)>,
}

#[derive(Default)]
pub(super) struct Vacancies {
    /// Each with its waiter's number, and the time at which that ended. Invariant: no list is empty.
    by_wanted: BTreeMap<WantedPlaces, Vec<(u64, Instant, OwnWaiter)>>,
    /// Invariant: the sum over `by_wanted`.
    count: usize,
    /// The waiters that have inherited places since the last renewal.
    successors: Vec<u64>,
    /// A notice has come for a waiter that has ended.
    pub(super) is_urgent: bool,
}

impl Vacancies {
    pub(super) fn is_empty(&self) -> bool {
        self.count == 0 && self.successors.is_empty()
    }
}

/// The renewals of one frame.
pub(super) type RenewalBatch = ((ShardId, NodeId), Vec<WaitRenewal>);

/// The side of the client's node.
impl Waiters {
    /// The end of a wait that shares its costs with many others; `None` if it has to stand alone.
    pub(in crate::blocking) fn pooled_end(
        &self,
        began: Instant,
        timeout: Duration,
    ) -> Option<Instant> {
        let is_crowded = || {
            let state = self.state.lock();
            state.own.len() + state.vacancies.count >= POOLED_WAITERS_MIN
        };
        (timeout >= POOLED_TIMEOUT_MIN && is_crowded()).then(|| {
            let end_ms = (began + timeout - self.started).as_millis() as u64 + 1;
            self.started + Duration::from_millis(end_ms.next_multiple_of(TIMEOUT_GRAIN_MS))
        })
    }

    /// Renews these places from now on, until the waiter gets a notice, checks or leaves.
    pub(in crate::blocking) fn rest(&self, number: u64, places: Vec<ShardPlaces>) {
        if let Some(own) = self.state.lock().own.get_mut(&number) {
            own.rests_at = places;
        }
    }

    /// Keeps the places of a waiter that has timed out, if it was resting.
    pub(in crate::blocking) fn vacate(&self, number: u64, wanted: WantedPlaces) {
        let WaitersState { own, vacancies, .. } = &mut *self.state.lock();
        let rests = |own: &OwnWaiter| {
            !own.rests_at.is_empty() && own.predecessor.is_none() && own.wakeup.take().is_none()
        };
        if own.get(&number).is_some_and(rests)
            && let Some(own) = own.remove(&number)
        {
            vacancies.by_wanted.entry(wanted).or_default().push((number, now(), own));
            vacancies.count += 1;
        }
    }

    /// Lets a new waiter rest at vacant places. Returns false if there are none.
    pub(in crate::blocking) fn inherit(&self, number: u64, wanted: &WantedPlaces) -> bool {
        let WaitersState { own, own_bytes, vacancies, .. } = &mut *self.state.lock();
        let (Some(own), Some(vacant)) = (own.get_mut(&number), vacancies.by_wanted.get_mut(wanted))
        else {
            return false;
        };
        let (predecessor, _, ended) = vacant.pop().expect("no list is empty");
        if vacant.is_empty() {
            vacancies.by_wanted.remove(wanted);
        }
        vacancies.count -= 1;
        vacancies.successors.push(number);
        own_bytes.shrink(ended.bytes);
        (own.listed_at, own.rests_at) = (ended.listed_at, ended.rests_at);
        own.rests_at.iter_mut().for_each(|places| places.were_empty = false);
        own.predecessor = Some(predecessor);
        true
    }

    /// Stops renewing a waiter's places, and gives up those that may still be under its predecessor's number.
    pub(super) fn end_rest(&self, state: &mut WaitersState, number: u64) {
        let Some(own) = state.own.get_mut(&number) else { return };
        own.rests_at.clear();
        if let Some(predecessor) = own.predecessor.take() {
            for node in own.listed_at.clone() {
                self.send(state, node, WaitNotice::Leave, predecessor);
            }
        }
    }

    /// The renewals of all resting waiters.
    pub(super) fn due_renewals(&self) -> Vec<RenewalBatch> {
        let users_version = self.users.auth().version();
        let state = &mut *self.state.lock();
        // A waiter's front end checks the client's rights after each check.
        if std::mem::replace(&mut state.users_version, users_version) != users_version {
            for number in Vec::from_iter(state.own.keys().copied()) {
                self.lapse(state, number);
            }
        }
        self.end_vacancies(state, VACANCY_MIN);
        state.vacancies.successors.clear();
        batches_of(state.own.iter())
    }

    /// The renewals that must not wait, because places that rank too early may have a turn.
    pub(super) fn urgent_renewals(&self) -> Vec<RenewalBatch> {
        let state = &mut *self.state.lock();
        if !std::mem::take(&mut state.vacancies.is_urgent) {
            return Vec::new();
        }
        self.end_vacancies(state, Duration::ZERO);
        let successors = std::mem::take(&mut state.vacancies.successors);
        batches_of(successors.iter().filter_map(|number| state.own.get_key_value(number)))
    }

    /// Gives up the places that have been vacant for `time`.
    fn end_vacancies(&self, state: &mut WaitersState, time: Duration) {
        let (at, mut ended) = (now(), Vec::new());
        state.vacancies.by_wanted.retain(|_, vacant| {
            ended.extend(vacant.extract_if(.., |(_, since, _)| *since + time <= at));
            !vacant.is_empty()
        });
        state.vacancies.count -= ended.len();
        for (number, _, own) in ended {
            state.own_bytes.shrink(own.bytes);
            for node in own.listed_at {
                self.send(state, node, WaitNotice::Leave, number);
            }
        }
    }

    /// Sends one frame of renewals, and acts on its verdicts.
    pub(super) async fn renew(&self, ((shard, leader), renewals): RenewalBatch) {
        let deadline = now() + FRAME_TIMEOUT;
        let verdicts =
            timeout_at(deadline, self.renew_at(shard, leader, &renewals, deadline)).await;
        // The waiters' own checks find the cause of a failure.
        let mut verdicts = verdicts.ok().flatten().unwrap_or_default().into_iter();
        let state = &mut *self.state.lock();
        for WaitRenewal { waiter, .. } in renewals {
            match verdicts.next().unwrap_or(RenewalVerdict::Lapsed) {
                RenewalVerdict::Lapsed => self.lapse(state, waiter),
                RenewalVerdict::Queued => {}
                RenewalVerdict::Empty => {
                    if let Some(own) = state.own.get_mut(&waiter) {
                        own.on_empty(shard);
                    }
                }
            }
        }
    }

    async fn renew_at(
        &self,
        shard: ShardId,
        leader: NodeId,
        renewals: &[WaitRenewal],
        deadline: Instant,
    ) -> Option<Vec<RenewalVerdict>> {
        let group = GroupId::of_shard(shard);
        if self.shards.seek_leader(shard, 0) != Some(leader) {
            return None;
        }
        if leader == self.node {
            return Some(self.serve_renewals((leader, group), renewals, deadline).await);
        }
        let permits = self.state.lock().permits_at(leader);
        let _permit = permits.acquire().await.expect("it is never closed");
        let frame = wait_frames::encode_renewals(renewals);
        let answer = self.transport.call(leader, group, FrameKind::WaitRenewals, frame, deadline);
        let verdicts = wait_frames::decode_verdicts(answer.await.ok()?).ok()?;
        (verdicts.len() == renewals.len()).then_some(verdicts)
    }

    /// Has a resting waiter check for itself.
    fn lapse(&self, state: &mut WaitersState, number: u64) {
        if state.own.get(&number).is_none_or(|own| !own.rests_at.is_empty()) {
            self.receive(state, self.node, WaitNotice::CheckAgain, number);
        }
    }
}

impl OwnWaiter {
    /// INV-1: a renewal that began during the command has found its keys of `shard` empty.
    fn on_empty(&mut self, shard: ShardId) {
        if self.predecessor.is_none() || self.rests_at.is_empty() {
            return;
        }
        self.rests_at.iter_mut().for_each(|places| places.were_empty |= places.shard == shard);
        if self.rests_at.iter().all(|places| places.were_empty) {
            self.predecessor = None;
            self.wakeup.was_empty.store(true, Ordering::Relaxed);
        }
    }
}

fn batches_of<'a>(waiters: impl Iterator<Item = (&'a u64, &'a OwnWaiter)>) -> Vec<RenewalBatch> {
    let (at, mut full) = (now(), Vec::new());
    let mut open = BTreeMap::<(ShardId, NodeId), Vec<WaitRenewal>>::new();
    for (number, own) in waiters {
        let succession = own
            .predecessor
            .map(|predecessor| Succession { predecessor, age_us: micros(at - own.began) });
        for ShardPlaces { shard, leader, keys, .. } in own.rests_at.iter().copied() {
            let batch = open.entry((shard, leader)).or_default();
            if batch.len() == WAIT_RENEWALS_MAX {
                full.push(((shard, leader), std::mem::take(batch)));
            }
            batch.push(WaitRenewal { waiter: *number, keys, succession });
        }
    }
    full.extend(open);
    full
}

/// The side of the leader.
impl Waiters {
    /// Renews the places, and then reads each of their keys once. The barrier also detects a deposed leader.
    pub(super) async fn serve_renewals(
        &self,
        origin: (NodeId, GroupId),
        renewals: &[WaitRenewal],
        deadline: Instant,
    ) -> Vec<RenewalVerdict> {
        let (names, freed) = self.state.lock().list.renew(origin, renewals, self.now_us());
        freed.iter().for_each(|key| self.changed.add(key));
        let (group, mut available) = (origin.1, Vec::with_capacity(names.len()));
        let query = |of: &QueueName| readiness_query(of.awaited, &of.key, &of.consumer_group);
        for names in names.chunks(CALL_KEYS_MAX) {
            let queries = Vec::from_iter(names.iter().map(query));
            let read =
                self.shards.read_available(group, &queries, Consistency::Linearizable, deadline);
            match read.await {
                Ok(read) => available.extend(read),
                Err(_) => return vec![RenewalVerdict::Lapsed; renewals.len()],
            }
        }
        let (local, mut expired) = (self.shards.shard_group(group), Vec::new());
        for (name, available) in names.iter().zip(&available) {
            expired.push(local.as_ref().and_then(|it| it.since_expiry(&name.key, name.awaited)));
            // The key's watch may be that of a former replica.
            if name.awaited != Awaited::Stream && available.is_some_and(|count| count > 0) {
                self.changed.add(&name.key);
            }
        }
        let found = |name: &QueueName, waited: Duration| {
            let at = names.binary_search(name).ok()?;
            available[at].filter(|_| expired[at].is_none_or(|since| since >= missed_window(waited)))
        };
        let (state, now_us) = (self.state.lock(), self.now_us());
        renewals.iter().map(|renewal| state.list.verdict(origin, renewal, now_us, found)).collect()
    }
}
