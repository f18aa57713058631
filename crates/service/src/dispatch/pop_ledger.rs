//! What a node knows of recorded pops: those that it holds for its clients, and the latest that it or a peer has
//! delivered (docs/adr/0023-blocking.md). It is only in memory.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use raftcache_base::runtime::clock::Instant;
use raftcache_core::shard::replies::session::Slots;
use raftcache_core::types::limits::{
    POP_LEASE_MS, POP_NOTICES_MAX, POP_RENEWALS_MS_MAX, PUT_BACK_MS_MAX,
};
use raftcache_core::types::{RequestId, Slot};
use raftcache_raft::shard_group::PopState;

pub(super) const LEASE: Duration = Duration::from_millis(POP_LEASE_MS);
/// Leases are checked this often, and renewed once they are this old.
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_millis(250);
/// Starts of nodes whose notices are kept.
const SENDERS_MAX: usize = 256;

/// The time in which the reply of a pop may be written.
struct PopLease {
    slots: Slots,
    /// When the pop, or its last acknowledged renewal, was sent.
    sent: Instant,
    /// No renewal reaches beyond this.
    last: Instant,
}

impl PopLease {
    fn has_lapsed(&self, at: Instant) -> bool {
        at >= self.last.min(self.sent + LEASE)
    }
}

struct DeliveredPops {
    /// Invariant: at most `POP_NOTICES_MAX`, the oldest first. Nearly all of them are long confirmed.
    ids: VecDeque<RequestId>,
    heard: Instant,
}

pub(super) struct PopLedger {
    /// Names this start of the node. After a restart, its new pops must not displace those of its last moments.
    pub(super) sender: u64,
    /// `None` while the pop's request runs.
    held: BTreeMap<RequestId, Option<PopLease>>,
    /// By sender.
    delivered: BTreeMap<u64, DeliveredPops>,
    /// Own delivered pops that no peer was told of yet. Invariant: at most `POP_NOTICES_MAX`.
    untold: Vec<RequestId>,
}

impl PopLedger {
    pub(super) fn new(sender: u64) -> Self {
        PopLedger { sender, held: BTreeMap::new(), delivered: BTreeMap::new(), untold: Vec::new() }
    }

    pub(super) fn hold(&mut self, id: RequestId) {
        self.held.insert(id, None);
    }

    pub(super) fn release(&mut self, id: RequestId) {
        self.held.remove(&id);
    }

    /// The reply of a held pop is ready `at` this time. The leader's time for it began no earlier than `sent`.
    pub(super) fn begin_lease(&mut self, id: RequestId, slots: Slots, sent: Instant, at: Instant) {
        if let Some(lease) = self.held.get_mut(&id) {
            let last = at + Duration::from_millis(POP_RENEWALS_MS_MAX);
            *lease = Some(PopLease { slots, sent, last });
        }
    }

    /// Also true for a pop that has got no lease.
    pub(super) fn has_lapsed(&self, id: RequestId, at: Instant) -> bool {
        self.held.get(&id).and_then(Option::as_ref).is_none_or(|lease| lease.has_lapsed(at))
    }

    pub(super) fn due_renewals(&self, at: Instant) -> Vec<(RequestId, Slot)> {
        let leases = self.held.iter().filter_map(|(id, lease)| Some((*id, lease.as_ref()?)));
        leases
            .filter(|(_, lease)| at >= lease.sent + RENEWAL_INTERVAL && !lease.has_lapsed(at))
            .flat_map(|(id, lease)| lease.slots.as_slice().iter().map(move |slot| (id, *slot)))
            .collect()
    }

    /// All leaders of the pop have acknowledged a renewal by the time `at`. After a lapse that proves nothing: one of
    /// them may have put the pop back before.
    pub(super) fn on_renewed(&mut self, id: RequestId, sent: Instant, at: Instant) {
        if let Some(Some(lease)) = self.held.get_mut(&id)
            && !lease.has_lapsed(at)
        {
            lease.sent = lease.sent.max(sent);
        }
    }

    /// A socket of this node has taken the reply.
    pub(super) fn on_delivered(&mut self, id: RequestId, at: Instant) {
        self.release(id);
        self.remember(self.sender, &[id], at);
        if self.untold.len() < POP_NOTICES_MAX {
            self.untold.push(id);
        }
    }

    pub(super) fn take_untold(&mut self) -> Vec<RequestId> {
        std::mem::take(&mut self.untold)
    }

    pub(super) fn remember(&mut self, sender: u64, ids: &[RequestId], at: Instant) {
        let new = || DeliveredPops { ids: VecDeque::new(), heard: at };
        let pops = self.delivered.entry(sender).or_insert_with(new);
        pops.heard = at;
        for id in ids {
            if pops.ids.len() == POP_NOTICES_MAX {
                pops.ids.pop_front();
            }
            pops.ids.push_back(*id);
        }
        if self.delivered.len() > SENDERS_MAX
            && let Some((&oldest, _)) = self.delivered.iter().min_by_key(|(_, pops)| pops.heard)
        {
            self.delivered.remove(&oldest);
        }
    }

    /// Frees the notices of the senders that have long been silent.
    pub(super) fn forget_old(&mut self, at: Instant) {
        self.delivered.retain(|_, pops| at < pops.heard + Duration::from_millis(PUT_BACK_MS_MAX));
    }

    pub(super) fn states(&self, ids: &[RequestId], at: Instant) -> Vec<PopState> {
        let asked = BTreeSet::from_iter(ids);
        let all = self.delivered.values().flat_map(|pops| &pops.ids);
        let delivered = BTreeSet::from_iter(all.filter(|id| asked.contains(id)));
        let state = |id| match self.held.get(id) {
            _ if delivered.contains(id) => PopState::Delivered,
            Some(Some(lease)) if lease.has_lapsed(at) => PopState::Unknown,
            Some(_) => PopState::Held,
            None => PopState::Unknown,
        };
        ids.iter().map(state).collect()
    }
}

#[cfg(test)]
mod tests {
    use raftcache_base::runtime::clock::now;

    use super::*;

    fn id(sequence: usize) -> RequestId {
        RequestId { session: 1, sequence: sequence as u64 }
    }

    /// A ledger with a lease for `id(0)`, and the time at so many seconds after its start.
    fn leased() -> (PopLedger, impl Fn(u64) -> Instant) {
        let (mut ledger, start) = (PopLedger::new(1), now());
        ledger.hold(id(0));
        ledger.begin_lease(id(0), Slots::One(Slot(7)), start, start);
        (ledger, move |seconds| start + Duration::from_secs(seconds))
    }

    #[test]
    fn a_lease_counts_from_the_sending_of_its_renewal_and_stays_lapsed() {
        let (mut ledger, at) = leased();
        assert_eq!(ledger.due_renewals(at(1)), [(id(0), Slot(7))]);
        ledger.on_renewed(id(0), at(1), at(2));
        assert_eq!(ledger.states(&[id(0)], at(3)), [PopState::Held]);
        ledger.on_renewed(id(0), at(3), at(4));
        assert!(ledger.has_lapsed(id(0), at(4)));
        assert_eq!(ledger.states(&[id(0)], at(4)), [PopState::Unknown]);
        assert_eq!(ledger.due_renewals(at(4)), []);
    }

    #[test]
    fn renewals_end_after_two_minutes() {
        let (mut ledger, at) = leased();
        (1..120).for_each(|second| ledger.on_renewed(id(0), at(second), at(second)));
        assert!(!ledger.has_lapsed(id(0), at(119)) && ledger.has_lapsed(id(0), at(120)));
    }

    #[test]
    fn a_restarted_sender_displaces_only_its_new_notices() {
        let (mut ledger, at) = leased();
        ledger.remember(2, &[id(1)], at(0));
        ledger.remember(3, &Vec::from_iter((2..POP_NOTICES_MAX + 3).map(id)), at(1));
        let states = [PopState::Delivered, PopState::Unknown, PopState::Delivered];
        assert_eq!(ledger.states(&[id(1), id(2), id(3)], at(1)), states);
        ledger.forget_old(at(240));
        assert_eq!(ledger.states(&[id(1), id(3)], at(240)), states[1..]);
    }
}
