//! A connection waits for room before it takes more input, and TCP holds the rest (INV-10).

use std::future::poll_fn;
use std::io;
use std::task::Poll;

use raftcache_base::runtime::clock::now;
use raftcache_core::codec::resp::parse::{Parsed, ProtocolError};
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::RespValue;
use raftcache_core::types::limits::UNAUTHENTICATED_BYTES_MAX;
use raftcache_service::{BatchCost, BatchPermit};

use super::RespConnection;
use super::ending::Exit;
use crate::resp::shared::Resp;
use crate::safeguards::FrontSafeguards as _;

impl RespConnection {
    /// The cost of the batch that begins with `requests`.
    #[inline]
    pub(super) fn first_cost(&self, requests: &[Parsed]) -> BatchCost {
        match self.may_continue(requests) {
            true => BatchCost::UNKNOWN,
            false => self.cost(requests),
        }
    }

    /// Whether more commands may have arrived than `parse` has taken.
    #[inline]
    fn may_continue(&self, requests: &[Parsed]) -> bool {
        self.wire.input.was_filled || requests.len() == BatchCost::SHORT_COMMANDS
    }

    #[inline]
    fn cost(&self, requests: &[Parsed]) -> BatchCost {
        let mut commands = requests.len();
        let mut bytes = self.batch_bytes;
        match &self.session.queue {
            Some(queue) if requests.iter().any(is_exec) => {
                commands += queue.requests.len();
                bytes += queue.bytes;
            }
            // A queued command writes nothing yet.
            Some(_) => bytes = bytes.min(BatchCost::ORDINARY_BYTES_MAX),
            None => {}
        }
        let mut arguments = 0;
        for request in requests {
            if let Parsed::Arguments(args) = request {
                arguments += args.len();
            }
        }
        BatchCost::new(commands, arguments, bytes)
    }

    /// Admits and fills the batch that begins with `requests`. One that turns out to be large waits again, as such.
    #[inline]
    pub(super) async fn admit_batch(
        &mut self,
        resp: &Resp,
        first_cost: BatchCost,
        requests: &mut Vec<Parsed>,
        broken: &mut Option<ProtocolError>,
    ) -> io::Result<()> {
        self.take_permit(resp, first_cost).await?;
        if broken.is_some() || !self.may_continue(requests) {
            return Ok(());
        }
        *broken = self.fill_batch(requests).await;
        let cost = self.cost(requests);
        if cost == BatchCost::LARGE {
            self.session.batch_permit = None;
            return Box::pin(self.take_permit(resp, cost)).await;
        }
        if let Some(permit) = &mut self.session.batch_permit {
            permit.lower_cost(cost);
        }
        Ok(())
    }

    /// A closing connection may get no permit.
    #[inline]
    async fn take_permit(&mut self, resp: &Resp, cost: BatchCost) -> io::Result<()> {
        let client = &self.session.registration.client;
        if cost >= BatchCost::UNKNOWN && !std::mem::replace(&mut self.is_in_long_pipeline, true) {
            client.update(|state| state.is_in_long_pipeline = true);
        }
        // The replies of batches in flight may need spare memory. Large commands leave some of it, unless one overdraws.
        let may_wait =
            self.spare.as_ref().is_none_or(|held| cost == BatchCost::LARGE && !held.overdraws());
        let queue = resp.front.service.batch_queue().filter(|_| may_wait);
        let Some(queue) = queue.filter(|_| !is_disabled(Safeguard::BatchQueue)) else {
            return Ok(());
        };
        self.session.batch_permit = queue.try_enter(cost);
        if self.session.batch_permit.is_some() {
            return Ok(());
        }
        self.hold();
        let began = now();
        let _wait = resp.metrics.waits.begin("batches");
        let entered =
            self.session.registration.client.closing.run_until_cancelled(queue.enter(cost));
        self.session.batch_permit = Box::pin(self.wire.wait_for(entered)).await?;
        self.resumed = now();
        // The service does not know how long ago the batch arrived.
        let (presence, node) = (&self.wire.presence, &resp.metrics.interruptions);
        let is_behind_outage =
            node.has_outage_held_up(began) && !is_disabled(Safeguard::DoubtBehindOutage);
        if is_behind_outage || presence.unchecked(node, began, self.resumed).is_some() {
            presence.set_in_doubt(true);
        }
        Ok(())
    }

    /// Adds the further commands that have arrived to an admitted batch, up to the first protocol error.
    #[inline]
    pub(super) async fn fill_batch(&mut self, requests: &mut Vec<Parsed>) -> Option<ProtocolError> {
        let share =
            self.session.batch_permit.as_ref().map_or(usize::MAX, BatchPermit::commands_max);
        let commands_max = share.min(self.resp.front.limits.resp.pipeline_commands_max);
        let mut broken = self.parse_into(requests, commands_max);
        if broken.is_none() {
            broken = poll_fn(|cx| Poll::Ready(self.read_ahead(cx, requests, commands_max))).await;
        }
        broken
    }

    /// Waits until a partial command or an open transaction may grow. Ends the connection of a client that begins a long
    /// command before it has authenticated.
    #[inline]
    pub(super) async fn admit_partial(&mut self, resp: &Resp) -> io::Result<Option<Exit>> {
        if self.parser.announced_bytes().max(self.wire.input.len()) > UNAUTHENTICATED_BYTES_MAX {
            self.renew_login().await;
            if let Some(RespValue::Error(text)) = self.session.login.refusal() {
                return Ok(Some(Exit::Refused(format!(
                    "{text} (before AUTH, a command may have {UNAUTHENTICATED_BYTES_MAX} bytes)"
                ))));
            }
        }
        if !self.hold() && self.session.overdraft.is_none() {
            Box::pin(self.wait_for_buffers(resp)).await?;
        }
        Ok(None)
    }

    /// Also returns if the connection closes.
    async fn wait_for_buffers(&mut self, resp: &Resp) -> io::Result<()> {
        let class = self.activity.sender_class(self.announced_bytes());
        // The client is neither idle nor stalled: the node keeps it waiting.
        self.set_busy(true);
        self.activity.set_partial_request(false);
        let _wait = resp.metrics.waits.begin("resp_buffers");
        let closing = &self.session.registration.client.closing;
        let room = closing.run_until_cancelled(resp.budget.wait_for_room(&self.share, class));
        self.session.overdraft = self.wire.wait_for(room).await?.flatten();
        self.resumed = now();
        Ok(())
    }
}

fn is_exec(request: &Parsed) -> bool {
    matches!(request, Parsed::Arguments(args) if args[0].eq_ignore_ascii_case(b"exec"))
}
