//! How long a shard request goes on. That of a Redis client outlasts refusals by load (INV-10).
//!
//! A refused request is retried whole, and the next request of its connection waits for it. So retries keep all order.

use std::time::Duration;

use raftcache_base::caller::delivery::Recipient;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::trace::{self, Stage};
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::{Error, GroupId, Reason, Resource, RetryRule, ShardId};
use tokio::time::{sleep, sleep_until};

use super::client_check::ClientCheck;
use super::{Dispatcher, RetryState, ShardRequest};
use crate::api::all_have_quorum;
use crate::dispatch::abandoned_pops::{OpenPop, is_unwanted};
use crate::request::Caller;
use crate::retries::attempts::{RetryDecision, lacks_space};
use crate::retries::room_wait::{RoomWait, SpaceShortage};
use crate::routing::local_group::LocalGroup;
use crate::routing::router::{Located, Route, RoutingVersion};
use crate::routing::shard_access::ShardAccess as _;
use crate::safeguards::ServiceSafeguards as _;

/// How often an attempt that has outlasted its deadline checks that the deadline may still grow.
const OVERTIME_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Why a default deadline has grown to `clients.deadline_max`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ExtensionCause {
    LongWork,
    /// The caller is a Redis client, and the cluster is only slow. The request ends once a shard loses its quorum.
    SlowCluster,
}

pub(super) struct RefusedRequest<'a> {
    wait: RoomWait<'a>,
    /// Set if a refusal was for lack of space.
    shortage: Option<&'a SpaceShortage>,
}

impl RefusedRequest<'_> {
    #[cold]
    pub(super) fn on_answer(&self) {
        if let Some(shortage) = self.shortage {
            shortage.end();
        }
    }
}

impl<G: LocalGroup> Dispatcher<G> {
    /// Waits for the limit that has refused the attempt of `attempted`. Returns false at once if the caller does not wait
    /// here, or a lack of space has lasted.
    pub(super) async fn wait_for_room<'a>(
        &'a self,
        retry: &mut RetryState<'a, G>,
        error: &Error,
        attempted: Instant,
    ) -> bool {
        let Reason::ResourceExhausted { what, .. } = error.reason else { return false };
        let caller = &retry.request.caller;
        let waits = caller.awaited_resource(error).is_some();
        let shortage = lacks_space(&error.reason).then_some(&self.shortage);
        if !(waits || error.reason.awaits_acknowledgement())
            || shortage.is_some_and(|shortage| !shortage.is_new())
        {
            return false;
        }
        let mut refused = retry.refused.take().unwrap_or_else(|| {
            Box::new(RefusedRequest { wait: RoomWait::new(&self.measures.waits, what), shortage })
        });
        refused.shortage = refused.shortage.or(shortage);
        // Every caller waits for acknowledgements, in the pauses of `Attempts`. That wait is only counted here.
        if waits {
            retry.reply.turn = None;
            retry.attempts.on_no_room(error.clone());
            self.measures.retried.inc();
            if retry.attempts.may_have_been_proposed() {
                // INV-6: the write keeps its id and its deadline, because its shard remembers the reply only for a while.
                refused.wait.pause_briefly().await;
            } else if what.retry_rule() == RetryRule::WithReplyBudget {
                retry.reply.has_room = true;
                let granted = caller.budget.wait_for(caller.budget.needed_bytes());
                self.wait_unproposed(retry, what, attempted, granted).await;
            } else {
                self.wait_unproposed(retry, what, attempted, refused.wait.pause()).await;
            }
        }
        retry.refused = Some(refused);
        waits
    }

    /// Lets a request that is surely not proposed wait for `what`. Its deadline stands still from `attempted` on.
    pub(super) async fn wait_unproposed<T>(
        &self,
        retry: &mut RetryState<'_, G>,
        what: Resource,
        attempted: Instant,
        wait: impl Future<Output = T>,
    ) -> T {
        let caller = &retry.request.caller;
        // An id in use stalls its session. Without `local_ids`, the next attempt might not take a new one.
        retry.issued.take_if(|_| self.options.local_ids);
        let paused = now();
        let output = wait.await;
        // The deadline stands still only for a client that is still there.
        if now() >= caller.deadline
            && retry.check != ClientCheck::Done
            && !is_disabled(Safeguard::ClientCheckWhileWaiting)
        {
            self.check_client(retry).await;
        }
        trace::report_stage(paused, Stage::Route);
        retry.began = now();
        // The request's own connection may hold the spare memory.
        if what != Resource::SpareMemory && !is_disabled(Safeguard::DeadlineStandsStill) {
            let moved = retry.extended.get_or_insert_with(|| Box::new(caller.clone()));
            moved.deadline += retry.began - attempted;
            caller.presence().inspect(|client| client.on_waited());
        }
        output
    }

    /// The error of an attempt that was sent with the caller's last deadline. It comes once the present deadline has passed,
    /// and may not grow.
    pub(super) async fn overdue(&self, caller: &Caller) -> Error {
        sleep_until(caller.deadline).await;
        while self.extension_cause(caller, None).is_some() {
            sleep(OVERTIME_CHECK_INTERVAL).await;
        }
        Reason::DeadlineAfterPropose.into()
    }

    /// Waits for a routing table after `seen`, which lacks the request's shard.
    ///
    /// # Errors
    /// The shard was removed. The caller finds the new owners of its slots.
    pub(super) async fn wait_for_route(
        &self,
        retry: &mut RetryState<'_, G>,
        seen: RoutingVersion,
    ) -> Result<(), Error> {
        let epoch = self.router.epoch();
        if matches!(retry.request.route, Route::Shard(_)) && epoch.0 > 0 {
            return match retry.attempts.give_up(Reason::NotOwner { epoch }.into()) {
                RetryDecision::Fail(error) => Err(error),
                RetryDecision::Follow(_) | RetryDecision::Pause => Ok(()),
            };
        }
        self.router.changed(None, None, seen, retry.caller().deadline).await;
        trace::report_stage(retry.began, Stage::Route);
        Ok(())
    }

    /// Repeats `OpenPop::of` after `error`. A Redis client waits until a request id is free.
    pub(super) async fn reopen_pop<'a>(
        &self,
        request: &'a ShardRequest,
        mut error: Error,
    ) -> Result<Option<(Box<OpenPop<G>>, &'a Recipient)>, Error> {
        let mut wait = None;
        loop {
            let awaited = request.caller.awaited_resource(&error).filter(|_| !is_unwanted(request));
            let Some(what) = awaited else { return Err(self.measures.refused(error)) };
            wait.get_or_insert_with(|| RoomWait::new(&self.measures.waits, what)).pause().await;
            error = match OpenPop::of(self, request) {
                Ok(pop) => return Ok(pop),
                Err(error) => error,
            };
        }
    }

    /// The caller with its last deadline, if the present one has passed and may grow. `None` stands for any group.
    pub(crate) fn extended(&self, caller: &Caller, group: Option<GroupId>) -> Option<Box<Caller>> {
        caller.extended(|| self.extension_cause(caller, group).is_some())
    }

    fn extension_cause(&self, caller: &Caller, group: Option<GroupId>) -> Option<ExtensionCause> {
        if self.busy.explains(group, caller.deadline) {
            return Some(ExtensionCause::LongWork);
        }
        let waits = caller.is_redis && !is_disabled(Safeguard::Overtime);
        (waits && self.has_all_quorums()).then_some(ExtensionCause::SlowCluster)
    }

    pub(crate) fn has_quorum(&self, shard: ShardId) -> bool {
        self.router.lost_quorum(GroupId::of_shard(shard), &*self.status).is_none()
    }

    /// All shards count, because a dead one can keep the slots of others locked.
    pub(crate) fn has_all_quorums(&self) -> bool {
        all_have_quorum(&self.router.table(), |shard| self.has_quorum(shard))
            || self.measures.interruptions.is_reconnecting()
    }

    /// Whether the caller waits although this node has no quorum, because it is about to reach its peers again.
    pub(super) fn awaits_reconnect(&self, caller: &Caller) -> bool {
        caller.is_redis && self.measures.interruptions.is_reconnecting()
    }

    /// Turns a lost quorum into a missing leader while the caller `awaits_reconnect`.
    pub(super) fn excuse_reconnect(&self, caller: &Caller, error: Error) -> Error {
        match error.reason {
            Reason::NoQuorum { group, .. } if self.awaits_reconnect(caller) => {
                Reason::NoLeader { group }.into()
            }
            _ => error,
        }
    }
}

impl<G: LocalGroup> RetryState<'_, G> {
    /// Whether no attempt may start at `time`: the client of a write has left, or the deadline has passed for good.
    #[inline]
    pub(super) fn must_end(
        &mut self,
        time: Instant,
        dispatcher: &Dispatcher<G>,
        at: Option<&Located<G>>,
    ) -> bool {
        is_unwanted(self.request)
            || dispatcher.drops_write(self)
            || self.extension == Some(ExtensionCause::SlowCluster) && !dispatcher.has_all_quorums()
            || time >= self.caller().deadline && !self.extend(dispatcher, at)
    }

    /// Extends a deadline that has passed. False if the run must end.
    #[cold]
    fn extend(&mut self, dispatcher: &Dispatcher<G>, at: Option<&Located<G>>) -> bool {
        // A shard request that began late has waited for an earlier one of its request, on any shard.
        let group = at.map(|at| at.group).filter(|_| self.began < self.caller().deadline);
        let cause = dispatcher.extension_cause(self.caller(), group);
        let Some(caller) = self.caller().extended(|| cause.is_some()) else { return false };
        self.extended = Some(caller);
        self.extension = cause;
        // The last node was slow, and has not failed.
        self.avoid = None;
        true
    }
}
