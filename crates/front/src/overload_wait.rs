//! Lets a call wait at the node while full queues refuse it.
//!
//! An application's pool of callers is no overload, even if its large values fill a queue: a refusal would only turn
//! latency into errors. So a few calls wait, as Redis clients do, and only further ones are refused at once.
//!
//! A gRPC library makes at most five attempts, and the node's pushback replaces its backoff (gRFC A6). So a busy second
//! would use up the attempts of a call that has 30 s. Its later attempts therefore have more room, of their own. So has a
//! watch, because all watches of a node that has died start again at once.

use std::time::Duration;

use raftcache_base::byte_budget::{ByteBudget, ReservedBytes};
use raftcache_base::reply_budget::ReplyBudget;
use raftcache_base::runtime::backoff::Backoff;
use raftcache_base::runtime::clock::now;
use raftcache_core::types::error::RETRY_AFTER;
use raftcache_core::types::limits::{MESSAGE_BYTES_MAX, ORDINARY_ENTRY_STEPS_MAX};
use raftcache_core::types::{Error, OperationKind, Outcome, RetryRule, TransactionStep};
use raftcache_service::{Operation, Response};

use crate::front_end::{Checked, FrontEnd, RequestContext};
use crate::retry_hint::keeps_short_hint;

/// The task and the stream of a waiting call.
const CALL_BYTES: usize = 8 << 10;
/// Memory of the calls of a front end that wait by each rule (INV-8). Further calls get their refusal.
const FEW_BYTES_MAX: usize = 16 << 20;
const MANY_BYTES_MAX: usize = 4_096 * CALL_BYTES;
const FEW_CALLS_MAX: usize = 512;
const BACKOFF: Backoff = Backoff::new(RETRY_AFTER, Duration::from_secs(1));
const HOLDER_BACKOFF: Backoff = Backoff::new(RETRY_AFTER, RETRY_AFTER);

/// Whether a call waits while full queues refuse it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WaitRule {
    /// Its connection or its client repeats it.
    Never,
    AmongFew,
    AmongMany,
}

impl WaitRule {
    /// A call that may wait keeps a copy of its steps, which a large request must not pay for at its first attempt.
    pub(crate) fn covers(self, operation: &Operation) -> bool {
        match self {
            WaitRule::Never => false,
            WaitRule::AmongFew => {
                operation.weight() <= ORDINARY_ENTRY_STEPS_MAX
                    && operation.payload_bytes() <= MESSAGE_BYTES_MAX
            }
            WaitRule::AmongMany => true,
        }
    }
}

/// The memory of the waiting calls of a front end.
#[derive(Debug)]
pub(crate) struct WaitingCalls {
    few: ByteBudget,
    many: ByteBudget,
}

impl Default for WaitingCalls {
    fn default() -> Self {
        WaitingCalls { few: ByteBudget::new(FEW_BYTES_MAX), many: ByteBudget::new(MANY_BYTES_MAX) }
    }
}

impl WaitingCalls {
    fn admit(&self, rule: WaitRule, request_bytes: usize) -> Option<ReservedBytes> {
        let (budget, bytes_min) = match rule {
            WaitRule::Never => return None,
            WaitRule::AmongFew => (&self.few, FEW_BYTES_MAX / FEW_CALLS_MAX),
            WaitRule::AmongMany => (&self.many, 0),
        };
        let mut memory = budget.reservation();
        memory.try_grow(bytes_min.max(CALL_BYTES + request_bytes)).then_some(memory)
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
    memory: Option<ReservedBytes>,
}

impl<'a> OverloadWait<'a> {
    pub(crate) fn new(front: &'a FrontEnd, request_bytes: usize) -> Self {
        OverloadWait { calls: &front.waiting_calls, backoff: BACKOFF, request_bytes, memory: None }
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
        if self.memory.is_none() {
            self.memory = Some(self.calls.admit(call.wait_rule, self.request_bytes).ok_or(error)?);
        }
        tokio::time::sleep(pause).await;
        call.arrived = now();
        Ok(())
    }
}

/// Runs the operation again after each refusal by a full queue, while its deadline allows. Each run checks the rights, and
/// counts as a request, as a retry by the client would.
pub(crate) async fn run(
    front: &FrontEnd,
    kind: OperationKind,
    checked: Checked,
    mut call: RequestContext<'_>,
    budget: &ReplyBudget,
) -> Result<Response, Error> {
    let operation = &checked.0;
    let bytes = operation.payload_bytes() + operation.weight() * size_of::<TransactionStep>();
    let backoff = if keeps_short_hint(operation) { HOLDER_BACKOFF } else { BACKOFF };
    let mut wait = OverloadWait { backoff, ..OverloadWait::new(front, bytes) };
    loop {
        let error = match front.run_from(now(), kind, Ok(checked.clone()), call, budget).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        wait.pause(error, &mut call).await?;
    }
}
