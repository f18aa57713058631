//! Sends the large value of a `RENAME` or `COPY` to its target shard, while no shard is held
//! (docs/adr/0015-large-requests.md). The request waits outside the queue, and then runs again.
//!
//! 1. **Lend.** Each replica of the source keeps a clone of the tree. That is not replicated state.
//! 2. **Receive.** The target logs the clone's pages beside its keyspace. A replica whose node has the clone takes it,
//!    and any other builds the tree. So the sender checks the clone against its hashes: only the replicas that build it
//!    would notice a damaged page.
//! 3. **Run again.** The `Prepare` has a patch from the clone to the key's present value, so the key needs no lock
//!    meanwhile. A shard votes no if it lacks the value. Once it has prepared, nothing drops the value.
//! 4. **Release.** Without a renewal, both shards drop the transfer after 30 s of log time.
//!
//! Only the id, digest, size, page count and deadline of an incoming value are replicated. It takes no quota, because
//! the commit brings a renamed key's room from its source. A `COPY` must have its room at the first page. The patch is
//! applied under the lock, so a source that changes fast delays the target.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_base::runtime::backoff::Backoff;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::watch;
use raftcache_core::shard::digest::fold;
use raftcache_core::shard::machine::TransferState;
use raftcache_core::types::batch_commit::CommitId;
use raftcache_core::types::commands::{NeededTransfer, TransferRoute, TransferValue, ValuePage};
use raftcache_core::types::limits::{VALUE_TRANSFER_IDLE_MS_MAX, VALUE_TRANSFERS_MAX};
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{Error, Reason, Refusal, Reply, ShardId};
use raftcache_raft::cross_shard::{Message, Participants as _, Response};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use super::coordinator::{Coordinator, QueuedRequest};
use super::holds::not_run;
use crate::retries::attempts::lacks_space;

/// Transfers that send pages at the same time.
const SENDING_MAX: usize = 4;
/// Transfers of one request, and of one of its keys. Further values travel inside the batch.
const OF_REQUEST_MAX: usize = VALUE_TRANSFERS_MAX / 2;
const OF_ROUTE_MAX: usize = 3;
/// For one attempt at a message, and for the search of a leader. Longer than an election.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// For one message with its retries, which may wait behind long work.
const RETRIES_TIMEOUT: Duration = Duration::from_secs(60);
/// The data size of a node, in permits of `Transfers::memory`.
const MEMORY_SHARES: u64 = 1024;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(4), Duration::from_millis(128));
const RENEW_INTERVAL: Duration = Duration::from_millis(VALUE_TRANSFER_IDLE_MS_MAX / 4);
/// A transfer without requests waits this long for the retry of one that has failed.
const LINGER: Duration = Duration::from_secs(5);

type TransferResult = Result<TransferState, Error>;

/// The transfers of a coordinator.
pub(super) struct Transfers {
    /// Oldest first. parking_lot: never held across an await.
    running: Mutex<Vec<Arc<RunningTransfer>>>,
    sending: Semaphore,
    /// Bounds the values that some node must build beside its data, because it lacks their source (INV-8).
    memory: Semaphore,
}

impl Default for Transfers {
    fn default() -> Self {
        Transfers {
            running: Mutex::default(),
            sending: Semaphore::new(SENDING_MAX),
            memory: Semaphore::new(MEMORY_SHARES as usize),
        }
    }
}

struct RunningTransfer {
    name: CommitId,
    needed: NeededTransfer,
    result: watch::Sender<Option<TransferResult>>,
    /// The number of its `TransferUse`s.
    users: watch::Sender<usize>,
    /// No further request may join: one has its reply, or the transfer is useless.
    closed: CancellationToken,
}

/// Keeps a transfer alive for one request.
struct TransferUse(Arc<RunningTransfer>);

impl Drop for TransferUse {
    fn drop(&mut self) {
        self.0.users.send_modify(|users| *users -= 1);
    }
}

/// The transfers of one request.
#[derive(Default)]
pub(super) struct RequestTransfers {
    current: BTreeMap<TransferRoute, (TransferUse, TransferState)>,
    tried: Vec<TransferRoute>,
    /// The request gets no further transfer.
    is_exhausted: bool,
}

impl RequestTransfers {
    /// The request has its reply, so no retry will need its transfers.
    pub(super) fn close(&self) {
        self.current.values().for_each(|(used, _)| used.0.closed.cancel());
    }
}

/// The transfers that the requests of a batch may use.
pub(super) struct BatchTransfers {
    states: BTreeMap<TransferRoute, TransferState>,
    may_start: bool,
}

impl BatchTransfers {
    pub(super) fn of(requests: &[QueuedRequest]) -> Self {
        let all = || requests.iter().map(|one| &one.caller.transfers);
        let states = all().flat_map(|own| &own.current);
        BatchTransfers {
            states: states.map(|(route, (_, state))| (route.clone(), state.clone())).collect(),
            may_start: !all().any(|own| own.is_exhausted),
        }
    }

    pub(super) fn state(&self, route: &TransferRoute) -> TransferState {
        match self.states.get(route) {
            Some(state) => state.clone(),
            None if self.may_start => TransferState::Missing,
            None => TransferState::Unavailable(None),
        }
    }
}

/// Queues the request again once the transfer has ended, or answers it with the transfer's error.
pub(super) async fn await_transfer(
    coordinator: Arc<Coordinator>,
    mut queued: QueuedRequest,
    needed: NeededTransfer,
) {
    // Its states must not decide for other requests.
    queued.caller.runs_alone = true;
    let (own, route) = (&mut queued.caller.transfers, needed.route.clone());
    if let Some((useless, _)) = own.current.remove(&route) {
        useless.0.closed.cancel();
    }
    own.is_exhausted |= own.tried.len() == OF_REQUEST_MAX
        || own.tried.iter().filter(|tried| **tried == route).count() == OF_ROUTE_MAX;
    if !own.is_exhausted {
        own.tried.push(route.clone());
        let ended = timeout_at(
            queued.caller.deadline,
            transferred(&coordinator, needed, own.current.is_empty()),
        )
        .await;
        match ended.unwrap_or_else(|_| Err(Reason::DeadlineBeforePropose.into())) {
            Ok(ended) => own.current.extend([(route, ended)]),
            Err(error) => return queued.caller.answer(Err(error)),
        }
    }
    coordinator.requeue(vec![queued]);
}

async fn transferred(
    coordinator: &Arc<Coordinator>,
    needed: NeededTransfer,
    may_wait: bool,
) -> Result<(TransferUse, TransferState), Error> {
    let used = join_or_start(coordinator, needed, may_wait)?;
    let mut result = used.0.result.subscribe();
    let ended = result.wait_for(Option::is_some).await.ok().and_then(|ended| (*ended).clone());
    Ok((used, ended.ok_or(Reason::Stopping)??))
}

fn join_or_start(
    coordinator: &Arc<Coordinator>,
    needed: NeededTransfer,
    may_wait: bool,
) -> Result<TransferUse, Error> {
    let mut running = coordinator.transfers.running.lock();
    let is_wanted = |one: &&Arc<RunningTransfer>| {
        (&one.needed.route, &one.needed.origin) == (&needed.route, &needed.origin)
            && one.needed.copy_to.is_some() == needed.copy_to.is_some()
            && !one.closed.is_cancelled()
    };
    if let Some(found) = running.iter().find(is_wanted) {
        found.users.send_modify(|users| *users += 1);
        return Ok(TransferUse(Arc::clone(found)));
    }
    if running.len() == VALUE_TRANSFERS_MAX {
        return Err(Reason::ScriptNotRun.into());
    }
    let source = coordinator.leaders.table().owner(slot_of(&needed.route.key));
    let source = source.ok_or(Reason::NotReady)?;
    let transfer = Arc::new(RunningTransfer {
        name: coordinator.next_commit_id(),
        needed,
        result: watch::Sender::new(None),
        users: watch::Sender::new(1),
        closed: CancellationToken::new(),
    });
    running.push(Arc::clone(&transfer));
    drop(running);
    let used = TransferUse(Arc::clone(&transfer));
    let task = TransferTask { coordinator: Arc::clone(coordinator), transfer, source, may_wait };
    coordinator.spawn(Box::pin(task.run()));
    Ok(used)
}

struct TransferTask {
    coordinator: Arc<Coordinator>,
    transfer: Arc<RunningTransfer>,
    source: ShardId,
    /// False if its request has other transfers, whose memory it would wait for in vain.
    may_wait: bool,
}

impl Drop for TransferTask {
    fn drop(&mut self) {
        self.coordinator.transfers.running.lock().retain(|one| one.name != self.transfer.name);
    }
}

impl TransferTask {
    async fn run(self) {
        let mut lent = None;
        tokio::select! {
            biased;
            () = self.until_unused() => {}
            () = self.serve(&mut lent) => {}
        }
        // For a request that has joined at the last moment.
        self.transfer.closed.cancel();
        if self.transfer.result.borrow().is_none() {
            self.publish(Err(Reason::ScriptNotRun.into()));
        }
        if let Some(id) = lent {
            self.tell_both(TransferValue::Release(id)).await;
        }
    }

    async fn until_unused(&self) {
        let mut users = self.transfer.users.subscribe();
        while users.wait_for(|users| *users == 0).await.is_ok() {
            tokio::select! {
                biased;
                _ = users.changed() => {}
                () = self.transfer.closed.cancelled() => return,
                () = sleep(LINGER) => return,
            }
        }
    }

    /// Sends the value, and then keeps it at both shards. Sets `lent` to the id that must be released.
    async fn serve(&self, lent: &mut Option<u64>) {
        let leaders = &self.coordinator.leaders;
        // Long work of any shard extends the default deadlines at the coordinator.
        let (table, ends) = (leaders.table(), [self.transfer.needed.route.target, self.source]);
        let local =
            ends.iter().chain(table.shards.keys()).find_map(|shard| leaders.replica(*shard));
        let working = local.map(|group| group.replica().begin_long_work());
        let CommitId { seed, counter } = self.transfer.name;
        let nonce = fold(&[seed as u64, (seed >> 64) as u64, counter]);
        let lend = TransferValue::Lend { origin: self.transfer.needed.origin.clone(), nonce };
        let id = match self.write(self.source, lend).await {
            Ok(Reply::Integer { value, .. }) => *lent.insert(value.cast_unsigned()),
            other => return self.publish(other.and_then(state_after)),
        };
        let mut memory = None;
        let send = async {
            self.publish(self.send_pages(id, &mut memory).await);
            drop(working);
        };
        tokio::join!(biased; send, self.renew(id));
    }

    fn publish(&self, result: TransferResult) {
        let is_sent = matches!(result, Ok(TransferState::Received(_)));
        if !is_sent {
            tracing::debug!(transfer = %self.transfer.name, ?result, "a value was not transferred");
            self.transfer.closed.cancel();
        }
        let label = if is_sent { "sent" } else { "failed" };
        self.coordinator.metrics().transfers.with_label_values(&[label]).inc();
        self.transfer.result.send_replace(Some(result));
    }

    /// One page is logged while the next is read. So the target's other writes wait for one page at most.
    async fn send_pages<'a>(
        &'a self,
        id: u64,
        memory: &mut Option<SemaphorePermit<'a>>,
    ) -> TransferResult {
        let NeededTransfer { route, copy_to, .. } = &self.transfer.needed;
        let first = self.read_page(id, 0).await?;
        *memory = self.reserve_memory(first.logical_bytes).await;
        if memory.is_none() {
            return Ok(TransferState::Unavailable(Some(Refusal::OutOfMemory)));
        }
        let _turn = self.coordinator.transfers.sending.acquire().await;
        let mut next = Some(first);
        while let Some(page) = next {
            let (number, is_last) = (page.number, page.is_last);
            let step = TransferValue::Receive { id, page, copy_to: copy_to.clone() };
            let read = async {
                if is_last { Ok(None) } else { self.read_page(id, number + 1).await.map(Some) }
            };
            let (written, read) = tokio::join!(biased; self.write(route.target, step), read);
            match written? {
                Reply::Done => next = read?,
                other => return state_after(other),
            }
        }
        Ok(TransferState::Received(id))
    }

    async fn reserve_memory(&self, bytes: u64) -> Option<SemaphorePermit<'_>> {
        let (table, memory) =
            (self.coordinator.leaders.table(), &self.coordinator.transfers.memory);
        let nodes_of = |shard| {
            let replicas = table.shards.get(&shard).into_iter().flat_map(|placed| &placed.replicas);
            BTreeSet::from_iter(replicas.map(|replica| replica.node))
        };
        let is_shared =
            nodes_of(self.transfer.needed.route.target).is_subset(&nodes_of(self.source));
        // Without a size for the node, only each shard's own bound applies.
        let shares =
            bytes.saturating_mul(MEMORY_SHARES).checked_div(table.eviction.sizes.node_bytes);
        let shares = shares.filter(|_| !is_shared).unwrap_or(0).min(MEMORY_SHARES) as u32;
        match self.may_wait {
            true => memory.acquire_many(shares).await.ok(),
            false => memory.try_acquire_many(shares).ok(),
        }
    }

    async fn renew(&self, id: u64) -> Infallible {
        loop {
            sleep(RENEW_INTERVAL).await;
            self.tell_both(TransferValue::Renew(id)).await;
        }
    }

    /// If such a step is lost, the transfer expires.
    async fn tell_both(&self, step: TransferValue) {
        let at_target = self.write(self.transfer.needed.route.target, step.clone());
        let (source, target) = tokio::join!(biased; self.write(self.source, step), at_target);
        if let Err(error) = source.and(target) {
            tracing::debug!(transfer = %self.transfer.name, %error, "a transfer may expire");
        }
    }

    async fn read_page(&self, id: u64, number: u64) -> Result<ValuePage, Error> {
        let message = Message::ReadPage { transfer: self.transfer.name, id, number };
        match Box::pin(self.send(self.source, message)).await? {
            Response::Page(page) => Ok(page),
            _ => Err(Reason::ScriptNotRun.into()),
        }
    }

    async fn write(&self, shard: ShardId, step: TransferValue) -> Result<Reply, Error> {
        let message = Message::Transfer(self.transfer.name, Box::new(step));
        match Box::pin(self.send(shard, message)).await? {
            Response::Written(reply) => Ok(reply),
            _ => Err(Reason::ScriptNotRun.into()),
        }
    }

    /// Repeats a message until it is answered. No step changes a key, so each error is `Rejected` (INV-5).
    async fn send(&self, shard: ShardId, message: Message) -> Result<Response, Error> {
        let (began, mut backoff) = (now(), BACKOFF);
        loop {
            let error = match self
                .coordinator
                .leaders
                .send(shard, message.clone(), now() + STEP_TIMEOUT)
                .await
            {
                Err(error) if !lacks_space(&error.reason) => not_run(Some(error)),
                answered => return answered,
            };
            let is_outage = error.reason != Reason::ScriptNotRun;
            if now() >= began + if is_outage { STEP_TIMEOUT } else { RETRIES_TIMEOUT } {
                return Err(error);
            }
            sleep(backoff.pause()).await;
        }
    }
}

/// The end of a transfer whose step got this reply. After an error, the request's sender retries.
fn state_after(reply: Reply) -> TransferResult {
    match reply {
        Reply::Refused(
            refusal @ (Refusal::OutOfMemory | Refusal::TooLarge { .. } | Refusal::ReadOnly { .. }),
        ) => Ok(TransferState::Unavailable(Some(refusal))),
        Reply::NotFound => Ok(TransferState::Missing),
        _ => Err(Reason::ScriptNotRun.into()),
    }
}
