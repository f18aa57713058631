//! Runs a shard request whose keys belong to several shards: finds the coordinator, and retries there under one request
//! id.

use std::collections::BTreeSet;
use std::time::Duration;

use raftcache_base::runtime::backoff::Backoff;
use raftcache_base::runtime::clock::now;
use raftcache_base::trace::{self, Stage};
use raftcache_core::shard::machine::{anchor, needs_all_shards, only_lists_keys};
use raftcache_core::shard::replies::session::Slots;
use raftcache_core::types::request::ShardSpan;
use raftcache_core::types::{
    Command, Error, Reason, Reply, RoutingEpoch, Sent, ShardAnswer, ShardId, ShardOp, Transaction,
    TransactionStep, Write,
};
use tokio::time::sleep_until;

use super::{Dispatcher, RetryState, ShardRequest};
use crate::dispatch::abandoned_pops::OpenPop;
use crate::dispatch::coordinator_search::CoordinatorSearch;
use crate::request::reply_sizes::{self, Reservation};
use crate::request::{Caller, StepResult};
use crate::retries::attempts::RetryDecision;
use crate::routing::local_group::LocalGroup;
use crate::routing::router::{Located, Route, Target};

/// The shortest pauses. The coordinator refuses a request at once while one of its shards grants no hold.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(64));
/// For so long, a migrating slot does not lengthen them. A request with many slots must find the gap between two migrations.
const MIGRATION_PATIENCE: Duration = Duration::from_millis(250);
/// Nodes that turn out not to lead a shard, before the leader of the next shard is asked to coordinate.
const MISSES_PER_SHARD: u32 = 4;

impl<G: LocalGroup> Dispatcher<G> {
    /// Whether the caller's requests may go to the coordinator.
    pub(crate) fn may_span(&self, caller: &Caller) -> bool {
        caller.span != ShardSpan::Never && self.can_coordinate()
    }

    /// A node starts its coordinator before it serves. A service over fake groups has none.
    pub(crate) fn can_coordinate(&self) -> bool {
        self.coordinator.is_started()
    }

    /// Runs a shard request whose keys may belong to several shards, to its end or its deadline.
    ///
    /// # Errors
    /// Fails as `run` does. Also `CrossShard`, unless `may_span`.
    pub(crate) async fn run_spanning(&self, request: &ShardRequest) -> StepResult {
        let (shards, command) = (self.shards_of(&request.operation), request.command());
        let reaches_others =
            |command: &Command| needs_all_shards(command) || self.spanning_scripts.has_any(command);
        if (shards > 1 || command.is_some_and(reaches_others)) && self.may_span(&request.caller)
            || shards <= 1 && request.is_plain_read() && self.can_coordinate()
        {
            return Box::pin(self.run_at_coordinator(request)).await;
        }
        if shards <= 1 {
            return self.run(request).await;
        }
        let error = Error::from(Reason::CrossShard { shards });
        let Some(command) = command else { return Err(error) };
        Box::pin(self.first_reply(command, &request.caller)).await?.ok_or(error)
    }

    /// Runs a command without keys at the coordinator.
    pub(crate) async fn ask_coordinator(&self, command: Command, caller: Caller) -> StepResult {
        let request = ShardRequest {
            route: Route::Slot(anchor(&command)),
            operation: command.into(),
            caller,
        };
        Box::pin(self.run_at_coordinator(&request)).await
    }

    async fn run_at_coordinator(&self, request: &ShardRequest) -> StepResult {
        let pop = match OpenPop::of(self, request) {
            Ok(pop) => pop,
            Err(error) => self.reopen_pop(request, error).await?,
        };
        let mut retry = RetryState::new(request, pop);
        self.coordinate(&mut retry).await
    }

    /// Whether a shard request continues at the coordinator, because its shard lacks one of its keys.
    pub(super) fn leaves_shard(&self, request: &ShardRequest, error: &Error) -> bool {
        let may_leave =
            || matches!(request.route, Route::Slot(_)) && self.may_span(&request.caller);
        match (&error.reason, request.command()) {
            (Reason::ForeignKey { .. }, Some(command)) if may_leave() => {
                self.spanning_scripts.insert(command);
                true
            }
            (Reason::NotOwner { .. }, _) => may_leave() && self.shards_of(&request.operation) > 1,
            _ => false,
        }
    }

    /// Continues a run at the coordinator. It keeps its request id, and the outcome of its earlier attempts.
    pub(super) async fn coordinate<'a>(&'a self, retry: &mut RetryState<'a, G>) -> StepResult {
        self.count_coordinated(retry.request);
        retry.reply.turn = None;
        let is_first = retry.request.caller.request_id.is_none_or(|id| id.sent == Sent::First);
        let first_epoch = if is_first { self.router.epoch() } else { RoutingEpoch(0) };
        let began = now();
        let mut backoff = BACKOFF;
        let mut misses = 0;
        let mut awaited = ShardId::default();
        let result = loop {
            let time = now();
            if let Some(bytes) = self.expected_reply(retry) {
                Box::pin(self.reserve_expected(retry, bytes, None, time)).await;
                continue;
            }
            if self.doubts_client(retry, time) {
                Box::pin(self.check_client(retry)).await;
            }
            if retry.must_end(time, self, None) {
                break Err(retry.final_error(Some(awaited)));
            }
            retry.before_attempt();
            let error = match self.submit(retry, misses, first_epoch).await {
                Ok(answer) => break Ok(answer),
                Err(error) => self.excuse_reconnect(&retry.request.caller, error),
            };
            retry.on_failure(&error)?;
            if Box::pin(self.wait_for_room(retry, &error, time)).await {
                continue;
            }
            if let Reason::NotLeader { group, .. } | Reason::NoLeader { group } = error.reason {
                awaited = group.shard().unwrap_or(awaited);
            }
            let is_migrating = matches!(error.reason, Reason::NotOwner { .. });
            if is_migrating && began.elapsed() < MIGRATION_PATIENCE {
                backoff.reset();
            }
            misses = match error.reason {
                Reason::NotLeader { .. } | Reason::Stopping => misses + 1,
                // The misses of a new search would keep these errors from ending the request.
                Reason::NoQuorum { .. } => misses,
                _ => 0,
            };
            let lacks_quorum = matches!(error.reason, Reason::NoQuorum { .. });
            match retry.attempts.failed(error) {
                RetryDecision::Fail(error) => break Err(error),
                // The work of healthy shards has extended the deadline, but is not what the request waits for.
                _ if lacks_quorum && retry.extension.is_some() => {
                    break Err(retry.attempts.expired(Some(awaited)));
                }
                RetryDecision::Follow(leader) => retry.hint = Some(leader),
                RetryDecision::Pause => {
                    let pause = retry.attempts.pause().max(backoff.pause());
                    sleep_until(retry.caller().deadline.min(now() + pause)).await;
                }
            }
            self.measures.retried.inc();
        };
        trace::report_stage(began, Stage::CrossShard);
        let answer = result.map_err(|error| self.measures.refused(error))?;
        self.measures.answered(&answer);
        self.note_reply(retry, &answer);
        self.acknowledge(retry, &answer);
        Ok(answer)
    }

    /// Counts a request towards gathering the slots. A listing has no keys that could keep them gathered, and the reads of one
    /// shard would gain nothing.
    fn count_coordinated(&self, request: &ShardRequest) {
        let shards = self.shards_of(&request.operation);
        if !request.only_lists_keys() && (shards > 1 || !request.is_plain_read()) {
            self.measures.on_coordinated(request.operations(), shards);
        }
    }

    /// The lowest active shard with a leader, or a later one after `misses`.
    fn coordinating_shard(&self, misses: u32) -> Result<Located<G>, Error> {
        let table = self.router.table();
        let mut all =
            table.active_shards().filter_map(|shard| self.router.locate(Route::Shard(shard)).ok());
        let may_have_leader = |at: &Located<G>| match self.router.leader(at.group) {
            Some(_) => true,
            None if at.local.is_some() => misses >= MISSES_PER_SHARD && !at.has_lost_quorum(),
            None if misses == 0 && self.was_leaderless(at) => false,
            None => !self.status.out_of_reach().contains(&at.group),
        };
        let skipped = (misses / MISSES_PER_SHARD) as usize % table.active_shards().count().max(1);
        let found = all.clone().filter(may_have_leader).cycle().nth(skipped);
        found.or_else(|| all.next()).ok_or_else(|| Reason::NotReady.into())
    }

    fn was_leaderless(&self, at: &Located<G>) -> bool {
        let search = *self.coordinator_search.lock();
        search.zip(at.group.shard()).is_some_and(|(search, shard)| search.skips(shard, now()))
    }

    /// Makes one attempt.
    async fn submit<'a>(
        &'a self,
        retry: &mut RetryState<'a, G>,
        misses: u32,
        first_epoch: RoutingEpoch,
    ) -> StepResult {
        let at = self.coordinating_shard(misses)?;
        let target = match retry.hint.take() {
            Some(hint) => self.router.to_hint(&at, hint),
            None => self.router.to_leader(&at, None, misses, true),
        };
        let write = as_write(retry.operation(&self.ids)?)?;
        let (caller, group) = (retry.caller(), at.group);
        let bytes = reply_sizes::over_shards(self.router.registry(), &write, caller.deadline).await;
        let reservation = Reservation::new(&caller.budget, bytes)?;
        // The coordinator's queue refuses nothing. A request that is sent again loses its place there, and perhaps its reply.
        let stays_queued = caller.is_redis && caller.extension_s > 0;
        let last = stays_queued.then(|| caller.with_last_deadline());
        let sent = self.send_to(&at, target, write, first_epoch, last.as_ref().unwrap_or(caller));
        let reply = tokio::select! {
            biased;
            reply = sent => reply?,
            error = self.overdue(caller), if stays_queued => return Err(error),
        };
        if let Some(shard) = group.shard().filter(|_| misses >= MISSES_PER_SHARD) {
            let mut search = self.coordinator_search.lock();
            *search = Some(CoordinatorSearch::after(*search, shard, now()));
        }
        let answer = match reply {
            Reply::Transaction(mut replies)
                if retry.request.command().is_none() && replies.len() == 1 =>
            {
                ShardAnswer::from(replies.remove(0))
            }
            reply => ShardAnswer::Written(reply),
        };
        match retry.request.command() {
            Some(_) if retry.attempts.is_read() => reservation.read(answer.payload_bytes())?,
            Some(_) => reservation.answered(answer.payload_bytes()),
            None => caller.budget.reserve(answer.payload_bytes())?,
        }
        answer.into_result()
    }

    async fn send_to(
        &self,
        at: &Located<G>,
        target: Target,
        write: Write,
        first_epoch: RoutingEpoch,
        caller: &Caller,
    ) -> Result<Reply, Error> {
        let group = at.group;
        match target {
            Target::Local => {
                self.coordinator.submit(group, write, first_epoch, caller.deadline).await
            }
            Target::Remote(node) => {
                let result = self.forwarder.submit((node, group), write, first_epoch, caller).await;
                match result.as_ref().map_err(|error| &error.reason) {
                    Ok(_) => self.router.learn_leader(group, node),
                    Err(Reason::NotLeader { .. }) => self.router.forget_leader(group, node),
                    Err(_) => {}
                }
                result
            }
            Target::Nowhere => Err(self.no_target_error(at)),
        }
    }

    /// The anchor's shard remembers a reply. Each shard of a pop does, for its put-back.
    fn acknowledge(&self, retry: &mut RetryState<'_, G>, answer: &ShardAnswer) {
        let (Some(command), table) = (retry.request.command(), self.router.table()) else { return };
        let shard = table.owner(anchor(command)).unwrap_or_default();
        if let Some((pop, _)) = &mut retry.pop {
            let slots = Slots::of(command);
            let owners = slots.as_slice().iter().filter_map(|slot| table.owner(*slot));
            pop.other_shards = BTreeSet::from_iter(owners.filter(|owner| *owner != shard));
        }
        retry.on_answer(&self.acknowledger, shard, answer);
    }
}

impl ShardRequest {
    /// As `Operation::weight` counts them.
    fn operations(&self) -> u64 {
        match self.command() {
            Some(Command::Transaction(transaction)) => transaction.steps.len() as u64,
            _ => 1,
        }
    }

    fn only_lists_keys(&self) -> bool {
        self.command().is_some_and(only_lists_keys)
    }

    /// Whether it is a transaction of queries. Its shard would log it, and the coordinator does not.
    fn is_plain_read(&self) -> bool {
        self.command().is_some_and(|command| command.only_reads() && !command.needs_overlay())
    }

    pub(super) fn command(&self) -> Option<&Command> {
        match &self.operation {
            ShardOp::Write(write) => Some(&write.command),
            ShardOp::Read { .. } | ShardOp::GetOrFill(_) => None,
        }
    }
}

/// A read becomes a transaction without a request id.
fn as_write(operation: ShardOp) -> Result<Write, Error> {
    match operation {
        ShardOp::Write(write) => Ok(write),
        ShardOp::Read { query, .. } => {
            let steps = vec![TransactionStep::Read(query)];
            Ok(Command::Transaction(Transaction::new(Vec::new(), steps)).into())
        }
        ShardOp::GetOrFill(_) => Err(ShardAnswer::mismatch()),
    }
}
