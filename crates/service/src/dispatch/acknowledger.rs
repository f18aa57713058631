//! Tells shards which large replies and replies of pops have arrived, so that they can free them
//! (docs/adr/0006-remembered-replies.md).
//!
//! Acknowledgements are sent in batches and in the background: no caller waits for one. A lost one only keeps its
//! replies pinned until they are overdue.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use raftcache_base::caller::delivery::UndeliveredPop;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::task::spawn;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::redis::pops::is_pop;
use raftcache_core::shard::replies::large_reply::is_large;
use raftcache_core::shard::replies::retry_memory::id_of_delivery;
use raftcache_core::shard::replies::session::Slots;
use raftcache_core::types::commands::Acknowledge;
use raftcache_core::types::limits::{
    ACKNOWLEDGED_IDS_MAX, POP_REPLIES_BYTES_MAX, POP_REPLY_HOLD_MS,
};
use raftcache_core::types::{Command, Origin, RequestId, ShardId, Slot};
use tokio::task::JoinHandle;

use crate::dispatch::dispatcher::Dispatcher;
use crate::request::Caller;
use crate::routing::local_group::LocalGroup;

/// Bytes of replies that make a batch. An idle node leaves less than this pinned.
const BATCH_BYTES: usize = POP_REPLIES_BYTES_MAX / 32;
/// Counted for each reply besides its values, so that the bytes bound the ids of a batch.
const REPLY_BYTES: usize = BATCH_BYTES.div_ceil(ACKNOWLEDGED_IDS_MAX);
/// Batches in flight. Further ones are dropped.
const BATCHES_MAX: usize = 1024;

/// A reply that has arrived.
#[derive(Debug)]
struct Receipt {
    id: (Origin, RequestId),
    /// The shard that answered.
    shard: ShardId,
    /// The reply has moved if this slot has.
    slot: Option<Slot>,
}

#[derive(Default)]
struct Receipts {
    unsent: Vec<Receipt>,
    /// Invariant: less than `BATCH_BYTES`.
    bytes: usize,
    batches: Vec<JoinHandle<Option<()>>>,
}

pub(crate) struct Acknowledger<G> {
    /// The owner of this acknowledger, through which it sends.
    dispatcher: Weak<Dispatcher<G>>,
    // parking_lot: never held across an await.
    receipts: Mutex<Receipts>,
}

impl<G: LocalGroup> Acknowledger<G> {
    pub(crate) fn new(dispatcher: Weak<Dispatcher<G>>) -> Self {
        Acknowledger { dispatcher, receipts: Mutex::default() }
    }

    pub(crate) fn dispatcher(&self) -> Weak<Dispatcher<G>> {
        Weak::clone(&self.dispatcher)
    }

    /// Nobody needs the reply of this pop. Its size may be unknown, so it is freed at once.
    pub(crate) fn on_abandoned(&self, table: &RoutingTable, id: RequestId, slot: Slot) {
        if let Some(shard) = table.owner(slot) {
            self.add(Receipt { id: (Origin::Node, id), shard, slot: Some(slot) }, BATCH_BYTES);
        }
    }

    /// A write under one of this node's request ids was answered.
    pub(crate) fn on_answer(
        &self,
        id: RequestId,
        shard: ShardId,
        command: &Command,
        reply_bytes: impl FnOnce() -> usize,
    ) {
        let bytes @ 1.. = reply_bytes() else { return };
        let may_pop = is_pop(command) || command.scripts().any(|one| !one.read_only);
        let is_urgent = is_large(Origin::Node, bytes);
        if may_pop || is_urgent {
            let bytes = if is_urgent { BATCH_BYTES } else { bytes };
            let slot = Slots::of(command).as_slice().first().copied();
            self.add(Receipt { id: (Origin::Node, id), shard, slot }, bytes);
        }
    }

    /// A write under its caller's id was answered. If it is a pop, the front end confirms once the caller has read the reply.
    /// An id without a fingerprint is left to its caller, because its shard could only forget the reply.
    pub(crate) fn on_caller_answer(
        &self,
        caller: &Caller,
        shard: ShardId,
        command: &Command,
        reply_bytes: impl FnOnce() -> usize,
    ) {
        let caller_id = caller.request_id.filter(|id| id.fingerprint.is_some());
        let (Some(recipient), Some(caller_id)) = (&caller.recipient, caller_id) else { return };
        let bytes @ 1.. = reply_bytes() else { return };
        let slot = Slots::of(command).as_slice().first().copied();
        let receipt = Receipt { id: (Origin::Caller, id_of_delivery(caller_id.id)), shard, slot };
        recipient.add(Box::new(KeyedPop { dispatcher: self.dispatcher(), receipt, bytes }));
    }

    /// A caller has acknowledged a reply.
    pub(crate) fn on_receipt(&self, table: &RoutingTable, id: RequestId, slot: Slot, bytes: usize) {
        if let Some(shard) = table.owner(slot) {
            let receipt = Receipt { id: (Origin::Caller, id), shard, slot: Some(slot) };
            self.add(receipt, bytes.min(BATCH_BYTES));
        }
    }

    fn add(&self, receipt: Receipt, bytes: usize) {
        let mut receipts = self.receipts.lock();
        receipts.unsent.push(receipt);
        receipts.bytes += bytes + REPLY_BYTES;
        if receipts.bytes < BATCH_BYTES {
            return;
        }
        let batch = std::mem::take(&mut receipts.unsent);
        receipts.bytes = 0;
        receipts.batches.retain(|task| !task.is_finished());
        if receipts.batches.len() < BATCHES_MAX
            && let Some(dispatcher) = self.dispatcher.upgrade()
        {
            receipts.batches.push(spawn("acknowledge", send(dispatcher, batch)));
        }
    }

    /// Ends the batches in flight.
    pub(crate) async fn shutdown(&self) {
        let batches = std::mem::take(&mut self.receipts.lock().batches);
        batches.iter().for_each(JoinHandle::abort);
        join_all(batches).await;
    }
}

/// A pop under its caller's id. Dropping it leaves the reply pinned for the caller's retry.
struct KeyedPop<G> {
    dispatcher: Weak<Dispatcher<G>>,
    receipt: Receipt,
    bytes: usize,
}

impl<G: LocalGroup> UndeliveredPop for KeyedPop<G> {
    fn confirm(self: Box<Self>) {
        let KeyedPop { dispatcher, receipt, bytes } = *self;
        if let Some(dispatcher) = dispatcher.upgrade() {
            dispatcher.acknowledger.add(receipt, bytes);
        }
    }

    fn is_recorded(&self) -> bool {
        false
    }

    fn awaits_read(&self) -> bool {
        true
    }

    fn begin_lease(&self) -> Option<BoxFuture<'static, ()>> {
        None
    }

    fn has_lapsed(&self) -> bool {
        false
    }
}

impl<G> std::fmt::Debug for KeyedPop<G> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "KeyedPop({:?})", self.receipt)
    }
}

async fn send<G: LocalGroup>(dispatcher: Arc<Dispatcher<G>>, batch: Vec<Receipt>) {
    let dispatcher = &*dispatcher;
    let mut by_shard = BTreeMap::<ShardId, Vec<_>>::new();
    let table = dispatcher.router.table();
    for Receipt { id, shard, slot } in batch {
        let moved_to = slot.and_then(|slot| table.owner(slot)).filter(|owner| *owner != shard);
        for shard in moved_to.into_iter().chain([shard]) {
            by_shard.entry(shard).or_default().push(id);
        }
    }
    let deadline = now() + Duration::from_millis(POP_REPLY_HOLD_MS);
    let send = |(shard, ids)| async move {
        let command = Command::Acknowledge(Acknowledge { ids });
        // A shard under load refuses writes at once, and needs this one most.
        while let Err(error) = dispatcher.run_internal(shard, command.clone(), deadline).await {
            match error.retry_after.filter(|pause| now() + *pause < deadline) {
                Some(pause) => tokio::time::sleep(pause).await,
                None => return tracing::debug!(%shard, %error, "replies stay unacknowledged"),
            }
        }
    };
    join_all(by_shard.into_iter().map(send)).await;
}
