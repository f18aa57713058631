//! Lets a call wait at the node while full queues refuse it.
//!
//! A gRPC library makes at most five attempts, and the node's pushback replaces its backoff (gRFC A6). So a busy second
//! would use up the attempts of a call that has 30 s. Its later attempts wait instead, as Redis clients do.
//! A watch waits from its first attempt on, because all watches of a node that has died start again at once.

use std::time::Duration;

use raftcache_base::byte_budget::ReservedBytes;
use raftcache_base::reply_budget::ReplyBudget;
use raftcache_base::runtime::backoff::Backoff;
use raftcache_base::runtime::clock::now;
use raftcache_core::types::error::RETRY_AFTER;
use raftcache_core::types::{Error, OperationKind, Outcome, RetryRule};
use raftcache_service::Response;

use crate::front_end::{Checked, FrontEnd, RequestContext};

/// Memory of the waiting calls of a front end (INV-8). Further calls get their refusal.
pub(crate) const WAITING_BYTES_MAX: usize = 32 << 20;
/// The task and the stream of a waiting call. So at most 4,096 wait.
const CALL_BYTES: usize = 8 << 10;
const BACKOFF: Backoff = Backoff::new(RETRY_AFTER, Duration::from_secs(1));

fn is_full_queue(error: &Error) -> bool {
    error.outcome() == Outcome::Rejected && error.reason.retry_rule() == Some(RetryRule::AfterPause)
}

/// The pauses of one call.
pub(crate) struct OverloadWait {
    backoff: Backoff,
    memory: ReservedBytes,
    request_bytes: usize,
}

impl OverloadWait {
    pub(crate) fn new(front: &FrontEnd, request_bytes: usize) -> Self {
        OverloadWait { backoff: BACKOFF, memory: front.waiting_calls.reservation(), request_bytes }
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
        let waits = is_full_queue(&error)
            && now() + 2 * pause < call.deadline
            && (self.memory.bytes() > 0 || self.memory.try_grow(CALL_BYTES + self.request_bytes));
        if !waits {
            return Err(error);
        }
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
