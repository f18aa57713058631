//! Takes back the pops whose replies reach nobody (docs/adr/0023-blocking.md).
//!
//! A pop is abandoned if its client leaves, or is told `Unknown` and has no request id to retry with. The node then sends
//! `PutBack` in the background. It keeps the pop's request id in use meanwhile, so the shard keeps the reply.
//!
//! Under `pop-delivery at-least-once` the node also confirms each delivered pop, and the shard takes back the others if
//! the node dies (docs/adr/0023-blocking.md). From level 6 on, such a pop is also in the node's ledger.
//!
//! Elements are lost in these cases:
//!
//! - Under `at-most-once`, the node cannot reach the shard for 4 minutes, or has 16,384 pops to put back. Or the shard
//!   has dropped the reply: after 10 s it keeps only 2 MiB of them.
//! - The node dies, and one request has popped from thousands of keys of a shard, or from over 256 KiB of names.
//! - The node dies, and a pipeline has exceeded a budget for replies while it ran shard by shard, or while a later pop
//!   was undecided. Its finished pops are confirmed before their write, as they may take the room that it waits for.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use prometheus::IntCounterVec;
use raftcache_base::caller::delivery::{Recipient, UndeliveredPop};
use raftcache_base::metrics::{Metrics, WithZeros as _};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::task::spawn;
use raftcache_core::cluster::pop_delivery::PopDelivery;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::redis::pops::{
    has_elements_of, is_all_nil, is_revocable, needs_client, put_backs,
};
use raftcache_core::shard::replies::session::Slots;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::commands::{ConfirmPops, PutBack};
use raftcache_core::types::error::RETRY_AFTER;
use raftcache_core::types::limits::{
    ABANDONED_POPS_MAX, POP_REPLIES_BYTES_MAX, PUT_BACK_MS_MAX, RECORDED_PUT_BACKS_BYTES_MAX,
};
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{
    CallerRequestId, Command, Error, Outcome, Reason, Reply, RequestId, Resource, Sent,
    ShardAnswer, ShardId, ShardOp, Slot,
};
use tokio::task::JoinHandle;

use crate::dispatch::dispatcher::{Dispatcher, ShardRequest};
use crate::dispatch::pop_exchange::by_owner;
use crate::dispatch::pop_ledger::LEASE;
use crate::metrics::ServiceMetrics;
use crate::request::Caller;
use crate::retries::attempts::Attempts;
use crate::retries::request_ids::IssuedId;
use crate::routing::local_group::LocalGroup;
use crate::safeguards::ServiceSafeguards as _;

/// A frame that gets no answer must not use up the whole time of a put-back.
const RUN_TIMEOUT: Duration = Duration::from_secs(3);
/// How long confirmations gather for one batch.
const CONFIRMATION_LINGER: Duration = Duration::from_millis(1);
/// A confirmation that gets no answer is sent again well before the shard gives up on it.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a stopping node waits for its put-backs and confirmations.
const SHUTDOWN_WAIT: Duration = Duration::from_secs(1);

/// What became of an abandoned pop. With several keys, the greatest counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PutBackResult {
    NothingTaken,
    PutBack,
    KeyDeleted,
    Failed,
}

/// The labels of `PutBackResult`.
const RESULTS: [&str; 4] = ["nothing_taken", "put_back", "key_deleted", "failed"];

/// The put-backs and confirmations of a node.
pub(crate) struct AbandonedPops {
    // parking_lot: never held across an await.
    tasks: Mutex<Vec<JoinHandle<Option<()>>>>,
    /// Confirmations for the next batch. Invariant: unless it is empty, a task is about to take it. Locked before `tasks`.
    delivered: Mutex<Vec<(RequestId, Slot)>>,
    results: IntCounterVec,
}

impl AbandonedPops {
    pub(crate) fn new(metrics: &Metrics) -> Self {
        let results = metrics.of::<ServiceMetrics>().abandoned_pops.clone().with_zeros(RESULTS);
        AbandonedPops { tasks: Mutex::default(), delivered: Mutex::default(), results }
    }

    /// False if the node has too many such tasks, or no runtime any more.
    fn try_spawn(
        &self,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> bool {
        let mut tasks = self.tasks.lock();
        if tasks.len() >= tasks.capacity().min(ABANDONED_POPS_MAX) {
            tasks.retain(|task| !task.is_finished());
        }
        let may_spawn =
            tasks.len() < ABANDONED_POPS_MAX && tokio::runtime::Handle::try_current().is_ok();
        if may_spawn {
            tasks.push(spawn(name, work));
        }
        may_spawn
    }

    fn count(&self, result: PutBackResult) {
        self.results.with_label_values(&[RESULTS[result as usize]]).inc();
    }

    pub(crate) async fn shutdown(&self) {
        let tasks = std::mem::take(&mut *self.tasks.lock());
        let aborts = Vec::from_iter(tasks.iter().map(JoinHandle::abort_handle));
        let mut all = join_all(tasks);
        if tokio::time::timeout(SHUTDOWN_WAIT, &mut all).await.is_err() {
            let pops = aborts.iter().filter(|task| !task.is_finished()).count();
            tracing::warn!(pops, "the node stops before abandoned pops are put back");
            aborts.iter().for_each(tokio::task::AbortHandle::abort);
            all.await;
        }
    }
}

/// Whether the shard request may pop for a client that has left, so that no attempt may start.
#[inline]
pub(crate) fn is_unwanted(request: &ShardRequest) -> bool {
    request.caller.recipient.as_deref().is_some_and(Recipient::has_left)
        && matches!(&request.operation, ShardOp::Write(write) if needs_client(&write.command))
        && !is_disabled(Safeguard::AbandonedPops)
}

/// Marks the id if the shards are to record the pop until this node confirms it.
fn pop_id(table: &RoutingTable, command: &Command, id: RequestId) -> RequestId {
    if table.pop_delivery == PopDelivery::AtMostOnce {
        return id;
    }
    let put_backs = put_backs(command, id, 0);
    let is_recorded = put_backs.iter().any(|put_back| !put_back.pops.is_empty())
        && PutBack::total_bytes(&put_backs) <= RECORDED_PUT_BACKS_BYTES_MAX;
    if is_recorded { id.with_confirmation() } else { id }
}

/// A pop under one of the node's request ids, from its first attempt to its delivery. Dropping it abandons it.
pub(crate) struct OpenPop<G: LocalGroup> {
    dispatcher: Weak<Dispatcher<G>>,
    /// Taken on drop.
    issued: Option<IssuedId<'static>>,
    pub(crate) id: RequestId,
    part: u16,
    command: Command,
    /// An attempt is in flight, was applied, or has an unknown outcome.
    pub(crate) may_be_applied: bool,
    /// The shard that answered, and the bytes of its reply.
    answered: Option<(ShardId, usize)>,
    /// The further shards that remember the reply of a cross-shard pop.
    pub(crate) other_shards: BTreeSet<ShardId>,
    /// The shard may have a record of it, which waits for a confirmation.
    is_recorded: bool,
    /// Set while the pop is in the node's ledger.
    held: Option<HeldPop>,
}

struct HeldPop {
    /// No attempt from before this time was applied.
    sent: Instant,
    reply: Option<Reply>,
}

impl<G: LocalGroup> OpenPop<G> {
    /// `None` unless the shard request is a pop that can be abandoned. A caller with a request id can fetch its reply
    /// later.
    ///
    /// # Errors
    /// The node has no free request id.
    #[inline]
    pub(crate) fn of<'a>(
        dispatcher: &Dispatcher<G>,
        request: &'a ShardRequest,
    ) -> Result<Option<(Box<Self>, &'a Recipient)>, Error> {
        let (Some(recipient), None, ShardOp::Write(write)) =
            (request.caller.recipient.as_deref(), request.caller.request_id, &request.operation)
        else {
            return Ok(None);
        };
        if !is_revocable(&write.command) || is_disabled(Safeguard::AbandonedPops) {
            return Ok(None);
        }
        let issued = dispatcher.ids.take_owned()?;
        let table = dispatcher.router.table();
        let id = pop_id(&table, &write.command, issued.id());
        let held = (id.needs_confirmation() && table.level.has_pop_notices()).then(|| {
            dispatcher.pops.ledger.lock().hold(id);
            HeldPop { sent: now(), reply: None }
        });
        let pop = OpenPop {
            dispatcher: dispatcher.acknowledger.dispatcher(),
            id,
            is_recorded: id.needs_confirmation(),
            held,
            issued: Some(issued),
            part: request.caller.part,
            command: write.command.clone(),
            may_be_applied: false,
            answered: None,
            other_shards: BTreeSet::new(),
        };
        Ok(Some((Box::new(pop), recipient)))
    }

    /// # Errors
    /// The pop had no effect, and is over the reply budget: its connection must write the earlier replies, and send it again.
    pub(crate) fn on_failure(
        &mut self,
        (recipient, caller): (&Recipient, &Caller),
        error: &Error,
        earlier: &Attempts,
    ) -> Result<(), Error> {
        self.may_be_applied =
            earlier.may_have_been_proposed() || error.outcome() == Outcome::Unknown;
        if let Some(held) = self.held.as_mut().filter(|_| !self.may_be_applied) {
            held.sent = now();
        }
        // The pop may be waiting for the acknowledgement of its own pipeline's earlier replies.
        if error.reason.awaits_acknowledgement()
            && !(recipient.has_left() && needs_client(&self.command))
        {
            if recipient.awaits_write() && caller.is_redis && !self.may_be_applied {
                return Err(Error::exhausted(
                    Resource::ConnectionReplyBytes,
                    POP_REPLIES_BYTES_MAX,
                ));
            }
            recipient.confirm();
        }
        Ok(())
    }

    pub(crate) fn on_answer(
        mut self: Box<Self>,
        recipient: &Recipient,
        shard: ShardId,
        answer: &ShardAnswer,
    ) {
        self.answered = Some((shard, answer.payload_bytes()));
        match (answer, &mut self.held) {
            (ShardAnswer::Written(reply), _) if is_all_nil(reply) => {
                self.is_recorded = false;
                self.release();
            }
            (ShardAnswer::Written(reply), Some(held)) => held.reply = Some(reply.clone()),
            _ => {}
        }
        recipient.add(self);
    }

    /// Takes the pop out of the ledger, undelivered.
    fn release(&mut self) {
        if let Some(dispatcher) = self.held.take().and_then(|_| self.dispatcher.upgrade()) {
            dispatcher.pops.ledger.lock().release(self.id);
        }
    }
}

impl<G: LocalGroup> UndeliveredPop for OpenPop<G> {
    fn is_recorded(&self) -> bool {
        self.is_recorded
    }

    fn awaits_read(&self) -> bool {
        false
    }

    fn begin_lease(&self) -> Option<BoxFuture<'static, ()>> {
        let HeldPop { sent, reply } = self.held.as_ref()?;
        let (dispatcher, slots, at) = (self.dispatcher.upgrade()?, Slots::of(&self.command), now());
        // The other half leaves time for the first renewal.
        if at < *sent + LEASE / 2 {
            dispatcher.pops.ledger.lock().begin_lease(self.id, slots, *sent, at);
            return None;
        }
        let mut taken = put_backs(&self.command, self.id, self.part);
        taken.retain(|put_back| reply.as_ref().is_some_and(|it| has_elements_of(put_back, it)));
        let taken = taken.iter().map(|put_back| slot_of(&put_back.key)).collect();
        Some(Box::pin(dispatcher.renew_old_pop((self.id, *sent), slots, taken)))
    }

    fn has_lapsed(&self) -> bool {
        let Some(held) = &self.held else { return false };
        let at = now();
        let has_lapsed = |node: Arc<Dispatcher<G>>| node.pops.ledger.lock().has_lapsed(self.id, at);
        at >= held.sent + LEASE
            && self.dispatcher.upgrade().is_none_or(has_lapsed)
            && !is_disabled(Safeguard::PopLeases)
    }

    fn confirm(mut self: Box<Self>) {
        self.may_be_applied = false;
        let Some(dispatcher) = self.dispatcher.upgrade() else { return };
        if self.is_recorded {
            dispatcher.queue_confirmation(self.id, &Slots::of(&self.command));
        }
        if let Some((shard, bytes @ 1..)) = self.answered {
            for shard in self.other_shards.iter().copied().chain([shard]) {
                dispatcher.acknowledger.on_answer(self.id, shard, &self.command, || bytes);
            }
        }
        // Last, because tokio runs the task that was woken last before the others.
        if self.held.take().is_some() {
            dispatcher.pops.on_delivered(self.id);
        }
    }
}

impl<G: LocalGroup> Drop for OpenPop<G> {
    fn drop(&mut self) {
        self.release();
        let Some(issued) = self.issued.take().filter(|_| self.may_be_applied) else { return };
        let Some(dispatcher) = self.dispatcher.upgrade() else { return };
        let commands = put_backs(&self.command, self.id, self.part);
        let work = take_back(Arc::clone(&dispatcher), (issued, self.id), commands);
        if dispatcher.ids.are_scarce() || !dispatcher.abandoned.try_spawn("put back", work) {
            dispatcher.abandoned.count(PutBackResult::Failed);
        }
    }
}

impl<G: LocalGroup> std::fmt::Debug for OpenPop<G> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "OpenPop({:?})", self.id)
    }
}

async fn take_back<G: LocalGroup>(
    dispatcher: Arc<Dispatcher<G>>,
    (_in_use, id): (IssuedId<'static>, RequestId),
    commands: Vec<PutBack>,
) {
    let deadline = now() + Duration::from_millis(PUT_BACK_MS_MAX);
    let slots = Vec::from_iter(commands.iter().map(|command| slot_of(&command.key)));
    let mut result = PutBackResult::NothingTaken;
    for command in commands {
        result = result.max(match Box::pin(dispatcher.put_back(command, deadline)).await {
            Ok(ShardAnswer::Written(Reply::Done)) => PutBackResult::PutBack,
            Ok(ShardAnswer::Written(Reply::NotFound)) => PutBackResult::NothingTaken,
            Ok(_) => PutBackResult::KeyDeleted,
            Err(error) => {
                tracing::debug!(%error, "an abandoned pop was not put back");
                PutBackResult::Failed
            }
        });
    }
    dispatcher.abandoned.count(result);
    let table = dispatcher.router.table();
    let one_per_shard =
        BTreeMap::from_iter(slots.into_iter().map(|slot| (table.owner(slot), slot)));
    for slot in one_per_shard.into_values() {
        dispatcher.acknowledger.on_abandoned(&table, id, slot);
    }
}

impl<G: LocalGroup> Dispatcher<G> {
    fn queue_confirmation(self: &Arc<Self>, id: RequestId, slots: &Slots) {
        let mut delivered = self.abandoned.delivered.lock();
        if !delivered.is_empty()
            || self.abandoned.try_spawn("confirm pops", Arc::clone(self).confirm_batch())
        {
            delivered.extend(slots.as_slice().iter().map(|slot| (id, *slot)));
        }
    }

    async fn confirm_batch(self: Arc<Self>) {
        tokio::time::sleep(CONFIRMATION_LINGER).await;
        let mut pops = std::mem::take(&mut *self.abandoned.delivered.lock());
        let deadline = now() + Duration::from_millis(PUT_BACK_MS_MAX);
        loop {
            let mut sends = Vec::new();
            for (shard, pops) in by_owner(&self.router.table(), &pops) {
                sends.push(self.confirm_at(shard, pops));
            }
            pops = join_all(sends).await.concat();
            if pops.is_empty() || now() >= deadline || is_disabled(Safeguard::ConfirmationRetries) {
                return;
            }
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }

    /// Returns the confirmations to send again, perhaps to the new owners of their slots.
    async fn confirm_at(
        &self,
        shard: ShardId,
        pops: Vec<(RequestId, Slot)>,
    ) -> Vec<(RequestId, Slot)> {
        if self.confirm_in_next_entry(shard, &pops).await {
            return Vec::new();
        }
        // An ordinary write finds the leader, and waits for an election.
        let command = Command::ConfirmPops(ConfirmPops { pops: pops.clone() });
        match self.run_internal(shard, command, now() + CONFIRMATION_TIMEOUT).await {
            Ok(Reply::Done) => Vec::new(),
            _ => pops,
        }
    }

    async fn put_back(&self, command: PutBack, deadline: Instant) -> Result<ShardAnswer, Error> {
        // In a closed shard it would create the key, which the recovery then skips.
        let caller = Caller { reaches_closed: false, ..Caller::internal(deadline) };
        let mut request = ShardRequest::new(Command::PutBack(Box::new(command)), caller)?;
        // INV-6: all runs share one request id, as the retries of a caller do.
        let (issued, mut unknown_since) = (self.ids.take()?, None::<Instant>);
        loop {
            let began = now();
            let sent = unknown_since.map_or(Sent::First, |at| Sent::First.again_after(began - at));
            request.caller.request_id =
                Some(CallerRequestId { id: issued.id(), sent, fingerprint: None });
            request.caller.deadline = deadline.min(began + RUN_TIMEOUT);
            match self.run(&request).await {
                Err(error)
                    if now() < deadline && !matches!(error.reason, Reason::SessionExpired) =>
                {
                    if error.outcome() == Outcome::Unknown {
                        unknown_since.get_or_insert(began);
                    }
                    tokio::time::sleep(error.retry_after.unwrap_or_default().max(RETRY_AFTER))
                        .await;
                }
                result => return result,
            }
        }
    }
}
