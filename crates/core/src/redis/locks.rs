//! `LOCK.ACQUIRE`, `LOCK.RENEW`, `LOCK.RELEASE`: the locks of gRPC, for Redis clients (docs/guide/locks.md).

use bytes::Bytes;

use super::blocking_command::BlockingCommand;
use super::error_reply::error_reply;
use super::parse::{is, key, parse_i64, syntax_error};
use super::plan::{Context, Plan, render};
use super::row::Row;
use super::row::access::READ_UPDATE;
use crate::types::limits::{LOCK_WAIT_MS_MAX, LOCKS_MAX};
use crate::types::{
    Command, Error, Lock, Renew, Reply, RespValue, ShardAnswer, TransactionStep, Unlock, Version,
};

pub(crate) const GROUP: &str = "lock";
/// The index of the keyword in a `LOCK.ACQUIRE` that waits.
pub(super) const WAIT_AT: usize = 4;

#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
    Row::typed("lock.acquire", -4, acquire).flags(&["write", "denyoom", "fast", "blocking"]).key(&[READ_UPDATE])
        .not_in_sequence()
        .about(GROUP, "Acquire or extend a lock, and return its fencing token")
        .note("Only raftcache has these [locks](../guide/locks.md#use-a-redis-client). `WAIT` needs \
            [level](../operate/upgrade.md#levels) 6."),
    Row::typed("lock.release", 4, release).flags(&["write", "fast"]).key(&[READ_UPDATE])
        .about(GROUP, "Release a lock")
        .note("Only raftcache has them."),
    Row::typed("lock.renew", 5, renew).flags(&["write", "fast"]).key(&[READ_UPDATE])
        .about(GROUP, "Give a lock a new time to live")
        .note("Only raftcache has them."),
];

/// `LOCK.ACQUIRE key owner ttl-ms [WAIT wait-ms]`, in the form that does not wait.
fn acquire(_: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    let (lock, _) = parse_acquire(args, context)?;
    Ok(Plan::one(TransactionStep::Write(Command::Lock(lock)), acquire_reply))
}

/// `None` if the command does not wait, or its row will refuse it.
pub(super) fn blocking_acquire(args: &[Bytes], context: &Context<'_>) -> Option<BlockingCommand> {
    let (lock, wait_ms) = parse_acquire(args, context).ok()?;
    (wait_ms > 0).then(|| BlockingCommand::of_lock(lock, wait_ms))
}

/// Returns the checked command, and how long it may wait.
fn parse_acquire(args: &[Bytes], context: &Context<'_>) -> Result<(Lock, u64), RespValue> {
    let wait_ms = match &args[WAIT_AT..] {
        [] => 0,
        [keyword, wait] if is(keyword, "wait") => milliseconds("wait", wait)?,
        _ => return Err(syntax_error()),
    };
    if wait_ms > LOCK_WAIT_MS_MAX {
        let allowed = format!("at most {LOCK_WAIT_MS_MAX} are allowed");
        return Err(RespValue::error(format!("ERR wait: {wait_ms} ms, {allowed}")));
    }
    let (key, owner) = (key(&args[1], context)?, args[2].clone());
    // The service knows how many there may be.
    let lock = Lock { key, owner, ttl_ms: milliseconds("ttl", &args[3])?, locks_max: LOCKS_MAX };
    Command::Lock(lock.clone()).check(context.limits).map_err(|error| error_reply(&error))?;
    Ok((lock, wait_ms))
}

/// The reply of `LOCK.ACQUIRE`: the fencing token, or nil.
pub fn acquire_reply(result: Result<ShardAnswer, Error>) -> RespValue {
    render::answer(result, |answer| match answer {
        // A RESP integer is signed. To saturate would repeat a token.
        ShardAnswer::Written(Reply::Locked { token: Version(token), .. }) => Some(
            i64::try_from(*token)
                .map_or_else(|_| RespValue::text(token.to_string()), RespValue::Integer),
        ),
        ShardAnswer::Written(Reply::LockHeld { .. } | Reply::NotHeld { .. }) => {
            Some(RespValue::Null)
        }
        _ => None,
    })
}

/// `LOCK.RENEW key owner token ttl-ms`.
fn renew(_: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    let (key, owner) = (key(&args[1], context)?, args[2].clone());
    let renew =
        Renew { key, owner, token: token(&args[3])?, ttl_ms: milliseconds("ttl", &args[4])? };
    Plan::checked(TransactionStep::Write(Command::Renew(renew)), was_holder, context)
}

/// `LOCK.RELEASE key owner token`.
fn release(_: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    let (key, owner) = (key(&args[1], context)?, args[2].clone());
    let unlock = Unlock { key, owner, token: token(&args[3])? };
    Plan::checked(TransactionStep::Write(Command::Unlock(unlock)), was_holder, context)
}

/// 1 if the caller held the lock under its token, else 0.
fn was_holder(result: Result<ShardAnswer, Error>) -> RespValue {
    render::answer(result, |answer| match answer {
        ShardAnswer::Written(Reply::Locked { .. } | Reply::Deleted { .. }) => {
            Some(RespValue::Integer(1))
        }
        ShardAnswer::Written(Reply::NotHeld { .. }) => Some(RespValue::Integer(0)),
        _ => None,
    })
}

fn milliseconds(field: &str, arg: &[u8]) -> Result<u64, RespValue> {
    u64::try_from(parse_i64(arg)?)
        .map_err(|_| RespValue::error(format!("ERR {field}: is negative")))
}

fn token(arg: &[u8]) -> Result<Version, RespValue> {
    let number = str::from_utf8(arg).ok().and_then(|text| text.parse().ok());
    number.map(Version).ok_or_else(|| RespValue::error("ERR token: is no unsigned 64-bit integer"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Deadline;

    #[test]
    fn a_token_above_the_range_of_an_integer_keeps_its_digits() {
        let reply = |number| {
            let locked = Reply::Locked { token: Version(number), deadline: Deadline::new(1, None) };
            acquire_reply(Ok(ShardAnswer::Written(locked)))
        };
        assert_eq!(reply(7), RespValue::Integer(7));
        assert_eq!(reply(u64::MAX), RespValue::text("18446744073709551615"));
        assert_eq!(token(b"18446744073709551615"), Ok(Version(u64::MAX)));
    }
}
