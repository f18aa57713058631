//! `Inspect` and `Delete`.

use raftcache_client::pb;
use raftcache_core::types::{
    Answer, Command, Condition, Delete, Error, Inspect, OperationKind, Query, Reply, ShardAnswer,
    ShardOp, ValueKind,
};

use super::{CheckedOne, KeyRequest};
use crate::FrontLimits;
use crate::grpc::fields::{
    condition, consistency, entry, freshness_message, key_of, request_id, ttl_of_ms, version,
};
use crate::validate::invalid;

impl KeyRequest for pb::InspectRequest {
    type Response = pb::InspectResponse;

    fn kind(&self) -> OperationKind {
        OperationKind::Inspect
    }

    fn check(self, limits: &FrontLimits) -> CheckedOne {
        let key = key_of!(limits, inspect_request, self.key_form);
        let consistency = consistency(self.consistency, self.max_staleness)?;
        Ok((ShardOp::Read { query: Query::Inspect(Inspect { key }), consistency }, None))
    }

    fn response(answer: ShardAnswer) -> Result<pb::InspectResponse, Error> {
        let ShardAnswer::Read { answer: Answer::Meta(meta), freshness } = answer else {
            return Err(ShardAnswer::mismatch());
        };
        let freshness = Some(freshness_message(freshness));
        let Some(meta) = meta else {
            return Ok(pb::InspectResponse { freshness, ..pb::InspectResponse::default() });
        };
        Ok(pb::InspectResponse {
            found: true,
            version: meta.version.0,
            value_length: meta.value_bytes,
            text: meta.kind == ValueKind::Text,
            ttl: meta.ttl_ms.map(ttl_of_ms),
            expire_at_ms: meta.deadline.wall_ms().unwrap_or(0),
            freshness,
        })
    }
}

impl KeyRequest for pb::DeleteRequest {
    type Response = pb::DeleteResponse;

    fn kind(&self) -> OperationKind {
        if self.return_old { OperationKind::GetDelete } else { OperationKind::Delete }
    }

    /// `if_absent` is refused: it could never delete anything.
    fn check(self, limits: &FrontLimits) -> CheckedOne {
        let key = key_of!(limits, delete_request, self.key_form);
        let condition = condition(self.condition)?;
        if condition == Condition::IfAbsent {
            return Err(invalid("condition.if_absent", "is not allowed for Delete"));
        }
        let delete = Delete { key, condition };
        let command =
            if self.return_old { Command::GetDelete(delete) } else { Command::Delete(delete) };
        Ok((command.into(), request_id(self.request_id)?))
    }

    fn response(answer: ShardAnswer) -> Result<pb::DeleteResponse, Error> {
        let ShardAnswer::Written(reply) = answer else { return Err(ShardAnswer::mismatch()) };
        Ok(match reply {
            Reply::Deleted { version } => {
                pb::DeleteResponse { found: true, applied: true, version: version.0, old: None }
            }
            Reply::DeletedWithValue(found) => pb::DeleteResponse {
                found: true,
                applied: true,
                version: found.version.0,
                old: Some(entry(*found)),
            },
            Reply::NotSwapped { current } => pb::DeleteResponse {
                found: current.is_some(),
                applied: false,
                version: version(current.as_ref().map(|found| found.version)),
                old: current.map(|found| entry(*found)),
            },
            Reply::NotFound => pb::DeleteResponse::default(),
            Reply::ConditionFailed { current } => pb::DeleteResponse {
                found: current.is_some(),
                applied: false,
                version: version(current),
                old: None,
            },
            _ => return Err(ShardAnswer::mismatch()),
        })
    }
}
