//! One request of a pipeline to the service: its deadline and its reply budget.

use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use raftcache_base::caller::delivery::Delivery;
use raftcache_base::reply_budget::{ReplyBudget, is_over_budget};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::redis::pops::delivers_elements;
use raftcache_core::types::{Error, Reason, Resource, TransactionStep};
use raftcache_service::{Operation, Response, ShardSpan};

use super::Pipeline;
use super::pop_delivery::{deliver, is_blocking};
use super::request_length::{RequestLength, client_has_left};
use crate::access::Authorization;
use crate::front_end::RequestContext;
use crate::overload_wait::WaitRule;
use crate::resp::pipeline::reply_sink::ReplySink;
use crate::resp::redirect::is_cluster_client;

/// What follows after a reply did not fit its budget.
#[derive(Clone, Copy)]
pub(super) enum OverBudget {
    /// No earlier reply took up the budget, so the error is final.
    Refused,
    /// The earlier replies are written, so a retry may fit.
    Drained,
    /// The node stops, or the client reads no more replies.
    Closed,
}

impl<'a, O: ReplySink> Pipeline<'a, O> {
    /// The reply budget of one request. Each request has its own, so work that outlives its deadline releases only
    /// its own reservation.
    pub(super) fn reply_budget(&self, bytes_max: usize) -> ReplyBudget {
        let budget = self.activity.map(|activity| activity.replies().budget(bytes_max).waiting());
        budget.unwrap_or_default()
    }

    /// The budget of a request that cannot be split. With no earlier reply to send, it waits for the node's budget.
    pub(super) fn whole_reply_budget(&self) -> ReplyBudget {
        let budget = self.reply_budget(usize::MAX);
        if self.sink.len() == 0 { budget.queueing() } else { budget }
    }

    /// Waits until the replies of other connections leave room for `bytes`.
    ///
    /// # Errors
    /// The client has gone, and `steps` only read.
    pub(super) async fn wait_for_budget(
        &mut self,
        budget: &ReplyBudget,
        bytes: usize,
        steps: &[TransactionStep],
    ) -> Result<(), Error> {
        self.session.batch_permit = None;
        let _wait = self.resp.metrics.waits.begin(Resource::ReplyBytes.label());
        let only_reads = RequestLength::of_steps(steps) != RequestLength::Write;
        let room = pin!(budget.wait_for(bytes));
        let waited = self.sink.unless_gone(room, || only_reads, self.behind == 0).await;
        waited.ok_or_else(client_has_left)
    }

    /// Waits until at most `bytes_max` bytes of replies are unwritten.
    pub(super) async fn drain(&mut self, bytes_max: usize) -> bool {
        self.session.batch_permit = None;
        self.session.registration.client.set_output_bytes(self.sink.len());
        let drained =
            self.sink.drain_to(bytes_max, &self.session.registration.client.closing).await;
        // Later commands have waited for their own client, not for the node.
        self.waited = Duration::ZERO;
        drained
    }

    /// Even if the wait fails, a dispatched command is answered.
    async fn wait_to_pop(&mut self) {
        self.session.batch_permit = None;
        self.session.registration.client.set_output_bytes(self.sink.len());
        self.sink.wait_to_pop(&self.session.registration.client.closing).await;
        self.waited = Duration::ZERO;
    }

    /// Handles the `error` of a reply that did not fit `budget`. Counts a refusal if the command had the output to
    /// itself. Otherwise drops `budget`, and waits until the earlier replies are written.
    pub(super) async fn drain_for_retry(
        &mut self,
        budget: ReplyBudget,
        is_alone: bool,
        error: &Error,
    ) -> OverBudget {
        if is_alone {
            budget.refused(error);
            return OverBudget::Refused;
        }
        drop(budget);
        if self.drain(0).await { OverBudget::Drained } else { OverBudget::Closed }
    }

    /// Runs one operation. If its reply does not fit the budget, drains the output and retries once.
    #[inline]
    pub(super) async fn execute(&mut self, mut operation: Operation) -> Result<Response, Error> {
        let mut retry = (self.sink.len() > 0).then(|| operation.clone());
        loop {
            let budget = self.whole_reply_budget();
            let error = match self.execute_until(operation, &mut None, &budget).await {
                Err(error) if is_over_budget(&error) => error,
                done => return done,
            };
            // Even if draining fails, a dispatched command is answered.
            self.drain_for_retry(budget, retry.is_none(), &error).await;
            operation = retry.take().ok_or(error)?;
        }
    }

    /// Sets `deadline` if there is none yet.
    #[inline]
    pub(super) async fn execute_until(
        &mut self,
        operation: Operation,
        deadline: &mut Option<Instant>,
        budget: &ReplyBudget,
    ) -> Result<Response, Error> {
        let continues = std::mem::take(&mut self.continues);
        // After `CLIENT REPLY OFF`, a pop is meant to discard its elements.
        let pops = delivers_elements(&operation) && !self.has_silent_reply();
        if pops && !self.sink.may_pop() {
            Box::pin(self.wait_to_pop()).await;
        }
        self.check_may_start()?;
        let (kind, length) = (operation.kind(), RequestLength::of(&operation));
        let authorization = Authorization::Checked(self.session.login.user());
        let client = Some(&*self.session.registration.client as _);
        let (delivery, recipient) = pops.then(Delivery::new).unzip();
        let recipient = recipient.as_ref();
        let started = now();
        let mut call =
            RequestContext { authorization, client, recipient, continues, ..self.call_at(started) };
        call.deadline = *deadline.get_or_insert(call.deadline);
        self.session.written.record(&operation, call.span);
        if let Some(tracking) = &mut self.session.tracking {
            tracking.on_request(&operation, self.resp.front.table());
        }
        let is_blocking = pops && self.queue.is_empty() && is_blocking(&operation);
        let result = {
            // Pinned here: it takes kilobytes, and would be copied at each call that it is handed to.
            let mut run =
                pin!(self.resp.front.run_from(started, kind, Ok((operation, None)), call, budget));
            let permit = &mut self.session.batch_permit;
            let run = pin!(poll_fn(|cx| {
                let polled = run.as_mut().poll(cx);
                // The reply may now wait until other clients have read theirs.
                if permit.is_some() && polled.is_pending() && budget.has_missed() {
                    *permit = None;
                }
                polled
            }));
            match delivery {
                Some(delivery) => {
                    deliver(self.sink, run, delivery, is_blocking, &mut self.has_left).await
                }
                None => {
                    let is_long_read = || match length {
                        RequestLength::ShortRead => budget.has_missed(),
                        RequestLength::LongRead => true,
                        RequestLength::Write => false,
                    };
                    let done = self.sink.unless_gone(run, is_long_read, self.behind == 0).await;
                    Some(done.unwrap_or_else(|| Err(client_has_left())))
                }
            }
        };
        if let Some(tracking) = &mut self.session.tracking {
            let response = result.as_ref().and_then(|result| result.as_ref().ok());
            tracking.on_response(response, &self.resp.front.table());
        }
        self.session.has_unsent_pop |= pops && matches!(result, Some(Ok(_)));
        // Later commands have waited for this one, not for the node.
        self.waited = Duration::ZERO;
        result.unwrap_or_else(|| {
            self.drop_client();
            let detail = "the client has left, or the lease of its pop has lapsed".to_owned();
            Err(Reason::Lost { detail }.into())
        })
    }

    fn has_silent_reply(&self) -> bool {
        self.session.is_silent() || self.queue.iter().any(|queued| queued.silent)
    }

    /// The queue holds the commands of a batch. It is empty while a command runs alone.
    fn command_name(&self) -> &'static str {
        match self.queue.front() {
            None => self.session.command,
            Some(only) if self.queue.len() == 1 => only.command,
            Some(_) => "pipeline",
        }
    }

    pub(super) fn call(&self) -> RequestContext<'a> {
        self.call_at(now())
    }

    #[inline]
    fn call_at(&self, at: Instant) -> RequestContext<'a> {
        let arrived = at.checked_sub(self.waited).unwrap_or(at);
        let deadline = self.resp.front.deadline(arrived, None);
        RequestContext {
            arrived,
            deadline,
            trace: None,
            command: Some(self.command_name()),
            client: None,
            recipient: None,
            continues: false,
            wait_rule: WaitRule::Never,
            is_default_deadline: true,
            span: if is_cluster_client(self.resp, self.session) {
                ShardSpan::Never
            } else {
                self.span
            },
            activity: self.activity,
            authorization: Authorization::default(),
        }
    }
}
