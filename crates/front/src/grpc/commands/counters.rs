//! `Increment` and `IncrementFloat`.

use raftcache_client::pb;
use raftcache_core::types::{
    Command, Error, Increment, IncrementFloat, OperationKind, Reply, ShardAnswer,
};

use super::{CheckedOne, KeyRequest};
use crate::FrontLimits;
use crate::grpc::fields::{key_of, request_id};

impl KeyRequest for pb::IncrementRequest {
    type Response = pb::IncrementResponse;

    fn kind(&self) -> OperationKind {
        OperationKind::Increment
    }

    fn check(self, limits: &FrontLimits) -> CheckedOne {
        let key = key_of!(limits, increment_request, self.key_form);
        let increment = Command::Increment(Increment { key, delta: self.delta, new_ttl_ms: None });
        Ok((increment.into(), request_id(self.request_id)?))
    }

    fn response(answer: ShardAnswer) -> Result<pb::IncrementResponse, Error> {
        match answer {
            ShardAnswer::Written(Reply::Integer { version, value }) => {
                Ok(pb::IncrementResponse { value, version: version.0 })
            }
            _ => Err(ShardAnswer::mismatch()),
        }
    }
}

impl KeyRequest for pb::IncrementFloatRequest {
    type Response = pb::IncrementFloatResponse;

    fn kind(&self) -> OperationKind {
        OperationKind::IncrementFloat
    }

    /// Whether the delta is a number is seen when it is applied.
    fn check(self, limits: &FrontLimits) -> CheckedOne {
        let key = key_of!(limits, increment_float_request, self.key_form);
        let increment = IncrementFloat { key, delta: self.delta.into(), new_ttl_ms: None };
        let command = Command::IncrementFloat(increment);
        // An idempotency key encodes the command before the service checks it.
        command.check(&limits.commands)?;
        Ok((command.into(), request_id(self.request_id)?))
    }

    fn response(answer: ShardAnswer) -> Result<pb::IncrementFloatResponse, Error> {
        match answer {
            ShardAnswer::Written(Reply::Float { version, text }) => {
                Ok(pb::IncrementFloatResponse { value: text.into(), version: version.0 })
            }
            _ => Err(ShardAnswer::mismatch()),
        }
    }
}
