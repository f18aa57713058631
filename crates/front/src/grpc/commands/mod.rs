//! The gRPC requests, one file a family: how each is validated and its response rendered.

mod counters;
mod expiry;
mod fills;
pub mod generic_call;
mod keys;
pub(super) mod locks;
pub mod scan;
mod strings;
pub mod transaction;

pub use pb::pipeline_request::Operation as PipelineOperation;
pub use pb::pipeline_response::Result as PipelineResult;
use raftcache_client::pb;
use raftcache_core::types::{CallerRequestId, Error, OperationKind, ShardAnswer, ShardOp};

use crate::FrontLimits;

/// A message that asks for one operation of one key.
pub trait KeyRequest: Sized {
    type Response;

    /// The kind of operation, also for an invalid request.
    fn kind(&self) -> OperationKind;

    /// The operation, and the identity under which it may be retried.
    ///
    /// # Errors
    /// `InvalidArgument` with the field and what is wrong with it.
    fn check(self, limits: &FrontLimits) -> CheckedOne;

    /// The answer as a message.
    ///
    /// # Errors
    /// `Internal` if it belongs to another operation.
    fn response(answer: ShardAnswer) -> Result<Self::Response, Error>;
}

/// An operation that was checked, and the identity under which it may be retried.
pub type CheckedOne = Result<(ShardOp, Option<CallerRequestId>), Error>;

/// Renders a shard's answer as the result of a pipeline operation.
pub type Renderer = fn(ShardAnswer) -> Result<PipelineResult, Error>;

macro_rules! read {
    ($limits:ident, $operation:ident: $($name:ident($message:ident) => $answered:ident,)+) => {
        match $operation {
            $(PipelineOperation::$name(message) => {
                let render: Renderer =
                    |answer| pb::$message::response(answer).map(PipelineResult::$answered);
                (message.kind(), message.check($limits), render)
            })+
        }
    };
}

/// Validates one operation of a pipeline or batch. Returns its kind, the operation and its renderer.
pub fn read(
    limits: &FrontLimits,
    operation: PipelineOperation,
) -> (OperationKind, CheckedOne, Renderer) {
    read! {
        limits, operation:
        Get(GetRequest) => Get,
        Set(SetRequest) => Set,
        Delete(DeleteRequest) => Delete,
        Inspect(InspectRequest) => Inspect,
        GetRange(GetRangeRequest) => Get,
        Expire(ExpireRequest) => Expire,
        Increment(IncrementRequest) => Increment,
        IncrementFloat(IncrementFloatRequest) => IncrementFloat,
        Append(AppendRequest) => Length,
        SetRange(SetRangeRequest) => Length,
        Lock(LockRequest) => Lock,
        Renew(RenewRequest) => Lock,
        Unlock(UnlockRequest) => Unlock,
        GetOrFill(GetOrFillRequest) => GetOrFill,
        Fill(FillRequest) => Set,
        ReleaseFill(ReleaseFillRequest) => ReleaseFill,
    }
}

macro_rules! same {
    ($from:expr, $operation:ident => $to:ident: $($variant:ident),+) => {
        match $from {
            $($operation::$variant(message) => Some($to::$variant(message)),)+
            #[allow(unreachable_patterns, reason = "one side may have no others")]
            _ => None,
        }
    };
}

/// Converts a batch operation to a pipeline operation.
pub fn of_batch(operation: pb::batch_operation::Operation) -> Option<PipelineOperation> {
    use pb::batch_operation::Operation as Wire;
    same!(
        operation, Wire => PipelineOperation: Get, Set, Delete, Expire, Increment, IncrementFloat, Append,
        GetRange, SetRange, Inspect, Lock, Renew, Unlock
    )
}

/// Converts a pipeline result to a batch result; `None` for operations that a batch does not have.
pub fn to_batch(answered: PipelineResult) -> Option<pb::batch_result::Result> {
    use pb::batch_result::Result as Wire;
    same!(
        answered, PipelineResult => Wire: Get, Set, Delete, Expire, Increment, IncrementFloat, Length,
        Inspect, Lock, Unlock, Failure
    )
}
