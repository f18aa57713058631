//! One Redis connection: its read, execute and write loop.
//!
//! The loop reads the commands that have arrived, at most `resp.pipeline_commands_max`. It executes them as one batch
//! ([`super::pipeline`]) while it writes earlier replies. It stops reading once `resp.output_size_max` bytes of
//! replies are unsent, so neither a slow client nor a pipeline of a million commands makes the node hold more.

mod closing;
mod input_buffer;
mod large_input;
pub(super) mod push_feed;
mod read_ahead;
mod reset_probe;
mod sentinel_client;
pub(super) mod wire;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::spare_memory::LargeRequestReservation;
use raftcache_core::codec::resp::parse::{Parsed, Parser, ProtocolError};
use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::types::Reason;
use raftcache_core::types::RespValue;
use raftcache_core::types::limits::{TRANSACTION_BYTES_MAX, UNAUTHENTICATED_BYTES_MAX};

use self::closing::Closing;
use self::wire::{Event, Wire};
use super::action::Action;
use super::budget::ReservedBuffers;
use super::clients::{BufferSizes, Client, Endpoints};
use super::pipeline::Pipeline;
use super::pipeline::reply_sink::ReplySink as _;
use super::sentinel::data_clients::SentinelDataPermit;
use super::session::Session;
use super::shared::{Resp, RespPortKind};
use super::{dispatch, server};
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
    /// Bytes of the batch of commands being executed.
    batch_bytes: usize,
    /// The state last reported to `activity`: whether a command is executing, or a reply is unsent.
    busy: bool,
    sentinel_permit: Option<SentinelDataPermit>,
}

/// How long a refused connection is still read: its client may never stop sending.
const REFUSED_LINGER: Duration = Duration::from_secs(1);

/// Most commands that get memory before they are parsed.
const REQUESTS_RESERVED_MAX: usize = 128;

/// Why a connection ends.
enum Exit {
    /// All replies are sent.
    Done,
    /// A protocol error or an exceeded limit, with the error reply.
    Refused(String),
    /// The node is stopping, or sends its Sentinel clients to another node.
    Stopped,
    /// `CLIENT KILL`: no more replies are sent, unless a pop's is among them.
    Killed,
}

impl RespConnection {
    pub(super) fn new(resp: Arc<Resp>, socket: Connection, peer: SocketAddr) -> Self {
        let activity = socket.handle().0;
        let mut parser = Parser::new(resp.front.limits.resp.command);
        let endpoints = Endpoints { peer, local: socket.local_address(), fd: socket.descriptor() };
        let registration = resp.clients.add(endpoints, &resp.cancel);
        let session = Session::new(registration, &resp.front);
        parser.follow(resp.front.limits.resp.command, &session.limits);
        let share = resp.budget.reservation();
        let wire = Wire::new(socket, Arc::clone(&session.registration.client));
        RespConnection {
            resp,
            activity,
            wire,
            parser,
            session,
            share,
            spare: None,
            batch_bytes: 0,
            busy: false,
            sentinel_permit: None,
        }
    }

    /// For the Sentinel port, which has its own loop.
    pub(super) fn into_parts(self) -> (Arc<Resp>, Session, Wire, Arc<Activity>) {
        (self.resp, self.session, self.wire, self.activity)
    }

    /// Serves the client until it leaves, breaks the protocol, or the front end closes.
    pub(super) async fn serve(mut self) {
        let task = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
        self.session.registration.client.invalidations.wake_on_push(&task);
        let end = self.work().await;
        self.sentinel_permit = None;
        self.session.tracking = None;
        self.session.subscriptions = None;
        self.follow_subscriptions();
        let end = match end {
            // Sentinel clients move when their connection ends, but pass a refusal to the application.
            Ok(Exit::Stopped) if self.resp.kind == RespPortKind::SentinelData => {
                self.set_busy(true);
                Ok(Exit::Stopped)
            }
            Ok(Exit::Stopped) => self.refuse_the_rest().await,
            end => end,
        };
        if let Ok(end) = end {
            let limits = &self.resp.front.limits;
            let timeout = match end {
                Exit::Refused(text) => {
                    self.wire.output.put(RespValue::error(text), self.session.protocol);
                    Some(REFUSED_LINGER)
                }
                // Replies may be in transit, and further input must not reset the connection.
                Exit::Done if self.busy => Some(limits.clients.stall_timeout),
                Exit::Stopped if self.busy => Some(limits.shutdown.quiet),
                Exit::Done | Exit::Stopped => None,
                Exit::Killed if self.session.has_unsent_pop => Some(REFUSED_LINGER),
                Exit::Killed => return self.set_busy(false),
            };
            // Closing fails if the client is gone.
            if self.wire.close().await.is_ok()
                && let Some(timeout) = timeout
            {
                // Release the budget of the sent replies before lingering.
                self.hold();
                self.wire.linger(timeout).await;
            }
        }
        self.set_busy(false);
    }

    async fn work(&mut self) -> io::Result<Exit> {
        let resp = Arc::clone(&self.resp);
        let output_bytes_max = resp.front.limits.resp.output_size_max;
        let client = Arc::clone(&self.session.registration.client);
        let mut closing = Closing::new(&client.closing);
        let when_idle = self.sentinel_permit.as_ref().map(|permit| permit.close_when_idle.clone());
        let mut when_idle = when_idle.as_ref().map(Closing::new);
        // From the second round on, buffered input has waited for its own client, not for the node.
        let mut since = now();
        loop {
            if client.closing.is_cancelled() {
                return Ok(self.exit_reason());
            }
            let (mut requests, mut broken) = self.parse();
            if requests.is_empty() {
                if let Some(broken) = broken {
                    return Ok(Exit::Refused(broken.reply()));
                }
                if self.wire.output.is_empty() {
                    self.session.has_unsent_pop = false;
                    self.set_busy(false);
                }
                let partial = !(self.parser.is_between_requests() && self.wire.input.is_empty());
                if partial && let Some(exit) = self.limit_stranger().await {
                    return Ok(exit);
                }
                // An open transaction that holds spare memory may not stall either.
                self.activity.set_partial_request(partial || self.spare.is_some());
                let event = match (&self.session.subscriptions, &mut when_idle) {
                    (None, Some(when_idle)) if !partial && !self.busy => {
                        let next = pin!(self.wire.next(output_bytes_max));
                        match closing.run(pin!(when_idle.run(next))).await {
                            Some(None) => return Ok(Exit::Stopped),
                            event => event.flatten(),
                        }
                    }
                    (None, _) => closing.run(pin!(self.wire.next(output_bytes_max))).await,
                    _ => closing.run(Box::pin(self.next_subscribed()).as_mut()).await,
                };
                match event.transpose()? {
                    None => return Ok(self.exit_reason()),
                    Some(Event::End) => return Ok(Exit::Done),
                    Some(Event::Read | Event::Drained) => since = self.activity.read_at(),
                }
                if let Some(end) = self.wait_for_capacity().await? {
                    return Ok(end);
                }
                continue;
            }
            self.activity.set_partial_request(false);
            self.set_busy(true);
            if self.wire.input.was_filled && broken.is_none() {
                broken = poll_fn(|cx| Poll::Ready(self.read_ahead(cx, &mut requests))).await;
            }
            let end = self.answer(&resp, &client, requests.into(), &mut since).await?;
            self.batch_bytes = 0;
            if let Some(end) = end {
                return Ok(end);
            }
            if let Some(broken) = broken {
                return Ok(Exit::Refused(broken.reply()));
            }
            if self.session.close_after_reply {
                return Ok(Exit::Done);
            }
        }
    }

    /// Executes a batch of commands, and sets `since` to the time of the last reply.
    async fn answer(
        &mut self,
        resp: &Resp,
        client: &Client,
        mut requests: VecDeque<Parsed>,
        since: &mut Instant,
    ) -> io::Result<Option<Exit>> {
        let (clients, received) = (&resp.clients, now());
        self.session.registration.received(requests.len(), received);
        // The time, until something was waited for.
        let mut time = Some(received);
        let from_blocking = self.wire.input.detach_blocking(&mut requests);
        while let Some(first) = requests.front() {
            let mut behind = VecDeque::new();
            if clients.pause.is_on() && !client.closing.is_cancelled() {
                let waiting = time.take().unwrap_or_else(now);
                if !self.wait_out_pause(client, first).await {
                    return self.wire.check().map(|()| Some(Exit::Killed));
                }
                if now() > waiting {
                    // Time spent paused is not queueing delay.
                    *since = now();
                }
                // During a pause, commands are checked one by one.
                behind = requests.split_off(1);
            } else if (1..requests.len()).contains(&from_blocking) {
                // The memory of the earlier commands is released before the wait.
                behind = requests.split_off(requests.len() - from_blocking);
            }
            if self.session.subscriptions.is_some() {
                Box::pin(self.put_messages()).await;
                (time, *since) = (None, now());
            }
            if client.closing.is_cancelled() {
                requests.extend(behind);
                return Ok(Some(Box::pin(self.exit_before(requests)).await));
            }
            let (began, activity) = (time.take().unwrap_or_else(now), Some(&*self.activity));
            let waited = began.saturating_duration_since(self.activity.read_at().max(*since));
            let (session, wire) = (&mut self.session, &mut self.wire);
            Pipeline::new(resp, session, wire, activity, waited).run(&mut requests).await;
            if self.session.publish_errors() && self.should_fail_over() {
                return Ok(Some(Exit::Killed));
            }
            self.wire.check()?;
            // In one write with the replies, so that a client finds them before it uses its cache again.
            self.wire.put_invalidations();
            self.follow_subscriptions();
            self.activity.set_protected(self.session.no_evict);
            requests.extend(behind);
            if requests.len() == from_blocking {
                requests.shrink_to_fit();
                self.batch_bytes = requests.iter().map(Parsed::bytes).sum();
            }
            *since = now();
            self.session.usage.took(*since - began);
            client.update(|state| state.usage.take(&mut self.session.usage));
            if self.session.close_after_reply {
                break;
            }
            if requests.is_empty() {
                self.send_replies(client).await?;
            }
            if let Some(end) = self.wait_for_capacity().await? {
                return Ok(Some(end));
            }
        }
        Ok(None)
    }

    /// Starts to write, unless more replies are about to follow.
    async fn send_replies(&mut self, client: &Client) -> io::Result<()> {
        if !self.wire.input.is_empty()
            || self.wire.output.is_empty()
            || client.closing.is_cancelled()
        {
            return Ok(());
        }
        poll_fn(|cx| Poll::Ready(self.wire.write_now(cx))).await
    }

    /// Waits until `CLIENT PAUSE` lets a command pass. Returns false if the client is gone.
    async fn wait_out_pause(&mut self, client: &Client, request: &Parsed) -> bool {
        let passed =
            self.resp.clients.pause.pass(&*self.resp.front.service, &self.session, request);
        tokio::select! {
            biased;
            _ = client.closing.run_until_cancelled(passed) => true,
            () = self.wire.closed() => false,
        }
    }

    /// Tells the wire and the time-outs whether the connection receives pushes.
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

    /// Ends the connection of a client that begins a long command before it has authenticated.
    async fn limit_stranger(&mut self) -> Option<Exit> {
        if self.parser.announced_bytes().max(self.wire.input.len()) <= UNAUTHENTICATED_BYTES_MAX {
            return None;
        }
        self.renew_login().await;
        let RespValue::Error(text) = self.session.login.refusal()? else { return None };
        Some(Exit::Refused(format!(
            "{text} (before AUTH, a command may have {UNAUTHENTICATED_BYTES_MAX} bytes)"
        )))
    }

    /// Ends a closing connection whose `requests` have not run.
    async fn exit_before(&mut self, requests: VecDeque<Parsed>) -> Exit {
        if self.resp.cancel.is_cancelled() && self.resp.kind != RespPortKind::SentinelData {
            self.refuse_all(requests).await;
        }
        self.exit_reason()
    }

    /// Why the server closes the connection.
    fn exit_reason(&self) -> Exit {
        if self.resp.cancel.is_cancelled() {
            Exit::Stopped
        } else if self.session.registration.client.inspect(|state| state.is_draining) {
            // A client that missed the reply to an applied write would send it again.
            Exit::Done
        } else {
            Exit::Killed
        }
    }

    /// At shutdown, refuses the commands that the client has sent or is sending, so that it knows that none was
    /// applied. A client may still ask for the slots before it moves to another node. Returns once the client is
    /// silent for `shutdown.quiet`.
    async fn refuse_the_rest(&mut self) -> io::Result<Exit> {
        let limits = self.resp.front.limits;
        let (mut notified, opened) = (false, now() + limits.shutdown.quiet);
        loop {
            let (requests, broken) = self.parse();
            let silent = requests.is_empty();
            notified |= Box::pin(self.refuse_all(requests)).await || (!silent && now() >= opened);
            if notified {
                self.set_busy(true);
            }
            if let Some(broken) = broken {
                return Ok(Exit::Refused(broken.reply()));
            }
            let between = self.parser.is_between_requests() && self.wire.input.is_empty();
            if silent && notified && between {
                return Ok(Exit::Stopped);
            }
            let next = self.wire.next(limits.resp.output_size_max);
            let event = tokio::time::timeout(limits.shutdown.quiet, next).await.ok().transpose()?;
            if event == Some(Event::End) || (event.is_none() && self.wire.output.is_empty()) {
                return Ok(Exit::Stopped);
            }
            if let Some(end) = self.wait_for_capacity().await? {
                return Ok(end);
            }
        }
    }

    /// At shutdown, refuses data commands and answers the others, which client libraries send when they connect and
    /// before they move to another node. Returns true if a command was refused.
    async fn refuse_all(&mut self, requests: impl IntoIterator<Item = Parsed>) -> bool {
        let mut refused = false;
        for request in requests {
            self.renew_login().await;
            let silent = self.session.begin();
            let action = dispatch::dispatch(&self.resp, &mut self.session, &request);
            self.session.end_burst();
            let reply = match action {
                Action::Reply(reply) => reply,
                Action::Switch(switch) => switch(&mut self.session),
                Action::Info(args) => server::info(&self.resp, &args).await,
                Action::LogIn(credentials, then) if !refused => {
                    let logged_in = self
                        .session
                        .login
                        .log_in(self.resp.front.service.auth(), *credentials)
                        .await;
                    refused = logged_in.is_err();
                    logged_in.map_or_else(|error| error_reply(&error), |()| then(&mut self.session))
                }
                Action::LogIn(..)
                | Action::Acl(..)
                | Action::Configure(_)
                | Action::ResetStatistics
                | Action::Plan(..)
                | Action::Block(..)
                | Action::Watch(_)
                | Action::Exec
                | Action::PubSub(_)
                | Action::Wait(..)
                | Action::Sleep(_) => {
                    refused = true;
                    // Commands after a refused `EXEC` must not be queued.
                    self.session.queue = None;
                    error_reply(&Reason::Stopping.into())
                }
            };
            if !silent {
                self.wire.output.put(reply, self.session.protocol);
            }
            self.session.end();
        }
        refused
    }

    /// Parses the complete commands in the input, up to the first protocol error.
    fn parse(&mut self) -> (Vec<Parsed>, Option<ProtocolError>) {
        let mut requests = Vec::new();
        self.batch_bytes = 0;
        let broken = self.parse_into(&mut requests);
        (requests, broken)
    }

    /// Adds the complete commands in the input to a batch, until the batch is full.
    fn parse_into(&mut self, requests: &mut Vec<Parsed>) -> Option<ProtocolError> {
        let limits = &self.resp.front.limits;
        let input_bytes = self.wire.input.len();
        if input_bytes > 0 && self.session.follow_limits(&self.resp.front) {
            self.parser.follow(limits.resp.command, &self.session.limits);
        }
        while requests.len() < limits.resp.pipeline_commands_max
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
    async fn wait_for_capacity(&mut self) -> io::Result<Option<Exit>> {
        let mut output_bytes_max = self.resp.front.limits.resp.output_size_max;
        self.renew_login().await;
        if self.session.login.is_stranger() {
            // Or a few strangers that read no replies would use up the reply budget of all users.
            output_bytes_max = output_bytes_max.min(UNAUTHENTICATED_BYTES_MAX);
        }
        match self.has_large_input() {
            true => Box::pin(self.reserve_input()).await,
            false => heavy_polls::leave(),
        }
        loop {
            let within = self.hold();
            let has_budget = within && self.activity.replies().has_capacity();
            let waiting = self.wire.output.len();
            if waiting == 0 && !within && !self.parser.is_between_requests() {
                return Ok(Some(self.refuse()));
            }
            if waiting <= output_bytes_max && (has_budget || waiting == 0) {
                return Ok(None);
            }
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
            match closing.run_until_cancelled(drained).await.transpose()? {
                Some(_) => {}
                // Send the finished replies before the node stops. `clients.stall_timeout` bounds the wait.
                None if self.resp.cancel.is_cancelled() => {
                    self.activity.set_subscribed(false);
                    self.wire.drain().await?;
                }
                None => return Ok(Some(self.exit_reason())),
            }
        }
    }

    /// Refuses a partial command that exceeds the shared buffer budget.
    fn refuse(&self) -> Exit {
        self.resp.metrics.refused.with_label_values(&["resp_buffers"]).inc();
        let (what, limit) = self.share.exceeded_limit();
        Exit::Refused(format!("TRYAGAIN {what} is at its limit of {limit}"))
    }

    /// Reports the connection's buffer sizes. Returns false if the shared budget is exceeded.
    fn hold(&mut self) -> bool {
        let (wire, client) = (&self.wire, &self.session.registration.client);
        let (input, output) = (wire.input.len(), wire.output.len());
        let (arguments, queued) = (self.parser.held_bytes(), self.session.held_bytes());
        client.set_buffers(BufferSizes {
            input,
            input_free: wire.input.allocated_bytes() - input,
            arguments,
            queued,
            output,
            output_capacity: wire.output.held_bytes(),
        });
        let bytes = input + arguments + queued + self.batch_bytes;
        self.share.hold(if self.spare.is_some() { 0 } else { bytes })
    }

    fn set_busy(&mut self, busy: bool) {
        if busy != self.busy {
            self.busy = busy;
            if busy { self.activity.request_began() } else { self.activity.request_ended() }
        }
    }
}
