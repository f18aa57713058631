//! The queues of waiters for the keys that this node leads. Pure, and not replicated.
//!
//! A waiter has its turn if the key holds more elements than all older waiters want. It keeps its place until it leaves,
//! so the elements that it is about to pop wake nobody else. Readers of a stream take nothing from each other,
//! unless they are in one consumer group.
//!
//! A waiter on several lists or sorted sets pops from only one. So it *claims* the key of its turn, and its other queues
//! pass over it. Pushes to four keys then wake four waiters at once, instead of one after the other.
//!
//! Across shards, a woken waiter skips an earlier key of its command if that key has woken other waiters. If all tried
//! their first non-empty key, the empty pops would cost two fifths of the rate of `brpop` in `make bench-shapes`.

mod locks;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use raftcache_base::byte_budget::{ByteBudget, ReservedBytes};
use raftcache_core::types::waiting::{
    Awaited, RenewalVerdict, Succession, WaitCheck, WaitRenewal, WantedKey,
};
use raftcache_core::types::{Error, GroupId, NodeId, Resource};

/// A waiter loses its places after this long without a check or a renewal: its node has probably died.
pub(super) const PLACE_TTL_US: i64 = 2_000_000;
/// Counted for each place besides its key.
const PLACE_OVERHEAD_BYTES: usize = 512;

/// As the number of available elements, wakes a queue's waiters without a claim.
pub(super) const WAKE_ALL: u128 = u128::MAX;

/// The client's node, and the waiter's number there.
pub(super) type WaiterId = (NodeId, u64);

/// The waiters of one queue compete for the same elements.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct QueueName {
    pub(super) key: Bytes,
    pub(super) awaited: Awaited,
    /// Empty for other waits.
    pub(super) consumer_group: Bytes,
}

impl QueueName {
    pub(super) fn of(check: &WaitCheck, key: &Bytes) -> Self {
        let consumer_group =
            check.reader.as_ref().map(|reader| reader.group.clone()).unwrap_or_default();
        QueueName { key: key.clone(), awaited: check.awaited, consumer_group }
    }
}

/// `W` watches a key while it is kept. Times are microseconds on one clock.
#[derive(Debug)]
pub(super) struct WaitList<W> {
    queues: BTreeMap<QueueName, KeyQueue<W>>,
    waiters: BTreeMap<WaiterId, ListedWaiter>,
    /// When to look at each awaited lock again. Invariant: the `expiry_us` of all queues, with their keys.
    lock_expiries: BTreeSet<(i64, Bytes)>,
    /// Invariant: the sum over all places.
    reserved: ReservedBytes,
}

#[derive(Debug)]
struct KeyQueue<W> {
    group: GroupId,
    _watch: W,
    /// Oldest first. Invariant: not empty.
    places: BTreeMap<(i64, WaiterId), QueuePlace>,
    /// The awaited lock expires at this time or later.
    expiry_us: Option<i64>,
}

#[derive(Debug)]
struct QueuePlace {
    wanted: u128,
    /// A waiter is woken once between two of its checks.
    is_woken: bool,
    wakes_early: bool,
    /// Invariant: set exactly while the waiter claims another key.
    is_passed_over: bool,
    lock_owner: Option<Bytes>,
}

#[derive(Debug)]
struct ListedWaiter {
    since_us: i64,
    checked_us: i64,
    /// Each with the group whose last check has named it. A key that has moved to another node has none.
    queues: BTreeMap<QueueName, Option<GroupId>>,
    claim: Option<Bytes>,
}

impl ListedWaiter {
    fn queues_at(&self, group: GroupId) -> impl Iterator<Item = &QueueName> {
        self.queues.iter().filter(move |(_, of)| **of == Some(group)).map(|(name, _)| name)
    }

    fn claims_other_than(&self, key: &Bytes) -> bool {
        self.claim.as_ref().is_some_and(|claimed| claimed != key)
    }
}

impl<W> KeyQueue<W> {
    /// The waiters that compete for the key, oldest first.
    fn competing(&mut self) -> impl Iterator<Item = (WaiterId, &mut QueuePlace)> {
        let places = self.places.iter_mut().map(|((_, id), place)| (*id, place));
        places.filter(|(_, place)| !place.is_passed_over)
    }

    /// Whether elements remain after the waiters that are woken, or older than `rank`.
    fn has_spare(&self, rank: (i64, WaiterId), available: u128) -> bool {
        let mut left = available;
        let mut before = self
            .places
            .iter()
            .filter(|(other, place)| !place.is_passed_over && (place.is_woken || **other < rank));
        available > 0
            && before.all(|(_, place)| {
                left = left.saturating_sub(place.wanted);
                left > 0
            })
    }

    /// The waiters that have their turn, oldest first.
    fn turns(
        &mut self,
        awaited: Awaited,
        available: u128,
    ) -> impl Iterator<Item = (WaiterId, &mut QueuePlace)> {
        let (is_stream, mut left) = (awaited == Awaited::Stream, available);
        let served = self.competing().take_while(move |(_, place)| {
            let has_some = left > 0;
            left = left.saturating_sub(if is_stream { 0 } else { place.wanted });
            has_some
        });
        served.filter(move |(_, place)| !is_stream || available > place.wanted)
    }
}

impl<W> WaitList<W> {
    pub(super) fn new(budget: &ByteBudget) -> Self {
        WaitList {
            queues: BTreeMap::new(),
            waiters: BTreeMap::new(),
            lock_expiries: BTreeSet::new(),
            reserved: budget.reservation(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }

    /// Adds or renews a waiter's places. `watches` has one watch for each key.
    ///
    /// # Errors
    /// `ResourceExhausted`. The places that did fit stay until the waiter leaves.
    pub(super) fn enter(
        &mut self,
        (from, group): (NodeId, GroupId),
        check: &WaitCheck,
        watches: Vec<W>,
        now_us: i64,
    ) -> Result<(), Error> {
        let (id, since_us) = ((from, check.waiter), now_us.saturating_sub_unsigned(check.age_us));
        if let Some(waiter) = self.waiters.get_mut(&id) {
            waiter.queues.values_mut().filter(|of| **of == Some(group)).for_each(|of| *of = None);
        }
        for (WantedKey { key, wanted }, watch) in check.keys.iter().zip(watches) {
            let name = QueueName::of(check, key);
            let has_place = self.waiters.get(&id).is_some_and(|of| of.queues.contains_key(&name));
            if !has_place && !self.reserved.try_grow(place_bytes(&name)) {
                return Err(Error::exhausted(Resource::WaitList, self.reserved.budget().limit()));
            }
            let new =
                ListedWaiter { since_us, checked_us: now_us, queues: BTreeMap::new(), claim: None };
            let waiter = self.waiters.entry(id).or_insert(new);
            waiter.checked_us = now_us;
            let rank = (waiter.since_us, id);
            let place = QueuePlace {
                wanted: *wanted,
                is_woken: false,
                wakes_early: check.mode.wakes_early,
                is_passed_over: waiter.claims_other_than(key),
                lock_owner: check.lock_owner.as_deref().map(Bytes::copy_from_slice),
            };
            if let Some(queue) = self.queues.get_mut(&name) {
                // The newest watch is kept: the key may have moved to another replica of this node.
                let (places, expiry_us) = (std::mem::take(&mut queue.places), queue.expiry_us);
                *queue = KeyQueue { group, _watch: watch, places, expiry_us };
                queue.places.insert(rank, place);
            } else {
                let places = BTreeMap::from([(rank, place)]);
                let queue = KeyQueue { group, _watch: watch, places, expiry_us: None };
                self.queues.insert(name.clone(), queue);
            }
            waiter.queues.insert(name, Some(group));
        }
        Ok(())
    }

    /// Renews the places of a node's waiters. Returns their queues at the group, sorted, and keys as `leave` does.
    pub(super) fn renew(
        &mut self,
        (from, group): (NodeId, GroupId),
        renewals: &[WaitRenewal],
        now_us: i64,
    ) -> (Vec<QueueName>, Vec<Bytes>) {
        let (mut names, mut freed) = (BTreeSet::new(), Vec::new());
        for renewal in renewals {
            let id = (from, renewal.waiter);
            if let Some(Succession { predecessor, age_us }) = renewal.succession {
                let since_us = now_us.saturating_sub_unsigned(age_us);
                freed.extend(self.replace((from, predecessor), id, since_us));
            }
            let Some(waiter) = self.waiters.get_mut(&id) else { continue };
            waiter.checked_us = now_us;
            for name in waiter.queues_at(group) {
                if !names.contains(name) {
                    names.insert(name.clone());
                }
            }
        }
        (Vec::from_iter(names), freed)
    }

    /// Gives a waiter's places to a younger one, unless that has its own. Returns keys as `leave` does.
    fn replace(&mut self, old: WaiterId, new: WaiterId, since_us: i64) -> Vec<Bytes> {
        if self.waiters.contains_key(&new) {
            return self.leave(old);
        }
        let Some(waiter) = self.waiters.remove(&old) else { return Vec::new() };
        let mut freed = Vec::new();
        for name in waiter.queues.keys() {
            let queue = self.queues.get_mut(name).expect("a queue stays while it has places");
            let place = queue.places.remove(&(waiter.since_us, old));
            let place = place.expect("a waiter has a place in each of its queues");
            if place.is_woken || place.is_passed_over {
                freed.push(name.key.clone());
            }
            let place = QueuePlace { is_woken: false, is_passed_over: false, ..place };
            queue.places.insert((since_us, new), place);
        }
        self.waiters.insert(new, ListedWaiter { since_us, claim: None, ..waiter });
        freed
    }

    /// Judges a renewed waiter. `found` gives what a queue has available for a waiter of some age, or `None` if that needs
    /// a check.
    pub(super) fn verdict(
        &self,
        (from, group): (NodeId, GroupId),
        renewal: &WaitRenewal,
        now_us: i64,
        found: impl Fn(&QueueName, Duration) -> Option<u128>,
    ) -> RenewalVerdict {
        let id = (from, renewal.waiter);
        let Some(waiter) = self.waiters.get(&id) else { return RenewalVerdict::Lapsed };
        let waited = Duration::from_micros(now_us.abs_diff(waiter.since_us));
        let (mut worst, mut keys) = (RenewalVerdict::Empty, 0);
        for name in waiter.queues_at(group) {
            let place = &self.queues[name].places[&(waiter.since_us, id)];
            let is_stream = name.awaited == Awaited::Stream;
            // The notice for a woken place may be lost.
            worst = worst.max(match found(name, waited).filter(|_| !place.is_woken) {
                Some(0) => RenewalVerdict::Empty,
                Some(last) if is_stream && last <= place.wanted => RenewalVerdict::Empty,
                Some(_) if !is_stream => RenewalVerdict::Queued,
                _ => RenewalVerdict::Lapsed,
            });
            keys += 1;
        }
        if keys == renewal.keys { worst } else { RenewalVerdict::Lapsed }
    }

    /// Whether a waiter may pop from a key that has `available` elements. If so, it counts as woken.
    pub(super) fn take_turn(&mut self, id: WaiterId, name: &QueueName, available: u128) -> bool {
        let (Some(waiter), Some(queue)) = (self.waiters.get(&id), self.queues.get_mut(name)) else {
            return false;
        };
        if waiter.claims_other_than(&name.key) {
            // It may prefer this key, but takes nothing from the waiters that passed it.
            return queue.has_spare((waiter.since_us, id), available);
        }
        let own = queue.turns(name.awaited, available).find(|turn| turn.0 == id);
        let Some((_, place)) = own else { return false };
        place.is_woken = true;
        self.claim(id, name);
        true
    }

    /// Ends a waiter's claim of a key at which its check found no turn. Returns the keys at which it may now have one.
    pub(super) fn miss_turn(&mut self, id: WaiterId, name: &QueueName) -> Vec<Bytes> {
        let waiter = self.waiters.get(&id).filter(|of| of.claim.as_ref() == Some(&name.key));
        let place = waiter.and_then(|of| self.queues.get(name)?.places.get(&(of.since_us, id)));
        // A waiter that was woken during the check has a newer turn.
        if place.is_some_and(|place| !place.is_woken) { self.end_claim(id) } else { Vec::new() }
    }

    fn claim(&mut self, id: WaiterId, name: &QueueName) {
        if name.awaited.pops_one_key() {
            self.set_claim(id, Some(name.key.clone()));
        }
    }

    /// Returns the waiter's keys.
    fn end_claim(&mut self, id: WaiterId) -> Vec<Bytes> {
        self.set_claim(id, None);
        self.waiters[&id].queues.keys().map(|name| name.key.clone()).collect()
    }

    fn set_claim(&mut self, id: WaiterId, claim: Option<Bytes>) {
        let waiter = self.waiters.get_mut(&id).expect("a waiter stays while it has places");
        waiter.claim = claim;
        for name in waiter.queues.keys() {
            let queue = self.queues.get_mut(name);
            let place = queue.and_then(|queue| queue.places.get_mut(&(waiter.since_us, id)));
            let place = place.expect("a waiter has a place in each of its queues");
            place.is_passed_over = waiter.claims_other_than(&name.key);
        }
    }

    /// The queues of a key that have a waiter to wake, each with the key's Raft group.
    pub(super) fn queues_of(&self, key: &Bytes) -> Vec<(QueueName, GroupId)> {
        let first =
            QueueName { key: key.clone(), awaited: Awaited::List, consumer_group: Bytes::new() };
        let own = self.queues.range(first..).take_while(|(name, _)| name.key == *key);
        own.filter(|(_, queue)| queue.places.values().any(|place| !place.is_woken))
            .map(|(name, queue)| (name.clone(), queue.group))
            .collect()
    }

    /// The waiters to wake now that a queue has `available`.
    pub(super) fn wake(&mut self, name: &QueueName, available: u128) -> Vec<WaiterId> {
        let queue = self.queues.get_mut(name);
        let turns = queue.into_iter().flat_map(|queue| queue.turns(name.awaited, available));
        let woken: Vec<WaiterId> = turns
            .filter_map(|(id, place)| (!std::mem::replace(&mut place.is_woken, true)).then_some(id))
            .collect();
        if available != WAKE_ALL {
            woken.iter().for_each(|id| self.claim(*id, name));
        }
        woken
    }

    /// The waiters to wake for queued pushes of so many elements. None passes an older one that waits for the apply.
    pub(super) fn wake_early(&mut self, name: &QueueName, mut elements: u128) -> Vec<WaiterId> {
        let mut woken = Vec::new();
        let Some(queue) = self.queues.get_mut(name) else { return woken };
        for (id, place) in queue.competing().filter(|(_, place)| !place.is_woken) {
            if elements == 0 || !place.wakes_early {
                break;
            }
            elements = elements.saturating_sub(place.wanted);
            place.is_woken = true;
            woken.push(id);
        }
        woken.iter().for_each(|id| self.claim(*id, name));
        woken
    }

    /// Removes a waiter. Returns the keys at which others may now have their turn.
    pub(super) fn leave(&mut self, id: WaiterId) -> Vec<Bytes> {
        let Some(waiter) = self.waiters.remove(&id) else { return Vec::new() };
        let mut keys = Vec::new();
        for name in waiter.queues.into_keys() {
            self.reserved.shrink(place_bytes(&name));
            let queue = self.queues.get_mut(&name).expect("a queue stays while it has places");
            queue.places.remove(&(waiter.since_us, id));
            if queue.places.is_empty() {
                if let Some(expiry_us) = queue.expiry_us {
                    self.lock_expiries.remove(&(expiry_us, name.key.clone()));
                }
                self.queues.remove(&name);
            } else if name.awaited != Awaited::Stream {
                keys.push(name.key);
            }
        }
        keys
    }

    /// Removes the waiters that are no longer checked or renewed. Returns keys as `leave` does.
    ///
    /// Also ends all claims: if a claimed key has moved to another leader, no check here would end its claim.
    pub(super) fn expire(&mut self, now_us: i64) -> Vec<Bytes> {
        let silent =
            self.waiters.iter().filter(|(_, waiter)| now_us - waiter.checked_us >= PLACE_TTL_US);
        let silent: Vec<WaiterId> = silent.map(|(id, _)| *id).collect();
        let mut keys = Vec::from_iter(silent.into_iter().flat_map(|id| self.leave(id)));
        let claiming = self.waiters.iter().filter(|(_, waiter)| waiter.claim.is_some());
        for id in Vec::from_iter(claiming.map(|(id, _)| *id)) {
            keys.extend(self.end_claim(id));
        }
        keys
    }
}

fn place_bytes(name: &QueueName) -> usize {
    PLACE_OVERHEAD_BYTES + name.key.len() + name.consumer_group.len()
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::limits::WAITING_BYTES_MAX;

    use super::*;

    static KEY: Bytes = Bytes::from_static(b"k");
    const NODE: NodeId = NodeId(1);

    fn enter(
        list: &mut WaitList<()>,
        (waiter, awaited, wanted): (u64, Awaited, u128),
        (age_us, now_us): (u64, i64),
    ) -> Result<(), Error> {
        let keys = vec![WantedKey { key: KEY.clone(), wanted }];
        list.enter(
            (NODE, GroupId(1)),
            &WaitCheck {
                waiter,
                age_us,
                awaited,
                reader: None,
                lock_owner: None,
                keys,
                mode: Default::default(),
            },
            vec![()],
            now_us,
        )
    }

    fn name(awaited: Awaited) -> QueueName {
        QueueName { key: KEY.clone(), awaited, consumer_group: Bytes::new() }
    }

    fn woken(list: &mut WaitList<()>, awaited: Awaited, available: u128) -> Vec<u64> {
        list.wake(&name(awaited), available).into_iter().map(|(_, waiter)| waiter).collect()
    }

    #[test]
    fn elements_go_to_the_oldest_whenever_they_arrived_here() {
        let list = &mut WaitList::new(&ByteBudget::new(WAITING_BYTES_MAX));
        for (waiter, wanted, age_us) in [(1, 1, 0), (2, 3, 50), (3, 1, 20), (2, 3, 0)] {
            enter(list, (waiter, Awaited::List, wanted), (age_us, 10)).unwrap();
        }
        assert!(woken(list, Awaited::SortedSet, 9).is_empty());
        assert_eq!(woken(list, Awaited::List, 3), [2]);
        assert_eq!(woken(list, Awaited::List, 4), [3]);
        assert!(!list.take_turn((NODE, 1), &name(Awaited::List), 4));
        assert_eq!(list.leave((NODE, 3)), ["k"]);
        assert!(list.take_turn((NODE, 1), &name(Awaited::List), 4));
    }

    #[test]
    fn an_entry_wakes_every_reader_that_is_behind_it() {
        let list = &mut WaitList::new(&ByteBudget::new(WAITING_BYTES_MAX));
        for (waiter, after) in [(1, 5), (2, 6), (3, 5)] {
            enter(list, (waiter, Awaited::Stream, after), (0, 0)).unwrap();
        }
        assert_eq!(woken(list, Awaited::Stream, 6), [1, 3]);
    }

    #[test]
    fn a_waiter_claims_one_key_until_a_check_finds_it_empty() {
        let list = &mut WaitList::new(&ByteBudget::new(WAITING_BYTES_MAX));
        let [a, b] = ["a", "b"].map(|key| QueueName { key: key.into(), ..name(Awaited::List) });
        let check = |list: &mut WaitList<()>, waiter| {
            let keys = [&a, &b].map(|name| WantedKey { key: name.key.clone(), wanted: 1 }).into();
            let (awaited, mode) = (Awaited::List, Default::default());
            let check = WaitCheck {
                waiter,
                age_us: 0,
                awaited,
                reader: None,
                lock_owner: None,
                keys,
                mode,
            };
            list.enter((NODE, GroupId(1)), &check, vec![(), ()], 0).unwrap();
        };
        check(list, 1);
        check(list, 2);
        assert_eq!(list.wake(&b, 1), [(NODE, 1)]);
        assert_eq!(list.wake(&a, 1), [(NODE, 2)]);
        check(list, 1);
        assert!(!list.take_turn((NODE, 1), &a, 1));
        assert!(list.take_turn((NODE, 1), &a, 2));
        assert!(!list.take_turn((NODE, 1), &b, 0));
        assert_eq!(list.miss_turn((NODE, 1), &b), ["a", "b"]);
        assert_eq!(list.wake(&a, 1), [(NODE, 1)]);
        assert!(list.wake(&b, 1).is_empty());
        list.expire(0);
        assert_eq!(list.wake(&b, 1), [(NODE, 1)]);
        // It may have popped from a key that it did not claim.
        assert_eq!(list.leave((NODE, 1)), ["a", "b"]);
    }

    /// INV-8.
    #[test]
    fn a_full_list_renews_its_waiters_and_drops_the_silent_ones() {
        let list = &mut WaitList::new(&ByteBudget::new(WAITING_BYTES_MAX));
        let fit = (0..).take_while(|n| enter(list, (*n, Awaited::List, 1), (0, 0)).is_ok()).count();
        assert_eq!(
            (fit, list.waiters.len()),
            (WAITING_BYTES_MAX / place_bytes(&name(Awaited::List)), fit)
        );
        enter(list, (7, Awaited::List, 1), (0, 1)).unwrap();
        list.expire(PLACE_TTL_US);
        assert_eq!(woken(list, Awaited::List, 9), [7]);
        list.expire(PLACE_TTL_US + 1);
        assert!(list.is_empty() && list.queues.is_empty() && list.reserved.bytes() == 0);
    }
}
