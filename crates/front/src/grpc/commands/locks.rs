//! Locks.

use bytes::Bytes;
use raftcache_client::pb;
use raftcache_core::types::limits::{
    LOCK_OWNER_BYTES_MAX, LOCK_TTL_MS_MAX, LOCK_WAIT_MS_MAX, LOCKS_MAX,
};
use raftcache_core::types::{
    CallerRequestId, Command, Error, Lock, OperationKind, Renew, Reply, ShardAnswer, Unlock,
    Version,
};

use super::{CheckedOne, KeyRequest};
use crate::FrontLimits;
use crate::grpc::fields::{duration, key_of, request_id, token, ttl_of_ms, version};
use crate::validate::{self, invalid};

/// Returns the command, the milliseconds that it may wait, and its request id.
pub(in crate::grpc) fn check_lock(
    message: pb::LockRequest,
    limits: &FrontLimits,
) -> Result<(Lock, u64, Option<CallerRequestId>), Error> {
    let key = key_of!(limits, lock_request, message.key_form);
    let (owner, ttl_ms) = (owner(message.owner)?, lock_ttl_ms(message.ttl)?);
    let wait_ms = validate::millis_up(duration("wait", message.wait.unwrap_or_default())?);
    if wait_ms > LOCK_WAIT_MS_MAX {
        return Err(invalid(
            "wait",
            format!("is {wait_ms} ms; at most {LOCK_WAIT_MS_MAX} are allowed"),
        ));
    }
    // The service knows how many there may be.
    let lock = Lock { key, owner, ttl_ms, locks_max: LOCKS_MAX };
    Ok((lock, wait_ms, request_id(message.request_id)?))
}

impl KeyRequest for pb::LockRequest {
    type Response = pb::LockResponse;

    fn kind(&self) -> OperationKind {
        OperationKind::Lock
    }

    fn check(self, limits: &FrontLimits) -> CheckedOne {
        match check_lock(self, limits)? {
            (lock, 0, request_id) => Ok((Command::Lock(lock).into(), request_id)),
            _ => Err(invalid("wait", "is not allowed in Batch or Pipeline; call Lock")),
        }
    }

    fn response(answer: ShardAnswer) -> Result<pb::LockResponse, Error> {
        let ShardAnswer::Written(reply) = answer else { return Err(ShardAnswer::mismatch()) };
        Ok(match reply {
            Reply::Locked { token, deadline } => pb::LockResponse {
                held: true,
                token: token.0,
                expire_at_ms: deadline.wall_ms().unwrap_or(0),
                held_by_other_for: None,
            },
            Reply::LockHeld { token, ttl_ms } => pb::LockResponse {
                token: token.0,
                held_by_other_for: Some(ttl_of_ms(ttl_ms)),
                ..pb::LockResponse::default()
            },
            Reply::NotHeld { current } => {
                pb::LockResponse { token: version(current), ..pb::LockResponse::default() }
            }
            _ => return Err(ShardAnswer::mismatch()),
        })
    }
}

impl KeyRequest for pb::RenewRequest {
    type Response = pb::LockResponse;

    fn kind(&self) -> OperationKind {
        OperationKind::Renew
    }

    fn check(self, limits: &FrontLimits) -> CheckedOne {
        let key = key_of!(limits, renew_request, self.key_form);
        let (owner, ttl_ms) = (owner(self.owner)?, lock_ttl_ms(self.ttl)?);
        let token = Version(token(self.token)?);
        let renew = Command::Renew(Renew { key, owner, token, ttl_ms });
        Ok((renew.into(), request_id(self.request_id)?))
    }

    fn response(answer: ShardAnswer) -> Result<pb::LockResponse, Error> {
        pb::LockRequest::response(answer)
    }
}

impl KeyRequest for pb::UnlockRequest {
    type Response = pb::UnlockResponse;

    fn kind(&self) -> OperationKind {
        OperationKind::Unlock
    }

    fn check(self, limits: &FrontLimits) -> CheckedOne {
        let key = key_of!(limits, unlock_request, self.key_form);
        let token = Version(token(self.token)?);
        let unlock = Command::Unlock(Unlock { key, owner: owner(self.owner)?, token });
        Ok((unlock.into(), request_id(self.request_id)?))
    }

    fn response(answer: ShardAnswer) -> Result<pb::UnlockResponse, Error> {
        match answer {
            ShardAnswer::Written(Reply::Deleted { .. }) => {
                Ok(pb::UnlockResponse { unlocked: true, current_token: 0 })
            }
            ShardAnswer::Written(Reply::NotHeld { current }) => {
                Ok(pb::UnlockResponse { unlocked: false, current_token: version(current) })
            }
            _ => Err(ShardAnswer::mismatch()),
        }
    }
}

fn owner(owner: Bytes) -> Result<Bytes, Error> {
    match owner.len() {
        1..=LOCK_OWNER_BYTES_MAX => Ok(owner),
        n => {
            let allowed = format!("1 to {LOCK_OWNER_BYTES_MAX} are allowed");
            Err(invalid("owner", format!("has {n} bytes; {allowed}")))
        }
    }
}

fn lock_ttl_ms(ttl: Option<pb::Ttl>) -> Result<u64, Error> {
    let ttl = ttl.ok_or_else(|| invalid("ttl", "is missing"))?;
    match validate::millis_up(duration("ttl", ttl)?) {
        ttl_ms @ 1..=LOCK_TTL_MS_MAX => Ok(ttl_ms),
        ttl_ms => {
            let allowed = format!("1 to {LOCK_TTL_MS_MAX} are allowed");
            Err(invalid("ttl", format!("is {ttl_ms} ms; {allowed}")))
        }
    }
}
