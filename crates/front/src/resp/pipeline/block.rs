//! A blocking command on a Redis connection. A pop that has begun is answered, unless its client leaves.

use std::time::Duration;

use bytes::Bytes;
use raftcache_base::reply_budget::is_over_budget;
use raftcache_base::runtime::clock::now;
use raftcache_core::redis::blocking_command::BlockingCommand;
use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::redis::row::Row;
use raftcache_core::types::{Error, RespValue};
use raftcache_service::blocking::{WaitOptions, WaitStep, Waiter};
use raftcache_service::{Operation, admit_waiter};

use super::Pipeline;
use super::request::OverBudget;
use crate::resp::clients::BlockedClient;
use crate::resp::pipeline::reply_sink::ReplySink;

impl<O: ReplySink> Pipeline<'_, O> {
    pub(super) async fn block(
        &mut self,
        command: BlockingCommand,
        row: &'static Row,
        args: &[Bytes],
    ) -> RespValue {
        if let Some(refused) = self.wait_for_earlier().await {
            return refused;
        }
        // A pause or a kill may come during the wait, and concerns the next command.
        self.session.yields = true;
        let mut waiter =
            match admit_waiter(&*self.resp.front.service, command, WaitOptions::default()) {
                Ok(waiter) => waiter,
                Err(error) => return error_reply(&error),
            };
        loop {
            self.settle_replies();
            let (began, mut blocked) =
                (now(), BlockedClient::new(&self.session.registration.client));
            let turn = self.wait_for_turn(&mut waiter, &mut blocked, row, args).await;
            self.session.usage.exclude(now() - began);
            self.waited = Duration::ZERO;
            // A `CLIENT UNBLOCK` that has replied 1 wins over the turn.
            let operation = match blocked.end().map_or(turn, Err) {
                Ok(operation) => operation,
                Err(reply) => return reply,
            };
            if let Some(tracking) = &mut self.session.tracking {
                tracking.on_command(row, args, self.resp.front.limits.commands.key_max);
            }
            if let Some(result) = self.take_turn(&mut waiter, *operation).await.transpose() {
                return result.unwrap_or_else(|error| error_reply(&error));
            }
        }
    }

    /// Returns the operation to run at once, or else the reply that ends the command.
    async fn wait_for_turn(
        &mut self,
        waiter: &mut Waiter,
        blocked: &mut BlockedClient,
        row: &'static Row,
        args: &[Bytes],
    ) -> Result<Box<Operation>, RespValue> {
        let resp = self.resp;
        let pause = &resp.clients.pause;
        loop {
            let step = self.unless_interrupted(blocked, waiter.next()).await?;
            self.check_rights_again(row, args).await?;
            match step.map_err(|error| error_reply(&error))? {
                WaitStep::TimedOut => return Err(RespValue::NullArray),
                WaitStep::Blocked => blocked.show(),
                WaitStep::Run(..) if pause.holds_until(row.writes).is_some() => {
                    waiter.step_aside();
                    blocked.show();
                    let paused = async {
                        tokio::select! {
                            biased;
                            () = pause.ended(row.writes) => {}
                            () = waiter.timed_out() => {}
                        }
                    };
                    self.unless_interrupted(blocked, paused).await?;
                }
                // The last look at the socket: a client that has left pops nothing.
                WaitStep::Run(operation, _) => {
                    return self.unless_interrupted(blocked, std::future::ready(operation)).await;
                }
            }
        }
    }

    /// After a change of the users, checks the command, and the subscriptions whose pushes are held back until then.
    pub(super) async fn check_rights_again(
        &mut self,
        row: &'static Row,
        args: &[Bytes],
    ) -> Result<(), RespValue> {
        let (auth, session) = (self.resp.front.service.auth(), &mut *self.session);
        if session.subscriptions.is_none() && session.login.is_current(auth) {
            return Ok(());
        }
        session.login.renew(auth, self.activity).await;
        if let Some(subscriptions) = &session.subscriptions {
            subscriptions.check_rights(&mut session.login, auth, self.activity).await;
        }
        if session.login.is_revoked() {
            session.drop_client();
        }
        session.login.check(auth, row, args, false).map_or(Ok(()), Err)
    }

    /// Awaits `wait`, and writes the earlier replies meanwhile. The error is the reply to an interrupted command.
    pub(super) async fn unless_interrupted<T>(
        &mut self,
        blocked: &mut BlockedClient,
        wait: impl Future<Output = T>,
    ) -> Result<T, RespValue> {
        self.session.batch_permit = None;
        // Blocked commands have a budget of their own.
        self.session.overdraft = None;
        tokio::select! {
            biased;
            () = self.sink.closed() => {}
            () = self.session.registration.client.closing.cancelled() => {}
            reply = blocked.unblocked() => return Err(reply),
            done = wait => return Ok(done),
        }
        self.drop_client();
        Err(RespValue::NullArray)
    }

    /// The client has left or was killed, or the node stops. It gets no reply, and its later commands are dropped.
    pub(super) fn drop_client(&mut self) {
        self.session.drop_client();
    }

    async fn take_turn(
        &mut self,
        waiter: &mut Waiter,
        operation: Operation,
    ) -> Result<Option<RespValue>, Error> {
        // The longest deadline, because the client has asked to wait.
        let mut deadline = Some(now() + self.resp.front.limits.clients.deadline_max);
        let budget = self.whole_reply_budget();
        let is_alone = self.sink.len() == 0;
        let error = match Box::pin(self.execute_until(operation, &mut deadline, &budget)).await {
            Err(error) if is_over_budget(&error) => error,
            result => return waiter.finish(result),
        };
        if !is_alone {
            waiter.step_aside();
        }
        match self.drain_for_retry(budget, is_alone, &error).await {
            OverBudget::Refused => waiter.finish(Err(error)),
            OverBudget::Drained => Ok(None),
            OverBudget::Closed => Err(error),
        }
    }
}
