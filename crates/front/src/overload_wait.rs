//! Lets a call wait at the node while full queues refuse it.
//!
//! A gRPC library makes at most five attempts, and the node's pushback replaces its backoff (gRFC A6). So a busy second
//! would use up the attempts of a call that has 30 s. Its later attempts wait instead, as Redis clients do.

use std::time::Duration;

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

/// Runs the operation again after each refusal by a full queue, while its deadline allows. Each run checks the rights.
pub(crate) async fn run(
    front: &FrontEnd,
    kind: OperationKind,
    checked: Result<Checked, Error>,
    mut call: RequestContext<'_>,
    budget: &ReplyBudget,
) -> Result<Response, Error> {
    let bytes = checked.as_ref().map_or(0, |(operation, _)| operation.payload_bytes());
    let (mut backoff, mut memory) = (BACKOFF, front.waiting_calls.reservation());
    loop {
        let result = front.run_from(now(), kind, checked.clone(), call, budget).await;
        let pause = backoff.spread(rand::random());
        let waits = result.as_ref().is_err_and(is_full_queue)
            && now() + 2 * pause < call.deadline
            && (memory.bytes() > 0 || memory.try_grow(CALL_BYTES + bytes));
        if !waits {
            return result;
        }
        tokio::time::sleep(pause).await;
        call.arrived = now();
    }
}
