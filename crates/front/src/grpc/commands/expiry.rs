//! `Expire`: sets or removes a key's deadline, or touches the key.

use raftcache_client::pb;
use raftcache_core::types::{
    Command, Error, Expire, ExpireCondition, Expiry, OperationKind, Reply, ShardAnswer,
};

use super::{CheckedOne, KeyRequest};
use crate::FrontLimits;
use crate::grpc::fields::{duration, entry, key_of, request_id, version};
use crate::validate::{self, invalid};

impl KeyRequest for pb::ExpireRequest {
    type Response = pb::ExpireResponse;

    fn kind(&self) -> OperationKind {
        if self.return_value { OperationKind::GetExpire } else { OperationKind::Expire }
    }

    fn check(self, limits: &FrontLimits) -> CheckedOne {
        let key = key_of!(limits, expire_request, self.key_form);
        let expiry = expiry(limits, self.expiry)?;
        let expire = Expire { key, expiry, condition: condition(self.when)? };
        let command =
            if self.return_value { Command::GetExpire(expire) } else { Command::Expire(expire) };
        Ok((command.into(), request_id(self.request_id)?))
    }

    fn response(answer: ShardAnswer) -> Result<pb::ExpireResponse, Error> {
        let ShardAnswer::Written(reply) = answer else { return Err(ShardAnswer::mismatch()) };
        let applied =
            pb::ExpireResponse { found: true, applied: true, ..pb::ExpireResponse::default() };
        Ok(match reply {
            Reply::NotFound => pb::ExpireResponse::default(),
            Reply::ConditionFailed { current } => pb::ExpireResponse {
                found: current.is_some(),
                version: version(current),
                ..pb::ExpireResponse::default()
            },
            Reply::Expires { version, deadline } => pb::ExpireResponse {
                version: version.0,
                expire_at_ms: deadline.wall_ms().unwrap_or(0),
                ..applied
            },
            Reply::Deleted { version } => {
                pb::ExpireResponse { deleted: true, version: version.0, ..applied }
            }
            Reply::ExpiresWithValue(found) => pb::ExpireResponse {
                version: found.version.0,
                value: Some(entry(*found)),
                ..applied
            },
            Reply::DeletedWithValue(found) => pb::ExpireResponse {
                deleted: true,
                version: found.version.0,
                value: Some(entry(*found)),
                ..applied
            },
            _ => return Err(ShardAnswer::mismatch()),
        })
    }
}

fn expiry(
    limits: &FrontLimits,
    expiry: Option<pb::expire_request::Expiry>,
) -> Result<Expiry, Error> {
    use pb::expire_request::Expiry as Wire;
    Ok(match expiry {
        Some(Wire::Ttl(ttl)) => match duration("ttl", ttl)? {
            none if none.is_zero() => Expiry::AfterMs(0),
            ttl => Expiry::AfterMs(validate::ttl_ms(limits, ttl)?),
        },
        Some(Wire::ExpireAtMs(at_ms)) => Expiry::AtMs(validate::expire_at_ms(at_ms)?),
        Some(Wire::Persist(true)) => Expiry::Never,
        Some(Wire::Touch(true)) => Expiry::Keep,
        Some(Wire::Persist(false)) => return Err(invalid("persist", "must be true")),
        Some(Wire::Touch(false)) => return Err(invalid("touch", "must be true")),
        None => {
            let problem = "is missing; one of ttl, expire_at_ms, persist, touch is allowed";
            return Err(invalid("expiry", problem));
        }
    })
}

fn condition(when: i32) -> Result<ExpireCondition, Error> {
    use pb::expire_request::When;
    Ok(match When::try_from(when) {
        Ok(When::Always) => ExpireCondition::Always,
        Ok(When::IfNone) => ExpireCondition::IfNone,
        Ok(When::IfSome) => ExpireCondition::IfSome,
        Ok(When::IfLater) => ExpireCondition::IfLater,
        Ok(When::IfEarlier) => ExpireCondition::IfEarlier,
        Ok(When::IfSomeAndEarlier) => ExpireCondition::IfSomeAndEarlier,
        Err(_) => {
            return Err(invalid("when", format!("{when} is unknown; 0 to 5 are allowed")));
        }
    })
}
