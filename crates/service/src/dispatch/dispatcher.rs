//! Runs one shard request on its shard, local or remote: retries until an attempt succeeds, an error is final, or the
//! deadline passes.

mod client_check;
mod one_shard;
mod script_replies;
mod spanning;
mod waiting;

use std::sync::Arc;

use raftcache_base::caller::delivery::Recipient;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::spare_memory::LargeRequestMemory;
use raftcache_base::trace::{self, Stage, Tracer};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::shard::keyspace::slot_of_position;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::text::units::time::millis;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{
    Consistency, Error, GetOrFill, GroupId, IdempotencyKey, NodeId, Origin, Query, Reason, Sent,
    ShardAnswer, ShardId, ShardOp, Slot, Write,
};

use self::client_check::ClientCheck;
use self::script_replies::{LargeScriptReplies, ReplyRoom};
use self::waiting::{ExtensionCause, RefusedRequest};
use crate::cross_shard::Coordinator;
use crate::dispatch::abandoned_pops::{AbandonedPops, OpenPop};
use crate::dispatch::acknowledger::Acknowledger;
use crate::dispatch::baseline_reads::ReadBaselines;
use crate::dispatch::coordinator_search::CoordinatorSearch;
use crate::dispatch::fan_out::OwnedSlots;
use crate::dispatch::fan_out::scan::Scans;
use crate::dispatch::measure::Measures;
use crate::dispatch::pop_exchange::PopExchange;
use crate::dispatch::spanning_scripts::SpanningScripts;
use crate::forward::Forwarder;
use crate::hot_keys::mitigator::Mitigator;
use crate::request::reply_sizes::{self, Reservation};
use crate::request::{Caller, StepResult};
use crate::retries::attempts::{Attempts, RetryDecision, waits_at_leader};
use crate::retries::request_ids::{IssuedId, RequestIds};
use crate::retries::room_wait::SpaceShortage;
use crate::routing::busy_shards::BusyShards;
use crate::routing::local_group::LocalGroup;
use crate::routing::router::{Located, Route, Router, Target};
use crate::routing::status::{StatusSource, out_of_reach_error};
use crate::safeguards::ServiceSafeguards as _;
use crate::service_options::Options;

/// Sends requests to their shards, on this node or another, and retries them.
pub(crate) struct Dispatcher<G> {
    pub(crate) node: NodeId,
    pub(crate) router: Arc<Router<G>>,
    pub(crate) forwarder: Forwarder,
    pub(crate) coordinator: Arc<Coordinator>,
    pub(crate) spanning_scripts: SpanningScripts,
    pub(crate) script_replies: LargeScriptReplies,
    /// parking_lot: held for a look-up, and only while a leader is unknown.
    pub(crate) coordinator_search: parking_lot::Mutex<Option<CoordinatorSearch>>,
    pub(crate) busy: Arc<BusyShards>,
    pub(crate) shortage: SpaceShortage,
    pub(crate) ids: RequestIds,
    pub(crate) acknowledger: Acknowledger<G>,
    pub(crate) abandoned: AbandonedPops,
    pub(crate) pops: PopExchange,
    pub(crate) baselines: ReadBaselines,
    pub(crate) measures: Measures,
    pub(crate) mitigator: Mitigator,
    pub(crate) tracer: Arc<Tracer>,
    pub(crate) spare: LargeRequestMemory,
    pub(crate) options: Options,
    pub(crate) status: Arc<dyn StatusSource>,
    pub(crate) scans: Scans,
    pub(crate) owned_slots: OwnedSlots,
}

/// One operation on one shard, with its route.
#[derive(Debug)]
pub(crate) struct ShardRequest {
    pub(crate) operation: ShardOp,
    pub(crate) route: Route,
    pub(crate) caller: Caller,
}

impl ShardRequest {
    /// Routes an operation by its slot.
    ///
    /// # Errors
    /// `InvalidArgument` if it spans more than one slot.
    pub(crate) fn new(operation: impl Into<ShardOp>, caller: Caller) -> Result<Self, Error> {
        let operation = operation.into();
        let Some(slot) = slot_of_operation(&operation) else {
            let (field, problem) = ("command", "is not about one key or slot".to_owned());
            return Err(Reason::InvalidArgument { field, problem }.into());
        };
        Ok(ShardRequest { operation, route: Route::Slot(slot), caller })
    }
}

/// The one slot an operation is about.
fn slot_of_operation(operation: &ShardOp) -> Option<Slot> {
    match operation {
        ShardOp::Write(write) => write.command.key().map(|key| slot_of(key)),
        ShardOp::GetOrFill(ask) => Some(slot_of(&ask.key)),
        ShardOp::Read { query, .. } => match query {
            Query::Size(size) => size.slots.iter().next().filter(|_| size.slots.len() == 1),
            Query::Scan(scan) => {
                let (first, last) = (slot_of_position(scan.first), slot_of_position(scan.last));
                (first == last).then_some(first)
            }
            of_one_key => of_one_key.key().map(|key| slot_of(key)),
        },
    }
}

/// The state of a shard request across its attempts.
struct RetryState<'a, G: LocalGroup> {
    request: &'a ShardRequest,
    /// The shard request's caller, once its deadline has moved.
    extended: Option<Box<Caller>>,
    extension: Option<ExtensionCause>,
    check: ClientCheck,
    /// Set once the request has waited for room.
    refused: Option<Box<RefusedRequest<'a>>>,
    reply: ReplyRoom,
    /// The node's own id, from the first attempt that needs it.
    issued: Option<IssuedId<'a>>,
    began: Instant,
    attempts: Attempts,
    /// The leader hint of the last reply.
    hint: Option<NodeId>,
    /// Node that failed last, without a hint.
    avoid: Option<NodeId>,
    /// The local replica knew no leader for too long.
    doubt_local: bool,
    /// A replica was too stale: ask the leader.
    leader_only: bool,
    /// The nodes that had no quorum since the last pause, while the cluster's breaker is open.
    without_quorum: Vec<NodeId>,
    /// A pop and its client. The pop's request id outlives this request, so that the node can put the elements back.
    pop: Option<(Box<OpenPop<G>>, &'a Recipient)>,
}

impl<G: LocalGroup> Dispatcher<G> {
    /// Runs a shard request to its end or its deadline.
    ///
    /// # Errors
    /// The last attempt's error, a passed deadline, or the shard's refusal.
    pub(crate) fn run(&self, request: &ShardRequest) -> impl Future<Output = StepResult> {
        self.run_noting_target(request, None)
    }

    /// Runs a shard request to its end or its deadline. Sets `last` to the target of the last attempt.
    #[inline]
    pub(crate) async fn run_noting_target(
        &self,
        request: &ShardRequest,
        mut last: Option<&mut Target>,
    ) -> StepResult {
        let pop = match OpenPop::of(self, request) {
            Ok(pop) => pop,
            Err(error) => Box::pin(self.reopen_pop(request, error)).await?,
        };
        let mut retry = RetryState::new(request, pop);
        let mut first_time = Some(retry.began);
        loop {
            let time = first_time.take().unwrap_or_else(now);
            if self.doubts_client(&retry, time) {
                Box::pin(self.check_client(&mut retry)).await;
            }
            let at = self.router.locate(request.route);
            if retry.must_end(time, self, at.as_ref().ok()) {
                let error = retry.final_error(at.ok().map(|at| at.shard));
                return Err(self.measures.refused(error));
            }
            let at = match at {
                Ok(at) => at,
                Err(seen) => {
                    Box::pin(self.wait_for_route(&mut retry, seen)).await?;
                    continue;
                }
            };
            if let Some(bytes) = self.expected_reply(&retry) {
                Box::pin(self.reserve_expected(&mut retry, bytes, Some(at.shard), time)).await;
                continue;
            }
            let target = self.target(&mut retry, &at);
            if let Some(last) = &mut last {
                **last = target;
            }
            retry.before_attempt();
            let error = match self.attempt(&mut retry, &at, target).await {
                Ok(answer) => {
                    self.note_reply(&retry, &answer);
                    retry.on_answer(&self.acknowledger, at.shard, &answer);
                    return Ok(answer);
                }
                Err(error) => self.excuse_reconnect(&request.caller, error),
            };
            self.measures.on_failed_attempt(&error);
            retry.on_failure(&error)?;
            if self.leaves_shard(request, &error) {
                break;
            }
            if Box::pin(self.wait_for_room(&mut retry, &error, time)).await {
                continue;
            }
            match self.after_failure(&mut retry, &at, target, error) {
                RetryDecision::Fail(error) => return Err(self.measures.refused(error)),
                RetryDecision::Follow(leader) => retry.hint = Some(leader),
                RetryDecision::Pause => Box::pin(self.pause(&mut retry, &at, target, time)).await,
            }
            self.measures.retried.inc();
        }
        Box::pin(self.coordinate(&mut retry)).await
    }

    fn target(&self, retry: &mut RetryState<'_, G>, at: &Located<G>) -> Target {
        if let Some(hint) = retry.hint.take() {
            return self.router.to_hint(at, hint);
        }
        let turn = retry.attempts.pauses();
        if retry.any_replica() {
            return self.router.to_any(at, retry.avoid, turn);
        }
        self.router.to_leader(at, retry.avoid, turn, retry.doubt_local)
    }

    /// Makes one attempt. The local replica serves it if its answer fits the reply budget.
    #[inline]
    async fn attempt<'a>(
        &'a self,
        retry: &mut RetryState<'a, G>,
        at: &Located<G>,
        target: Target,
    ) -> StepResult {
        let local = match (target, &at.local) {
            _ if at.is_closed && !retry.request.caller.reaches_closed => {
                return Err(Error::closed(at.group));
            }
            (Target::Local, Some(local)) => local,
            // Boxed: an operation that is served here would carry its size.
            (Target::Remote(node), _) => return Box::pin(self.forward(retry, at, node)).await,
            (Target::Local | Target::Nowhere, _) => return Err(self.no_target_error(at)),
        };
        let request = retry.request;
        let (budget, deadline) = (&request.caller.budget, retry.caller().deadline);
        let none = || Error::from(Reason::Internal { detail: "one answer was due".to_owned() });
        let answer = match &request.operation {
            ShardOp::Write(write) => {
                let request_id = retry.idempotency_key(&self.ids, self.options.local_ids)?;
                let writes = vec![Write { request_id, command: write.command.clone() }];
                let mut reserved = None;
                if reply_sizes::returns_value(write) && !reply_sizes::may_be_applied(&writes[0]) {
                    let reserve = self.reserve_reply(local, &writes[0], retry.caller());
                    reserved = Some(Box::pin(reserve).await?);
                }
                let reply = local.write(writes, deadline).await?.pop().ok_or_else(none)?;
                match reserved.filter(|_| retry.attempts.is_read()) {
                    Some(reserved) => reserved.read(reply.payload_bytes())?,
                    None => reply_sizes::written(budget, reply.payload_bytes()),
                }
                ShardAnswer::Written(reply)
            }
            ShardOp::Read { query, consistency } => {
                let (mut answers, freshness) =
                    local.read(std::slice::from_ref(query), *consistency, deadline).await?;
                let is_part = matches!(query, Query::GetRange(_));
                let answer = reply_sizes::read(budget, answers.pop().ok_or_else(none)?, is_part)?;
                ShardAnswer::Read { answer, freshness }
            }
            ShardOp::GetOrFill(ask) => {
                let ask = Box::new(retry.with_wait_left(ask));
                let fill_answer = Box::pin(local.get_or_fill(&ask, deadline)).await?;
                reply_sizes::fill_answer(budget, &fill_answer)?;
                ShardAnswer::Fill(Box::new(fill_answer))
            }
        };
        self.measures.answered(&answer);
        answer.into_result()
    }

    /// Makes one attempt at another node.
    async fn forward<'a>(
        &'a self,
        retry: &mut RetryState<'a, G>,
        at: &Located<G>,
        node: NodeId,
    ) -> StepResult {
        let operation = retry.operation(&self.ids)?;
        let to = (at.group, at.shard);
        let answer = self.forwarder.call(node, to, operation, retry.caller()).await?;
        if at.local.as_ref().and_then(LocalGroup::leader).is_none()
            // A follower can serve a bounded read that was meant for the leader.
            && !retry.request.operation.consistency().is_some_and(Consistency::any_replica)
        {
            self.router.learn_leader(at.group, node);
        }
        answer.into_result()
    }

    /// Reserves reply budget for a write that returns a value, before it is proposed.
    async fn reserve_reply(
        &self,
        local: &G,
        write: &Write,
        caller: &Caller,
    ) -> Result<Reservation, Error> {
        let lengths = reply_sizes::lengths(local, std::slice::from_ref(write), caller.deadline);
        let bytes = lengths.await.into_iter().sum();
        match reply_sizes::too_long(write, bytes, self.router.request_limits().reply_bytes) {
            Some(error) => Err(error),
            None => Reservation::new(&caller.budget, bytes),
        }
    }

    /// Learns from a failed attempt and decides what follows.
    fn after_failure(
        &self,
        retry: &mut RetryState<'_, G>,
        at: &Located<G>,
        target: Target,
        error: Error,
    ) -> RetryDecision {
        retry.avoid = None;
        if target == Target::Nowhere && matches!(error.reason, Reason::NoQuorum { .. }) {
            return retry.attempts.on_isolated(error);
        }
        if let Reason::NotOwner { epoch } = &error.reason {
            self.router.learn_epoch(*epoch);
            match (retry.request.route, self.shards_of(&retry.request.operation)) {
                // The operation addressed this shard: the caller finds the new owners of the slots.
                (Route::Shard(_), _) => return retry.attempts.give_up(error),
                (Route::Slot(_), shards @ 2..) => {
                    return retry.attempts.give_up(Reason::CrossShard { shards }.into());
                }
                (Route::Slot(_), _) => {}
            }
        }
        if matches!(error.reason, Reason::TooStale { .. }) && self.may_reach_fresher(at, target) {
            // No node is avoided, so that each has its turn.
            retry.leader_only = true;
            return retry.attempts.on_stale_replica(error);
        }
        match target {
            Target::Remote(_) if waits_at_leader(&error.reason) => {}
            Target::Remote(node) => {
                self.router.forget_leader(at.group, node);
                retry.avoid = Some(node);
            }
            Target::Local if retry.any_replica() => retry.avoid = Some(self.node),
            Target::Local | Target::Nowhere => {}
        }
        if let Reason::NotLeader { leader: Some(leader), .. } = &error.reason {
            self.router.learn_leader(at.group, *leader);
        }
        if matches!(error.reason, Reason::TooStale { .. }) && retry.any_replica() {
            retry.leader_only = true;
            return RetryDecision::Pause;
        }
        let in_outage = self.decide_in_outage(retry, at, target, &error);
        match retry.attempts.failed(error) {
            RetryDecision::Pause => in_outage.unwrap_or(RetryDecision::Pause),
            decision => decision,
        }
    }

    /// Whether a node without a replica retries a read that was too stale. A follower's refusal names no leader, so the
    /// node asks the replicas in turn while it knows none, and a majority of them is connected.
    fn may_reach_fresher(&self, at: &Located<G>, target: Target) -> bool {
        let is_leader = self.router.leader(at.group).map(Target::Remote) == Some(target);
        at.local.is_none() && !is_leader && !self.status.out_of_reach().contains(&at.group)
    }

    /// While the cluster's breaker is open, each connected replica is asked once, without a pause.
    fn decide_in_outage(
        &self,
        retry: &mut RetryState<'_, G>,
        at: &Located<G>,
        target: Target,
        error: &Error,
    ) -> Option<RetryDecision> {
        let Target::Remote(node) = target else { return None };
        let has_no_quorum = match error.reason {
            Reason::NoQuorum { .. } => true,
            Reason::NoLeader { .. } => !self.router.is_connected(node),
            _ => false,
        };
        let may_serve_here = retry.any_replica() && at.local.is_some();
        // INV-5: only a later attempt can settle a write that may have been proposed.
        if !has_no_quorum
            || may_serve_here
            || retry.attempts.may_have_been_proposed()
            || self.awaits_reconnect(retry.caller())
        {
            return None;
        }
        let left = self.router.left_in_outage(at.shard, self.status.as_ref())?;
        retry.without_quorum.push(node);
        let is_unasked = |node: &NodeId| *node != self.node && !retry.without_quorum.contains(node);
        Some(match left.into_iter().find(is_unasked) {
            Some(next) => RetryDecision::Follow(next),
            None => RetryDecision::Fail(self.no_target_error(at)),
        })
    }

    /// Waits until another attempt makes sense, at most until the deadline.
    async fn pause(
        &self,
        retry: &mut RetryState<'_, G>,
        at: &Located<G>,
        target: Target,
        attempted: Instant,
    ) {
        retry.without_quorum.clear();
        let began = now();
        let leaderless = target == Target::Nowhere && at.local.is_some() && at.leader.is_none();
        let until = match leaderless && !retry.doubt_local {
            true => self.router.leaderless_until(),
            // A script that has waited for an entry returns at once, or newer ones would pass it each time.
            false if retry.attempts.is_postponed() => attempted + retry.attempts.pause(),
            false => began + retry.attempts.pause(),
        };
        let until = until.min(retry.caller().deadline);
        let changed = self.router.changed(Some(at), at.leader, at.seen, until).await;
        trace::report_stage(began, Stage::Route);
        retry.doubt_local = !changed && (leaderless || retry.doubt_local);
    }

    /// The error when there is no target.
    fn no_target_error(&self, at: &Located<G>) -> Error {
        if let Some(error) = at.local.as_ref().and_then(LocalGroup::lost_quorum) {
            return error;
        }
        let group = GroupId::of_shard(at.shard);
        if at.local.is_none() && self.status.out_of_reach().contains(&group) {
            return out_of_reach_error(group);
        }
        match self.status.storage_problem().filter(|_| at.local.is_none()) {
            Some(detail) => Reason::StorageFailed { detail },
            None => Reason::NoLeader { group },
        }
        .into()
    }

    /// The routing table, once shards are placed.
    pub(crate) async fn placed(&self, deadline: Instant) -> Result<Arc<RoutingTable>, Error> {
        self.router.wait_for_table(&|table: &RoutingTable| !table.slots.is_empty(), deadline).await
    }
}

impl<'a, G: LocalGroup> RetryState<'a, G> {
    fn new(request: &'a ShardRequest, pop: Option<(Box<OpenPop<G>>, &'a Recipient)>) -> Self {
        let attempts = match &request.operation {
            ShardOp::Write(write) if !write.command.only_reads() => {
                Attempts::of_write(request.caller.request_id.is_some() || pop.is_some())
            }
            _ => Attempts::of_read(),
        };
        RetryState {
            request,
            extended: None,
            extension: None,
            check: ClientCheck::Needless,
            refused: None,
            reply: ReplyRoom::default(),
            issued: None,
            began: now(),
            attempts,
            hint: None,
            avoid: None,
            doubt_local: false,
            leader_only: false,
            without_quorum: Vec::new(),
            pop,
        }
    }

    fn caller(&self) -> &Caller {
        self.extended.as_deref().unwrap_or(&self.request.caller)
    }

    /// Marks a pop as possibly applied, so that it is put back if the request is dropped during the attempt.
    #[inline]
    fn before_attempt(&mut self) {
        if let Some((pop, _)) = &mut self.pop {
            pop.may_be_applied = true;
        }
    }

    /// Notes an outage, and tells a pop the outcome of a failed attempt. Fails as `OpenPop::on_failure` does.
    fn on_failure(&mut self, error: &Error) -> Result<(), Error> {
        self.note_outage(&error.reason);
        if let Some((pop, client)) = &mut self.pop {
            pop.on_failure((*client, &self.request.caller), error, &self.attempts)?;
        }
        if is_disabled(Safeguard::SequenceKeepsId)
            && matches!(&self.request.operation, ShardOp::Write(write) if write.command.as_sequence().is_some())
        {
            self.issued = None;
        }
        Ok(())
    }

    /// Lets `shard` free the reply to a write under the node's own id. The reply of a pop waits for its delivery.
    #[inline]
    fn on_answer(&mut self, acknowledger: &Acknowledger<G>, shard: ShardId, answer: &ShardAnswer) {
        if let Some(refused) = &self.refused {
            refused.on_answer();
        }
        if let Some((pop, client)) = self.pop.take() {
            pop.on_answer(client, shard, answer);
        } else if let ShardOp::Write(Write { command, .. }) = &self.request.operation {
            let bytes = || answer.payload_bytes();
            match &self.issued {
                Some(issued) => acknowledger.on_answer(issued.id(), shard, command, bytes),
                None => acknowledger.on_caller_answer(&self.request.caller, shard, command, bytes),
            }
        }
    }

    /// Whether any replica may serve it.
    fn any_replica(&self) -> bool {
        let any = self.request.operation.consistency().is_some_and(Consistency::any_replica);
        any && !self.leader_only
    }

    /// The operation as it is sent to another node or the coordinator. The id of a write stays the same through all attempts.
    fn operation(&mut self, ids: &'a RequestIds) -> Result<ShardOp, Error> {
        Ok(match &self.request.operation {
            ShardOp::Write(write) => {
                let command = write.command.clone();
                ShardOp::Write(Write { request_id: self.idempotency_key(ids, true)?, command })
            }
            ShardOp::GetOrFill(ask) => ShardOp::GetOrFill(self.with_wait_left(ask)),
            read @ ShardOp::Read { .. } => read.clone(),
        })
    }

    /// Shortens the wait of `ask` by the time spent at a former leader.
    fn with_wait_left(&self, ask: &GetOrFill) -> GetOrFill {
        let waited_ms = millis(self.began.elapsed());
        GetOrFill { wait_ms: ask.wait_ms.saturating_sub(waited_ms), ..ask.clone() }
    }

    /// The idempotency key to send a write with. A command that only reads has none, or its reply would be logged.
    fn idempotency_key(
        &mut self,
        ids: &'a RequestIds,
        with_id: bool,
    ) -> Result<Option<IdempotencyKey>, Error> {
        if self.attempts.is_read() {
            return Ok(None);
        }
        let caller = &self.request.caller;
        if with_id && caller.request_id.is_none() && self.issued.is_none() && self.pop.is_none() {
            self.issued = Some(ids.take()?);
            self.attempts.has_request_id();
        }
        let pop_id = self.pop.as_ref().map(|(pop, _)| pop.id);
        let own = self.issued.as_ref().map(IssuedId::id).or(pop_id);
        let (id, origin, sent) = match (caller.request_id, own) {
            (Some(caller_id), _) => (caller_id.id, Origin::Caller, caller_id.sent),
            (None, Some(id)) => (id, Origin::Node, Sent::First),
            (None, None) => return Ok(None),
        };
        let age_ms_max = self.sent(sent).age_ms_max();
        let fingerprint = caller.request_id.and_then(|caller_id| caller_id.fingerprint);
        Ok(Some(IdempotencyKey { id, part: caller.part, origin, age_ms_max, fingerprint }))
    }

    /// Whether the write was sent before, by the caller or by this node.
    fn sent(&self, by_caller: Sent) -> Sent {
        if !self.attempts.may_have_been_proposed() {
            return by_caller;
        }
        by_caller.again_after(self.began.elapsed())
    }
}
