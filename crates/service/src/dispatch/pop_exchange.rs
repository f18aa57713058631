//! The frames by which nodes keep a recorded pop from being delivered twice (docs/adr/0023-blocking.md).
//!
//! - **Notice.** Once a socket has taken the reply, the node tells a peer. The confirmation in the log comes later.
//! - **Inquiry.** Before a leader puts a pop back, it asks all nodes whether one holds it, or knows it as delivered.
//! - **Renewal.** While a reply waits for its socket, the node has the leader start the pop's time again.
//!
//! One task of the node sends them, and has the local leaders check their pops.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::{BoxFuture, FutureExt as _, join_all};
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::task;
use raftcache_base::transport::{FrameKind, PeerRefusal};
use raftcache_client::shared::yield_once::YieldOnce;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::shard::replies::session::Slots;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::error::RETRY_AFTER;
use raftcache_core::types::limits::{ACKNOWLEDGED_IDS_MAX, POP_REPLY_HOLD_MS};
use raftcache_core::types::{GroupId, NodeId, RequestId, SLOTS, ShardId, Slot};
use raftcache_raft::shard_group::{POP_CHECK_INTERVAL, PopState};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::dispatch::dispatcher::Dispatcher;
use crate::dispatch::pop_ledger::{LEASE, PopLedger, RENEWAL_INTERVAL};
use crate::routing::local_group::LocalGroup;
use crate::safeguards::ServiceSafeguards as _;

/// A notice that gets no answer in this time goes to the next peer.
const NOTICE_TIMEOUT: Duration = Duration::from_millis(200);
const NOTICE_ATTEMPTS_MAX: usize = 3;
/// While the task has this many calls in flight, further notices gather.
const CALLS_MAX: usize = 256;
/// From this `Deliveries::recent` on, about 2,000 pops a second, replies share their notices. Below, each has its own.
const BUSY_DELIVERIES: usize = 1_000;
/// How long a leader waits for the answers to an inquiry, and a node for a leader.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The payload of a `FrameKind::Pops`. Encoded by postcard: append only.
#[derive(Clone, Serialize, Deserialize)]
enum PopCall {
    Notice {
        sender: u64,
        ids: Vec<RequestId>,
    },
    Inquire(Vec<RequestId>),
    /// For the group's leader, with the numbers of slots.
    Renew(Vec<(RequestId, u16)>),
    /// For the group's leader, with the numbers of slots.
    Confirm(Vec<(RequestId, u16)>),
}

fn with_slot_numbers(pops: &[(RequestId, Slot)]) -> Vec<(RequestId, u16)> {
    pops.iter().map(|(id, slot)| (*id, slot.0)).collect()
}

fn with_slots(pops: &[(RequestId, u16)]) -> Result<Vec<(RequestId, Slot)>, PeerRefusal> {
    if pops.len() > ACKNOWLEDGED_IDS_MAX || pops.iter().any(|(_, slot)| *slot >= SLOTS) {
        return Err(refusal("a malformed list of pops"));
    }
    Ok(pops.iter().map(|(id, slot)| (*id, Slot(*slot))).collect())
}

/// Encoded by postcard: append only.
#[derive(Serialize, Deserialize)]
enum PopAnswer {
    Done,
    States(Vec<PopState>),
    /// See `ShardGroup::renew_pops`.
    Renewed(Vec<Option<usize>>),
}

/// Tells the task of delivered pops.
#[derive(Default)]
struct Deliveries {
    has_untold: Notify,
    /// Counts them, and is halved at each `RENEWAL_INTERVAL`.
    recent: AtomicUsize,
}

/// The node's ledger, and the task that works on it.
pub(crate) struct PopExchange {
    // parking_lot: never held across an await.
    pub(super) ledger: Mutex<PopLedger>,
    deliveries: Arc<Deliveries>,
    task: Mutex<Option<JoinHandle<Option<()>>>>,
}

impl PopExchange {
    /// `seed` is random at each start of the node.
    pub(crate) fn new(seed: u128) -> Self {
        let ledger = Mutex::new(PopLedger::new((seed ^ seed >> 64) as u64));
        PopExchange { ledger, deliveries: Arc::default(), task: Mutex::default() }
    }

    pub(super) fn on_delivered(&self, id: RequestId) {
        let at = now();
        self.ledger.lock().on_delivered(id, at);
        self.deliveries.recent.fetch_add(1, Ordering::Relaxed);
        self.deliveries.has_untold.notify_one();
    }

    pub(crate) async fn shutdown(&self) {
        let Some(task) = self.task.lock().take() else { return };
        task.abort();
        // It never ends by itself, and a panic has been logged.
        drop(task.await);
    }
}

/// Groups pops by the owners of their slots, in lists that fit one command.
pub(super) fn by_owner(
    table: &RoutingTable,
    pops: &[(RequestId, Slot)],
) -> Vec<(ShardId, Vec<(RequestId, Slot)>)> {
    let mut by_shard = BTreeMap::<ShardId, Vec<_>>::new();
    for &(id, slot) in pops {
        by_shard.entry(table.owner(slot).unwrap_or_default()).or_default().push((id, slot));
    }
    let lists = by_shard.iter().flat_map(|(shard, pops)| {
        pops.chunks(ACKNOWLEDGED_IDS_MAX).map(|chunk| (*shard, chunk.to_vec()))
    });
    lists.collect()
}

async fn run<G: LocalGroup>(dispatcher: &Weak<Dispatcher<G>>, deliveries: &Deliveries) {
    let Deliveries { has_untold, recent } = deliveries;
    let mut calls = FuturesUnordered::<BoxFuture<'static, ()>>::new();
    let [mut renewals, mut checks] = [RENEWAL_INTERVAL, POP_CHECK_INTERVAL].map(interval);
    renewals.set_missed_tick_behavior(MissedTickBehavior::Delay);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        // The timers come first, or a flood of notices would starve them.
        let start: fn(Arc<Dispatcher<G>>) -> BoxFuture<'static, ()> = tokio::select! {
            biased;
            Some(()) = calls.next() => continue,
            _ = renewals.tick() => {
                recent.fetch_sub(recent.load(Ordering::Relaxed) / 2, Ordering::Relaxed);
                |node| node.renew_leases().boxed()
            }
            _ = checks.tick() => |node| node.check_pops().boxed(),
            () = has_untold.notified(), if calls.len() < CALLS_MAX => {
                if recent.load(Ordering::Relaxed) >= BUSY_DELIVERIES {
                    // The connections that are ready write their replies first.
                    let mut step = YieldOnce::default();
                    poll_fn(|cx| step.poll(cx)).await;
                }
                |node| node.send_notice().boxed()
            }
        };
        let Some(node) = dispatcher.upgrade() else { return };
        calls.push(start(node));
    }
}

impl<G: LocalGroup> Dispatcher<G> {
    /// Starts the task, which `PopExchange::shutdown` ends.
    pub(crate) fn start_pop_exchange(self: &Arc<Self>) {
        let (dispatcher, deliveries) = (Arc::downgrade(self), Arc::clone(&self.pops.deliveries));
        let work = async move { task::restarted("pops", || run(&dispatcher, &deliveries)).await };
        *self.pops.task.lock() = Some(task::spawn("pops", work));
    }

    /// Serves a `FrameKind::Pops`.
    pub(crate) async fn serve_pops(
        &self,
        group: GroupId,
        payload: &[u8],
    ) -> Result<Bytes, PeerRefusal> {
        let call = postcard::from_bytes(payload).map_err(refusal)?;
        Ok(encode(&self.answer_pops(group, call).await?))
    }

    async fn answer_pops(&self, group: GroupId, call: PopCall) -> Result<PopAnswer, PeerRefusal> {
        let at = now();
        let replica = || {
            let replica = self.router.registry().get(group).and_then(G::into_shard_group);
            replica.ok_or_else(|| refusal(format_args!("{group} does not run here")))
        };
        match call {
            PopCall::Notice { sender, ids } => {
                self.pops.ledger.lock().remember(sender, &ids, at);
                Ok(PopAnswer::Done)
            }
            PopCall::Inquire(ids) => {
                Ok(PopAnswer::States(self.pops.ledger.lock().states(&ids, at)))
            }
            PopCall::Renew(pops) => {
                let renewed = replica()?.renew_pops(&with_slots(&pops)?, at + CALL_TIMEOUT).await;
                renewed.map(PopAnswer::Renewed).map_err(refusal)
            }
            PopCall::Confirm(pops) => {
                let is_done = replica()?.confirm_pops(with_slots(&pops)?, at + CALL_TIMEOUT).await;
                let is_done = is_done.map_err(refusal)?;
                is_done.then_some(PopAnswer::Done).ok_or_else(|| refusal("a slot is not served"))
            }
        }
    }

    /// Calls a peer, or this node. Every failure is `None`: each caller has another way, or another turn.
    async fn call_pops(
        &self,
        (node, group): (NodeId, GroupId),
        call: PopCall,
        timeout: Duration,
    ) -> Option<PopAnswer> {
        if node == self.node {
            return self.answer_pops(group, call).await.ok();
        }
        let (payload, deadline) = (encode(&call), now() + timeout);
        let answer = self.router.transport.call(node, group, FrameKind::Pops, payload, deadline);
        postcard::from_bytes(&answer.await.ok()?).ok()
    }

    /// One peer is enough, because a leader asks them all. It is in another zone if there is one.
    async fn send_notice(self: Arc<Self>) {
        let (sender, ids) = {
            let mut ledger = self.pops.ledger.lock();
            (ledger.sender, ledger.take_untold())
        };
        if ids.is_empty() || is_disabled(Safeguard::PopNotices) {
            return;
        }
        let table = self.router.table();
        let zone = |node: &NodeId| table.nodes.get(node).map(|info| &info.zone);
        let mut peers = Vec::from_iter(table.nodes.keys().copied().filter(|it| *it != self.node));
        // Each node begins with its successor, which spreads the notices.
        peers.sort_by_key(|peer| (zone(peer) == zone(&self.node), *peer < self.node));
        let mut attempts = 0;
        for peer in peers {
            if attempts < NOTICE_ATTEMPTS_MAX && self.router.is_connected(peer) {
                attempts += 1;
                let notice = PopCall::Notice { sender, ids: ids.clone() };
                let to = (peer, GroupId::CONTROLLER);
                if self.call_pops(to, notice, NOTICE_TIMEOUT).await.is_some() {
                    return;
                }
            }
        }
    }

    async fn check_pops(self: Arc<Self>) {
        self.pops.ledger.lock().forget_old(now());
        let groups = self.router.registry().all().into_iter();
        let groups = Vec::from_iter(groups.filter_map(|(_, group)| group.into_shard_group()));
        let mut checks = Vec::new();
        for group in &groups {
            let node = Arc::clone(&self);
            checks.push(group.check_pops(move |ids| node.inquire(ids).boxed()));
        }
        join_all(checks).await;
    }

    /// Asks all nodes, because the pops may have come from another shard with their slots.
    async fn inquire(self: Arc<Self>, ids: Vec<RequestId>) -> Vec<PopState> {
        let (table, mut states) = (self.router.table(), vec![PopState::Unknown; ids.len()]);
        if !table.level.has_pop_notices() || is_disabled(Safeguard::PopInquiries) {
            return states;
        }
        let mut calls = Vec::new();
        for node in table.nodes.keys() {
            let inquiry = PopCall::Inquire(ids.clone());
            calls.push(self.call_pops((*node, GroupId::CONTROLLER), inquiry, CALL_TIMEOUT));
        }
        for answer in join_all(calls).await {
            if let Some(PopAnswer::States(known)) = answer {
                states.iter_mut().zip(known).for_each(|(state, known)| *state = known.max(*state));
            }
        }
        states
    }

    /// Whether the shard's known leader has confirmed the pops in its next entry.
    pub(super) async fn confirm_in_next_entry(
        &self,
        shard: ShardId,
        pops: &[(RequestId, Slot)],
    ) -> bool {
        let group = GroupId::of_shard(shard);
        let may_ride = self.router.table().level.has_pop_notices()
            && !is_disabled(Safeguard::ConfirmationsRide);
        let Some(leader) = self.router.leader(group).filter(|_| may_ride) else { return false };
        let call = PopCall::Confirm(with_slot_numbers(pops));
        self.call_pops((leader, group), call, CALL_TIMEOUT).await.is_some()
    }

    async fn renew_leases(self: Arc<Self>) {
        let sent = now();
        let pops = self.pops.ledger.lock().due_renewals(sent);
        if pops.is_empty() || is_disabled(Safeguard::PopRenewals) {
            return;
        }
        let renewed = self.renew(&pops).await;
        let missed = pops.iter().filter(|pop| !renewed.contains_key(pop));
        let missed = BTreeSet::from_iter(missed.map(|(id, _)| id));
        let (mut ledger, at) = (self.pops.ledger.lock(), now());
        for (id, _) in pops.iter().filter(|(id, _)| !missed.contains(id)) {
            ledger.on_renewed(*id, sent, at);
        }
    }

    /// Begins the lease of a pop that was sent long ago, unless a leader has put some of it back. `taken` has the slot
    /// of each key that gave elements. The reply proves nothing, because a retry gets it even after a put-back.
    pub(super) async fn renew_old_pop(
        self: Arc<Self>,
        (id, first_sent): (RequestId, Instant),
        slots: Slots,
        taken: Vec<Slot>,
    ) {
        let pops = Vec::from_iter(slots.as_slice().iter().map(|slot| (id, *slot)));
        let deadline = now() + Duration::from_millis(POP_REPLY_HOLD_MS);
        while now() < deadline {
            let sent = now();
            let mut renewed = self.renew(&pops).await;
            if renewed.len() == pops.len() {
                let is_whole = taken.iter().all(|slot| {
                    let keys = renewed.entry((id, *slot)).or_default();
                    keys.checked_sub(1).map(|left| *keys = left).is_some()
                });
                // A key that the request itself has deleted has no record.
                if is_whole || now() < first_sent + LEASE {
                    self.pops.ledger.lock().begin_lease(id, slots, sent, now());
                }
                return;
            }
            sleep(RETRY_AFTER).await;
        }
    }

    /// Returns the pops that their leaders have renewed, each with the number of its recorded keys.
    async fn renew(&self, pops: &[(RequestId, Slot)]) -> BTreeMap<(RequestId, Slot), usize> {
        let table = self.router.table();
        let mut calls = Vec::new();
        for (shard, pops) in by_owner(&table, pops) {
            let nodes = table.shards.get(&shard).map(|placement| placement.nodes());
            calls.push(self.renew_at(GroupId::of_shard(shard), nodes.unwrap_or_default(), pops));
        }
        join_all(calls).await.into_iter().flatten().collect()
    }

    /// Asks all replicas, so that a new leader is found at once. The others refuse.
    async fn renew_at(
        &self,
        group: GroupId,
        nodes: BTreeSet<NodeId>,
        pops: Vec<(RequestId, Slot)>,
    ) -> Vec<((RequestId, Slot), usize)> {
        let mut calls = FuturesUnordered::new();
        for node in nodes {
            let renewal = PopCall::Renew(with_slot_numbers(&pops));
            calls.push(self.call_pops((node, group), renewal, LEASE / 2));
        }
        while let Some(answer) = calls.next().await {
            if let Some(PopAnswer::Renewed(keys)) = answer {
                let pairs = pops.into_iter().zip(keys);
                return pairs.filter_map(|(pop, keys)| Some((pop, keys?))).collect();
            }
        }
        Vec::new()
    }
}

fn encode(message: &impl Serialize) -> Bytes {
    postcard::to_vec(message).expect("numbers always encode").into()
}

fn refusal(why: impl ToString) -> PeerRefusal {
    PeerRefusal(why.to_string())
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::wire::hex;

    use super::*;

    #[test]
    fn golden_bytes() {
        let id = RequestId { session: 5, sequence: 300 };
        let calls = [
            PopCall::Notice { sender: 9, ids: vec![id] },
            PopCall::Inquire(vec![id]),
            PopCall::Renew(vec![(id, 7)]),
            PopCall::Confirm(vec![(id, 7)]),
        ];
        assert_eq!(hex(&encode(&calls)), "00090105ac02010105ac02020105ac0207030105ac0207");
        let answers = [
            PopAnswer::Done,
            PopAnswer::States(vec![PopState::Unknown, PopState::Held, PopState::Delivered]),
            PopAnswer::Renewed(vec![None, Some(2)]),
        ];
        assert_eq!(hex(&encode(&answers)), "0001030001020202000102");
    }
}
