//! The request that all front ends build, and the context that follows it to its shards.
//!
//! The service validates the operation of a [`Request`] (`check`). The other fields become a `Caller`, whose default
//! deadline may grow (`deadlines`). The values of the answer are charged to that caller's budget (`reply_sizes`).

pub(crate) mod check;
pub(crate) mod deadlines;
pub(crate) mod reply_sizes;

use std::sync::Arc;

use raftcache_base::caller::delivery::Recipient;
use raftcache_base::caller::presence::ClientPresence;
use raftcache_base::reply_budget::ReplyBudget;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
pub use raftcache_core::types::request::{
    KeysRequest, Multi, MultiKind, Operation, Response, ScanRequest, ShardSpan,
};
use raftcache_core::types::{CallerRequestId, Error, Reason, Resource, RetryRule, ShardAnswer};

use crate::safeguards::ServiceSafeguards as _;

pub(crate) type StepResult = Result<ShardAnswer, Error>;

/// One operation of a client.
#[derive(Clone, Debug)]
pub struct Request {
    pub operation: Operation,
    /// The id under which the caller may retry. Without one, the node uses its own for internal retries.
    pub request_id: Option<CallerRequestId>,
    /// The earliest arrival time that the front end knows; the time since counts as queue delay.
    pub arrived: Instant,
    /// When the caller stops waiting.
    pub deadline: Instant,
    /// Seconds that the service may add to `deadline`, for a large request or long work; 0 if the caller has set it.
    pub extension_s: u16,
    pub span: ShardSpan,
    /// The trace id that logs carry on every node; 0 if the request is not traced.
    pub trace: u128,
    /// A Redis client waits where other callers are refused (INV-10).
    pub is_redis: bool,
    /// Set if the reply may hold popped elements.
    pub recipient: Option<Arc<Recipient>>,
    /// The budget that the response is charged to.
    pub budget: ReplyBudget,
}

impl Request {
    /// A request of the node itself, which arrives now.
    pub(crate) fn internal(operation: Operation, deadline: Instant) -> Self {
        Request {
            operation,
            request_id: None,
            arrived: now(),
            deadline,
            extension_s: 0,
            span: ShardSpan::default(),
            trace: 0,
            is_redis: false,
            recipient: None,
            budget: ReplyBudget::default(),
        }
    }
}

/// The caller's context of an operation.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    /// The caller's id. The parts of one request that go to different groups share it.
    pub(crate) request_id: Option<CallerRequestId>,
    /// The part number: the position of the part's first operation in the request. Groups remember each part
    /// separately.
    pub(crate) part: u16,
    pub(crate) deadline: Instant,
    /// See `Request::extension_s`.
    pub(crate) extension_s: u16,
    pub(crate) span: ShardSpan,
    pub(crate) trace: u128,
    /// See `Request::is_redis`.
    pub(crate) is_redis: bool,
    /// Set if the answer may hold popped elements.
    pub(crate) recipient: Option<Arc<Recipient>>,
    /// The budget that the answer is charged to.
    pub(crate) budget: ReplyBudget,
    /// A recovery and the node's own commands reach a shard that is closed to clients.
    pub(crate) reaches_closed: bool,
}

impl Caller {
    /// The context of the node's own operations.
    pub(crate) fn internal(deadline: Instant) -> Self {
        let (budget, span) = (ReplyBudget::default(), ShardSpan::Needed);
        Caller {
            request_id: None,
            part: 0,
            deadline,
            extension_s: 0,
            span,
            trace: 0,
            is_redis: false,
            recipient: None,
            budget,
            reaches_closed: true,
        }
    }

    /// Whether the client still waits; `None` for the node's own operations.
    #[inline]
    pub(crate) fn presence(&self) -> Option<&ClientPresence> {
        Some(&self.budget.connection()?.client)
    }

    /// The resource for which this caller waits, instead of getting `error`.
    pub(crate) fn awaited_resource(&self, error: &Error) -> Option<Resource> {
        let Reason::ResourceExhausted { what, .. } = error.reason else { return None };
        let waits = match what.retry_rule() {
            RetryRule::AfterPause | RetryRule::WithoutGrowth => {
                self.is_redis && !is_disabled(Safeguard::RefusalsRetried)
            }
            RetryRule::WithReplyBudget => {
                self.budget.is_queueing() && !is_disabled(Safeguard::RepliesWait)
            }
            // `Attempts` retries the second for every caller.
            RetryRule::Return | RetryRule::AfterAcknowledgement => false,
        };
        waits.then_some(what)
    }
}
