//! Lets a call wait at the node while full queues refuse it.
//!
//! A pool of a few hundred callers is no overload, even if its large values fill a queue: refusing it would only turn
//! latency into errors. So the first `FEW_CALLS` wait, as Redis clients do, and only further ones are refused at once.
//!
//! A gRPC library makes at most five attempts, and the node's pushback replaces its backoff (gRFC A6). So a busy second
//! would use up the attempts of a call that has 30 s. Its later attempts therefore wait beyond that number. So does a
//! watch, because all watches of a node that has died start again at once.

use std::time::Duration;

use raftcache_base::byte_budget::{ByteBudget, ReservedBytes};
use raftcache_base::reply_budget::ReplyBudget;
use raftcache_base::runtime::backoff::Backoff;
use raftcache_base::runtime::clock::now;
use raftcache_core::types::error::RETRY_AFTER;
use raftcache_core::types::{Error, OperationKind, Outcome, RetryRule};
use raftcache_service::Response;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::front_end::{Checked, FrontEnd, RequestContext};

/// Memory of the waiting calls of a front end (INV-8). Further calls get their refusal.
const WAITING_BYTES_MAX: usize = 32 << 20;
/// The task and the stream of a waiting call. So at most 4,096 wait.
const CALL_BYTES: usize = 8 << 10;
const FEW_CALLS: usize = 512;
const BACKOFF: Backoff = Backoff::new(RETRY_AFTER, Duration::from_secs(1));

/// Whether a call waits while full queues refuse it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WaitRule {
    /// Its connection or its client repeats it.
    Never,
    AmongFew,
    /// As long as the waiting calls have memory.
    Always,
}

/// The bounds on the waiting calls of a front end.
#[derive(Debug)]
pub(crate) struct WaitingCalls {
    pub(crate) memory: ByteBudget,
    few: Semaphore,
}

impl Default for WaitingCalls {
    fn default() -> Self {
        WaitingCalls { memory: ByteBudget::new(WAITING_BYTES_MAX), few: Semaphore::new(FEW_CALLS) }
    }
}

fn is_full_queue(error: &Error) -> bool {
    error.outcome() == Outcome::Rejected && error.reason.retry_rule() == Some(RetryRule::AfterPause)
}

/// The pauses of one call.
pub(crate) struct OverloadWait<'a> {
    calls: &'a WaitingCalls,
    backoff: Backoff,
    request_bytes: usize,
    /// From the first pause on.
    place: Option<(ReservedBytes, Option<SemaphorePermit<'a>>)>,
}

impl<'a> OverloadWait<'a> {
    pub(crate) fn new(front: &'a FrontEnd, request_bytes: usize) -> Self {
        OverloadWait { calls: &front.waiting_calls, backoff: BACKOFF, request_bytes, place: None }
    }

    fn find_place(&self, rule: WaitRule) -> Option<(ReservedBytes, Option<SemaphorePermit<'a>>)> {
        let permit = match rule {
            WaitRule::Never => return None,
            WaitRule::AmongFew => Some(self.calls.few.try_acquire().ok()?),
            WaitRule::Always => None,
        };
        let mut memory = self.calls.memory.reservation();
        memory.try_grow(CALL_BYTES + self.request_bytes).then_some((memory, permit))
    }

    /// Pauses after a refusal by a full queue, if the deadline allows. The call then arrives again.
    ///
    /// # Errors
    /// `error`, if the call must not run again.
    pub(crate) async fn pause(
        &mut self,
        error: Error,
        call: &mut RequestContext<'_>,
    ) -> Result<(), Error> {
        let pause = self.backoff.spread(rand::random());
        if !is_full_queue(&error) || now() + 2 * pause >= call.deadline {
            return Err(error);
        }
        let place = self.place.take().or_else(|| self.find_place(call.wait_rule));
        self.place = Some(place.ok_or(error)?);
        tokio::time::sleep(pause).await;
        call.arrived = now();
        Ok(())
    }
}

/// Runs the operation again after each refusal by a full queue, while its deadline allows. Each run checks the rights.
pub(crate) async fn run(
    front: &FrontEnd,
    kind: OperationKind,
    checked: Result<Checked, Error>,
    mut call: RequestContext<'_>,
    budget: &ReplyBudget,
) -> Result<Response, Error> {
    let bytes = checked.as_ref().map_or(0, |(operation, _)| operation.payload_bytes());
    let mut wait = OverloadWait::new(front, bytes);
    loop {
        let error = match front.run_from(now(), kind, checked.clone(), call, budget).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        wait.pause(error, &mut call).await?;
    }
}
