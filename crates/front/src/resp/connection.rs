//! One Redis connection: its read, execute and write loop.
//!
//! The loop reads the commands that have arrived, at most `resp.pipeline_commands_max`. On a busy node it first waits its
//! turn (`admission`). It executes them as one batch ([`super::pipeline`]) while it writes earlier replies. It runs no
//! more once `resp.output_size_max` bytes of replies are unsent, and only buffers further input (`input_backlog`).
//! The loop ends while the connection is idle (`parking`).
//!
//! Each `async fn` that every request awaits is `#[inline]`. Otherwise a dev build copies its whole future twice.

mod admission;
mod closing;
mod ending;
mod input_backlog;
mod input_buffer;
mod large_input;
mod long_read;
mod parking;
pub(super) mod push_feed;
mod read_ahead;
mod reset_probe;
mod unwritten_pops;
pub(super) mod wire;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::spare_memory::LargeRequestReservation;
use raftcache_core::codec::resp::parse::{Parsed, Parser, ProtocolError};
use raftcache_core::types::limits::{TRANSACTION_BYTES_MAX, UNAUTHENTICATED_BYTES_MAX};
use raftcache_service::BatchCost;

use self::closing::{Closing, unless_closed};
use self::ending::Exit;
use self::parking::{BUSY_BATCH_TIME, BUSY_BATCHES, CloseWatches};
use self::wire::{Event, Wire};
use super::budget::ReservedBuffers;
use super::clients::departure::ServicePermit;
use super::clients::{BufferSizes, Client, Endpoints};
use super::pipeline::reply_sink::ReplySink as _;
use super::pipeline::{KEPT_COMMANDS_MAX, Pipeline, PipelineLists};
use super::session::Session;
use super::shared::Resp;
use crate::heavy_polls;
use crate::socket::activity::Activity;
use crate::socket::connection::Connection;

pub(super) struct RespConnection {
    resp: Arc<Resp>,
    activity: Arc<Activity>,
    wire: Wire,
    parser: Parser,
    session: Session,
    share: ReservedBuffers,
    /// Takes the place of `share` for large commands.
    spare: Option<LargeRequestReservation>,
    /// The input that `reserve_input` last saw, in units of `REQUEST_PROGRESS_BYTES`.
    input_progress: usize,
    /// Bytes of the batch of commands being executed.
    batch_bytes: usize,
    /// The state last reported to `activity`: whether a command is executing, or a reply is unsent.
    busy: bool,
    /// The end of the last batch or wait. The deadline of buffered commands starts no earlier.
    resumed: Instant,
    /// A copy of `ClientState::is_in_long_pipeline`.
    is_in_long_pipeline: bool,
    service_permit: Option<ServicePermit>,
    /// Until this is 0, the connection is parked whenever it waits for a command.
    batches_until_busy: u8,
}

/// Most commands that get memory before they are parsed.
const REQUESTS_RESERVED_MAX: usize = 128;

impl RespConnection {
    pub(super) fn new(resp: Arc<Resp>, socket: Connection, peer: SocketAddr) -> Self {
        let activity = socket.handle().0;
        let mut parser = Parser::new(resp.front.limits.resp.command);
        let endpoints = Endpoints { peer, local: socket.local_address(), fd: socket.descriptor() };
        let registration = resp.clients.add(endpoints, &resp.cancel);
        let session = Session::new(registration, &resp.front);
        parser.follow(resp.front.limits.resp.command, &session.limits);
        let share = resp.budget.reservation();
        let wire = Wire::new(socket, Arc::clone(&session.registration.client), &resp.clients);
        RespConnection {
            resp,
            activity,
            wire,
            parser,
            session,
            share,
            spare: None,
            input_progress: 0,
            batch_bytes: 0,
            busy: false,
            resumed: now(),
            is_in_long_pipeline: false,
            service_permit: None,
            batches_until_busy: BUSY_BATCHES,
        }
    }

    /// For the Sentinel port, which has its own loop.
    pub(super) fn into_parts(self) -> (Arc<Resp>, Session, Wire, Arc<Activity>) {
        (self.resp, self.session, self.wire, self.activity)
    }

    /// Serves the client until it leaves, breaks the protocol, or the front end closes.
    pub(super) fn serve(self) -> BoxFuture<'static, ()> {
        Box::pin(Box::new(self).serve_boxed())
    }

    /// A future holds its arguments twice.
    async fn serve_boxed(mut self: Box<Self>) {
        let task = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
        self.session.registration.client.invalidations.wake_on_push(&task);
        self.session.registration.client.idle_timer.wake_on_expiry(&task);
        let at_once = self.service_permit.as_mut().and_then(|permit| permit.close_at_once.take());
        let end = {
            let at_once = at_once.as_ref().map(|token| Closing::new(token, &task));
            let work = pin!(self.work_between_parkings(&task));
            unless_closed(work, || at_once.as_ref().is_some_and(Closing::is_cancelled)).await
        };
        self.service_permit = None;
        self.session.tracking = None;
        self.session.subscriptions = None;
        self.follow_subscriptions();
        self.session.batch_permit = None;
        self.session.overdraft = None;
        match end {
            Some(Ok(exit)) => Box::pin(self.close(exit)).await,
            Some(Err(error)) => self.report_failure(&error),
            None => {}
        }
        self.set_busy(false);
        if self.resp.metrics.interruptions.is_silent() {
            self.reset_when_link_returns().await;
        }
    }

    /// Runs commands. Returns `None` once the connection is idle.
    async fn work(
        &mut self,
        client: &Client,
        watches: &CloseWatches<'_>,
    ) -> io::Result<Option<Exit>> {
        let resp = Arc::clone(&self.resp);
        if let Some(end) = self.wait_for_capacity().await? {
            return Ok(Some(end));
        }
        let (mut requests, mut lists) = (Vec::new(), PipelineLists::default());
        // Nothing was waited for since `resumed`.
        let mut has_answered = false;
        loop {
            if watches.closing.is_cancelled() {
                return Ok(Some(self.exit_reason()));
            }
            let mut broken = self.parse(&mut requests);
            if requests.is_empty() {
                if let Some(broken) = broken {
                    return Ok(Some(Exit::Refused(broken.reply())));
                }
                let partial = !(self.parser.is_between_requests() && self.wire.input.is_empty());
                if (partial || self.session.queue.is_some())
                    && let Some(exit) = self.admit_partial(&resp).await?
                {
                    return Ok(Some(exit));
                }
                self.before_read(partial, std::mem::take(&mut has_answered));
                if self.should_park(client, partial) {
                    return Ok(None);
                }
                if let Some(exit) = self.wait_for_input(watches, partial).await? {
                    return Ok(Some(exit));
                }
                if let Some(end) = self.wait_for_capacity().await? {
                    return Ok(Some(end));
                }
                continue;
            }
            if self.writes_to_slow_replica(&requests) {
                return Ok(Some(Exit::Stopped));
            }
            self.activity.set_partial_request(false);
            self.set_busy(true);
            client.idle_timer.stop();
            self.batches_until_busy = self.batches_until_busy.saturating_sub(1);
            let cost = self.first_cost(&requests);
            if cost > BatchCost::FREE {
                self.admit_batch(&resp, cost, &mut requests, &mut broken).await?;
            }
            let mut batch = VecDeque::from(requests);
            let end = self.answer(&resp, client, &watches.closing, &mut batch, &mut lists).await?;
            if end.is_some() {
                return Ok(end);
            }
            (requests, has_answered) = (Vec::from(batch), true);
            if let Some(broken) = broken {
                return Ok(Some(Exit::Refused(broken.reply())));
            }
            if self.session.close_after_reply {
                return Ok(Some(Exit::Done));
            }
        }
    }

    /// Reports the connection's state before it waits for input. `partial`: a command has begun to arrive. `has_answered`:
    /// `resumed` is the present time.
    #[inline]
    fn before_read(&mut self, partial: bool, has_answered: bool) {
        if self.wire.output.is_empty() {
            self.session.has_unsent_pop = false;
            if std::mem::take(&mut self.busy) {
                self.activity.request_ended_at(if has_answered { self.resumed } else { now() });
            }
        }
        if self.is_in_long_pipeline {
            if self.share.is_crowded() {
                self.wire.input.read_little();
            }
            if !partial && !self.wire.input.was_filled {
                self.is_in_long_pipeline = false;
                self.session.registration.client.update(|state| state.is_in_long_pipeline = false);
            }
        }
        // An open transaction that holds what others wait for may not stall either.
        let holds_room = self.spare.is_some() || self.session.overdraft.is_some();
        self.activity.set_partial_request(partial || holds_room);
    }

    /// Executes a batch of commands.
    #[inline]
    async fn answer(
        &mut self,
        resp: &Resp,
        client: &Client,
        closing: &Closing<'_>,
        requests: &mut VecDeque<Parsed>,
        lists: &mut PipelineLists,
    ) -> io::Result<Option<Exit>> {
        let (clients, received) = (&resp.clients, now());
        self.session.registration.received(requests.len(), received);
        // The time, until something was waited for.
        let mut time = Some(received);
        let from_blocking = self.wire.input.detach_blocking(requests);
        while let Some(first) = requests.front() {
            let mut behind = None;
            if clients.pause.is_on() && !client.closing.is_cancelled() {
                time = None;
                if !self.wait_out_pause(client, first).await {
                    return self.wire.check().map(|()| Some(Exit::Killed));
                }
                // During a pause, commands are checked one by one.
                behind = (requests.len() > 1).then(|| requests.split_off(1));
            } else if (1..requests.len()).contains(&from_blocking) {
                // The memory of the earlier commands is released before the wait.
                behind = Some(requests.split_off(requests.len() - from_blocking));
            }
            if self.session.subscriptions.is_some() {
                self.session.batch_permit = None;
                Box::pin(self.put_messages()).await;
                (time, self.resumed) = (None, now());
            }
            if client.closing.is_cancelled() {
                return Ok(Some(self.exit_reason()));
            }
            self.wire.has_parsed_input = behind.is_some() || !self.parser.is_between_requests();
            let (began, activity) = (time.take().unwrap_or_else(now), Some(&*self.activity));
            let waited = began.saturating_duration_since(self.activity.read_at().max(self.resumed));
            let (session, wire) = (&mut self.session, &mut self.wire);
            let mut pipeline = Pipeline::new(resp, session, wire, activity, waited);
            pipeline.reuse(lists);
            pipeline.run(requests).await;
            pipeline.end(lists);
            if self.session.publish_errors() && self.should_fail_over() {
                return Ok(Some(Exit::Killed));
            }
            self.wire.check()?;
            if let Some(behind) = behind {
                requests.extend(behind);
            }
            if requests.is_empty() || requests.len() == from_blocking {
                self.release_finished(requests);
            }
            self.after_run(client, began);
            if self.session.close_after_reply {
                break;
            }
            if requests.is_empty() {
                self.session.batch_permit = None;
                self.batch_bytes = 0;
                self.wire.presence.set_in_doubt(false);
                poll_fn(|cx| Poll::Ready(self.send_replies(cx, closing))).await?;
            }
            if let Some(end) = self.wait_for_capacity().await? {
                return Ok(Some(end));
            }
        }
        Ok(None)
    }

    /// Frees the memory of a batch, except that of its remaining `requests`.
    #[inline]
    fn release_finished(&mut self, requests: &mut VecDeque<Parsed>) {
        if requests.capacity() > KEPT_COMMANDS_MAX {
            requests.shrink_to_fit();
        }
        self.batch_bytes = match requests.is_empty() {
            true => 0,
            false => requests.iter().map(Parsed::bytes).sum(),
        };
    }

    /// Publishes what the commands since `began` have changed and counted.
    #[inline]
    fn after_run(&mut self, client: &Client, began: Instant) {
        // In one write with the replies, so that a client finds them before it uses its cache again.
        self.wire.put_invalidations();
        self.follow_subscriptions();
        self.activity.set_protected(self.session.no_evict);
        self.resumed = now();
        let (took, ran_ns) = (self.resumed - began, client.take_ran_ns());
        if self.batches_until_busy > 0 && took >= BUSY_BATCH_TIME {
            self.batches_until_busy = 0;
        }
        client.update(|state| state.usage.take_batch(&mut self.session.usage, took, ran_ns));
    }

    /// Starts to write, unless more replies are about to follow.
    #[inline]
    fn send_replies(&mut self, cx: &mut Context<'_>, closing: &Closing<'_>) -> io::Result<()> {
        if !self.wire.input.is_empty() || self.wire.output.is_empty() || closing.is_cancelled() {
            return Ok(());
        }
        self.wire.write_now(cx)
    }

    /// Waits until `CLIENT PAUSE` lets a command pass. Returns false if the client is gone.
    async fn wait_out_pause(&mut self, client: &Client, request: &Parsed) -> bool {
        self.session.batch_permit = None;
        let passed =
            self.resp.clients.pause.pass(&*self.resp.front.service, &self.session, request);
        let has_stayed = tokio::select! {
            biased;
            _ = client.closing.run_until_cancelled(passed) => true,
            () = self.wire.closed() => false,
        };
        self.resumed = now();
        has_stayed
    }

    /// Tells the wire and the time-outs whether the connection receives pushes.
    #[inline]
    fn follow_subscriptions(&mut self) {
        self.wire.pushes = self.session.subscriptions.as_ref().map(|it| Arc::clone(&it.feed));
        self.activity.set_subscribed(self.wire.pushes.is_some());
    }

    /// Waits for the wire's next event or a change of the users, because a subscriber may never send a command.
    async fn next_subscribed(&mut self) -> io::Result<Event> {
        let (front, Session { subscriptions, login, .. }) = (&self.resp.front, &mut self.session);
        let next = self.wire.next(front.limits.resp.output_size_max);
        let Some(subscriptions) = subscriptions else { return next.await };
        subscriptions.check_rights(login, front.service.auth(), Some(&self.activity)).await;
        tokio::select! {
            biased;
            event = next => event,
            () = subscriptions.feed.users_changed() => Ok(Event::Drained),
        }
    }

    /// Messages that were published before a command come before its reply.
    async fn put_messages(&mut self) {
        let (front, Session { subscriptions, login, .. }) = (&self.resp.front, &mut self.session);
        let Some(subscriptions) = subscriptions else { return };
        let (user, bytes_max) = ((login, front.service.auth()), front.limits.resp.output_size_max);
        subscriptions.put_messages(user, &mut self.wire, bytes_max, Some(&self.activity)).await;
    }

    async fn renew_login(&mut self) {
        self.session.login.renew(self.resp.front.service.auth(), Some(&self.activity)).await;
    }

    /// Parses a short batch of the complete commands in the input, up to the first protocol error.
    #[inline]
    fn parse(&mut self, requests: &mut Vec<Parsed>) -> Option<ProtocolError> {
        self.batch_bytes = 0;
        let commands_max = self.resp.front.limits.resp.pipeline_commands_max;
        self.parse_into(requests, commands_max.min(BatchCost::SHORT_COMMANDS))
    }

    /// Adds the complete commands in the input to a batch, until the batch is full.
    fn parse_into(
        &mut self,
        requests: &mut Vec<Parsed>,
        commands_max: usize,
    ) -> Option<ProtocolError> {
        let limits = &self.resp.front.limits;
        let input_bytes = self.wire.input.len();
        if input_bytes > 0 && self.session.follow_limits(&self.resp.front) {
            self.parser.follow(limits.resp.command, &self.session.limits);
        }
        while !self.wire.input.is_empty()
            && requests.len() < commands_max
            && self.batch_bytes < TRANSACTION_BYTES_MAX
        {
            match self.parser.next(&mut self.wire.input.bytes) {
                Ok(Some(request)) => {
                    if requests.is_empty() {
                        // Guesses that the others are as long as the first.
                        let others =
                            self.wire.input.len() / (input_bytes - self.wire.input.len()).max(1);
                        requests.reserve_exact(1 + others.min(REQUESTS_RESERVED_MAX));
                    }
                    self.batch_bytes += request.bytes();
                    requests.push(request);
                }
                Ok(None) => break,
                Err(broken) => return Some(broken),
            }
        }
        None
    }

    /// Waits until the connection may hold more.
    #[inline]
    async fn wait_for_capacity(&mut self) -> io::Result<Option<Exit>> {
        let mut output_bytes_max = self.resp.front.limits.resp.output_size_max;
        if !self.session.login.is_current(self.resp.front.service.auth()) {
            self.renew_login().await;
        }
        if self.session.login.is_stranger() {
            // Or a few strangers that read no replies would use up the reply budget of all users.
            output_bytes_max = output_bytes_max.min(UNAUTHENTICATED_BYTES_MAX);
        } else if self.wire.backlog_budget.is_none() {
            self.wire.backlog_budget = Some(self.resp.budget.small.clone());
        }
        match self.has_large_input() {
            true => Box::pin(self.reserve_input()).await,
            false => heavy_polls::leave(),
        }
        loop {
            self.hold();
            let has_budget = self.activity.replies().has_capacity();
            let waiting = self.wire.output.len();
            if waiting <= output_bytes_max && (has_budget || waiting == 0) {
                return Ok(None);
            }
            self.session.batch_permit = None;
            self.wire.input.shrink();
            // If the shared budget is exhausted, drain the output completely.
            let bytes_max = if has_budget { output_bytes_max } else { 0 };
            let drained = async {
                match bytes_max {
                    0 => self.wire.drain().await.map(|()| Event::Drained),
                    bytes_max => self.wire.next(bytes_max).await,
                }
            };
            let closing = &self.session.registration.client.closing;
            if closing.run_until_cancelled(drained).await.transpose()?.is_none() {
                return Ok(Some(self.exit_reason()));
            }
            self.resumed = now();
        }
    }

    /// Reports the connection's buffer sizes. Returns false if the shared budget is exceeded.
    fn hold(&mut self) -> bool {
        let (wire, client) = (&self.wire, &self.session.registration.client);
        let (input, output) = (wire.input.len(), wire.output.len());
        let (arguments, queued) = (self.parser.held_bytes(), self.session.held_bytes());
        client.set_buffers(BufferSizes {
            input: input + wire.backlog_bytes(),
            input_free: wire.input.allocated_bytes() - input,
            arguments,
            queued,
            output,
            output_capacity: wire.output.held_bytes(),
        });
        let bytes =
            if self.spare.is_some() { 0 } else { input + arguments + queued + self.batch_bytes };
        if let Some(overdraft) = &mut self.session.overdraft
            && overdraft.is_repaid(bytes)
        {
            self.session.overdraft = None;
        }
        self.share.hold(bytes)
    }

    #[inline]
    fn set_busy(&mut self, busy: bool) {
        if busy != self.busy {
            self.busy = busy;
            if busy { self.activity.request_began() } else { self.activity.request_ended() }
        }
    }
}

#[cfg(test)]
mod tests;
