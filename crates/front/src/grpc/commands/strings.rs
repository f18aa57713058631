//! `Get`, `GetRange`, `Set`, `Append` and `SetRange`.

use raftcache_client::pb;
use raftcache_core::types::{
    Answer, Append, Command, Error, Expiry, Found, Get, GetRange, OperationKind, Query, Reply, Set,
    SetRange, ShardAnswer, ShardOp,
};

use super::{CheckedOne, KeyRequest};
use crate::grpc::fields::{
    condition, consistency, duration, entry, freshness_message, key_of, request_id, ttl_of_ms,
    value_form, value_of, version,
};
use crate::{FrontLimits, validate};

impl KeyRequest for pb::GetRequest {
    type Response = pb::GetResponse;

    fn kind(&self) -> OperationKind {
        OperationKind::Get
    }

    fn check(self, limits: &FrontLimits) -> CheckedOne {
        let key = key_of!(limits, get_request, self.key_form);
        let consistency = consistency(self.consistency, self.max_staleness)?;
        Ok((ShardOp::Read { query: Query::Get(Get { key }), consistency }, None))
    }

    fn response(answer: ShardAnswer) -> Result<pb::GetResponse, Error> {
        let ShardAnswer::Read { answer: Answer::Value(found), freshness } = answer else {
            return Err(ShardAnswer::mismatch());
        };
        let freshness = Some(freshness_message(freshness));
        let Some(Found { value, version, ttl_ms }) = found else {
            return Ok(pb::GetResponse { freshness, ..pb::GetResponse::default() });
        };
        Ok(pb::GetResponse {
            found: true,
            value_form: Some(value_form(value)),
            version: version.0,
            ttl: ttl_ms.map(ttl_of_ms),
            freshness,
        })
    }
}

impl KeyRequest for pb::GetRangeRequest {
    type Response = pb::GetResponse;

    fn kind(&self) -> OperationKind {
        OperationKind::GetRange
    }

    fn check(self, limits: &FrontLimits) -> CheckedOne {
        let key = key_of!(limits, get_range_request, self.key_form);
        let consistency = consistency(self.consistency, self.max_staleness)?;
        let query = Query::GetRange(GetRange { key, start: self.start, end: self.end });
        Ok((ShardOp::Read { query, consistency }, None))
    }

    fn response(answer: ShardAnswer) -> Result<pb::GetResponse, Error> {
        pb::GetRequest::response(answer)
    }
}

impl KeyRequest for pb::SetRequest {
    type Response = pb::SetResponse;

    fn kind(&self) -> OperationKind {
        if self.return_old { OperationKind::GetSet } else { OperationKind::Set }
    }

    fn check(self, limits: &FrontLimits) -> CheckedOne {
        use pb::set_request::Expiry as Wire;
        let key = key_of!(limits, set_request, self.key_form);
        let value = value_of!(limits, set_request, self.value_form);
        let expiry = match self.expiry {
            None | Some(Wire::KeepTtl(false)) => Expiry::Never,
            Some(Wire::KeepTtl(true)) => Expiry::Keep,
            Some(Wire::Ttl(ttl)) => {
                Expiry::AfterMs(validate::ttl_ms(limits, duration("ttl", ttl)?)?)
            }
            Some(Wire::ExpireAtMs(at_ms)) => Expiry::AtMs(validate::expire_at_ms(at_ms)?),
        };
        let set = Set::new(key, value, expiry, condition(self.condition)?);
        let command = if self.return_old { Command::GetSet(set) } else { Command::Set(set) };
        Ok((command.into(), request_id(self.request_id)?))
    }

    fn response(answer: ShardAnswer) -> Result<pb::SetResponse, Error> {
        let ShardAnswer::Written(reply) = answer else { return Err(ShardAnswer::mismatch()) };
        Ok(match reply {
            Reply::Set { version, .. } => {
                pb::SetResponse { applied: true, version: version.0, old: None }
            }
            Reply::Swapped { version, old } => {
                let old = old.map(|old| entry(*old));
                pb::SetResponse { applied: true, version: version.0, old }
            }
            Reply::NotSwapped { current } => pb::SetResponse {
                applied: false,
                version: version(current.as_ref().map(|found| found.version)),
                old: current.map(|found| entry(*found)),
            },
            Reply::ConditionFailed { current } => {
                pb::SetResponse { applied: false, version: version(current), old: None }
            }
            _ => return Err(ShardAnswer::mismatch()),
        })
    }
}

impl KeyRequest for pb::AppendRequest {
    type Response = pb::LengthResponse;

    fn kind(&self) -> OperationKind {
        OperationKind::Append
    }

    fn check(self, limits: &FrontLimits) -> CheckedOne {
        let key = key_of!(limits, append_request, self.key_form);
        let value = value_of!(limits, append_request, self.value_form);
        let append = Command::Append(Append { key, value, new_ttl_ms: None });
        Ok((append.into(), request_id(self.request_id)?))
    }

    fn response(answer: ShardAnswer) -> Result<pb::LengthResponse, Error> {
        match answer {
            ShardAnswer::Written(Reply::Length { version, value_bytes }) => {
                Ok(pb::LengthResponse { length: value_bytes, version: version.0 })
            }
            ShardAnswer::Written(Reply::NotFound) => Ok(pb::LengthResponse::default()),
            _ => Err(ShardAnswer::mismatch()),
        }
    }
}

impl KeyRequest for pb::SetRangeRequest {
    type Response = pb::LengthResponse;

    fn kind(&self) -> OperationKind {
        OperationKind::SetRange
    }

    fn check(self, limits: &FrontLimits) -> CheckedOne {
        let key = key_of!(limits, set_range_request, self.key_form);
        let value = value_of!(limits, set_range_request, self.value_form);
        let range =
            Command::SetRange(SetRange { key, offset: self.offset, value, new_ttl_ms: None });
        Ok((range.into(), request_id(self.request_id)?))
    }

    fn response(answer: ShardAnswer) -> Result<pb::LengthResponse, Error> {
        pb::AppendRequest::response(answer)
    }
}
