//! `PING`, `HELLO`, `AUTH`, `SELECT`, `READONLY`, as in a Redis without a password.

use bytes::Bytes;
use raftcache_core::codec::resp::encode::Protocol;
use raftcache_core::types::{Level, RespValue};

use super::client::set_name;
use crate::front::resp::action::Action;
use crate::front::resp::session::Session;
use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::redis::parse::printable;
use raftcache_core::redis::parse::{self, is, parse_i64, syntax_error};

/// The version of Redis whose behaviour clients may expect.
pub(super) const REDIS_VERSION: &str = "7.0.15";

pub(super) fn ping(args: &[Bytes]) -> RespValue {
    match args {
        [_] => RespValue::Simple("PONG"),
        [_, text] => RespValue::Bulk(text.clone()),
        _ => RespValue::error("ERR wrong number of arguments for 'ping' command"),
    }
}

/// `AUTH`, where no password is set.
pub(super) fn auth(args: &[Bytes]) -> RespValue {
    match args {
        [_, _] => RespValue::error(
            "ERR AUTH <password> called without any password configured for the default user. Are \
             you sure your configuration is correct?",
        ),
        [_, user, _] => login(user),
        _ => syntax_error(),
    }
}

/// The default user has every password; there is no other.
fn login(user: &Bytes) -> RespValue {
    match &user[..] {
        b"default" => RespValue::OK,
        _ => RespValue::error("WRONGPASS invalid username-password pair or user is disabled."),
    }
}

/// `SELECT database`, in a cluster at this level.
pub(super) fn select(args: &[Bytes], level: Level) -> Action {
    let database = args.get(1).ok_or_else(syntax_error).and_then(|arg| parse::database(arg));
    let allowed = database.and_then(|database| {
        level.allows(database.level()).map(|()| database).map_err(|error| error_reply(&error))
    });
    match allowed {
        Ok(database) => Action::Switch(Box::new(move |session| {
            session.select(database);
            RespValue::OK
        })),
        Err(error) => Action::Reply(error),
    }
}

/// `READONLY` and `READWRITE`.
pub(super) fn set_readonly(readonly: bool) -> Action {
    Action::Switch(Box::new(move |session| {
        session.readonly = readonly;
        session.registration.client.update(|state| state.readonly = readonly);
        RespValue::OK
    }))
}

/// `HELLO [version [AUTH user password] [SETNAME name]]`. Nothing changes if any part is wrong.
pub(super) fn hello(session: &mut Session, args: &[Bytes]) -> RespValue {
    let mut protocol = session.protocol;
    if let Some(version) = args.get(1) {
        protocol = match parse_i64(version) {
            Ok(2) => Protocol::Resp2,
            Ok(3) => Protocol::Resp3,
            Ok(_) => return RespValue::error("NOPROTO unsupported protocol version"),
            Err(_) => {
                return RespValue::error("ERR Protocol version is not an integer or out of range");
            }
        };
    }
    let mut rest = args.get(2..).unwrap_or_default();
    let mut name = None;
    loop {
        rest = match rest {
            [] => break,
            [arg, user, _password, after @ ..] if is(arg, "auth") => {
                if let error @ RespValue::Error(_) = login(user) {
                    return error;
                }
                after
            }
            [arg, given, after @ ..] if is(arg, "setname") => {
                name = Some(given);
                after
            }
            [arg, ..] => {
                let arg = printable(arg);
                return RespValue::error(format!("ERR Syntax error in HELLO option '{arg}'"));
            }
        };
    }
    if let Some(name) = name
        && let error @ RespValue::Error(_) = set_name(session, name)
    {
        return error;
    }
    session.protocol = protocol;
    session.registration.client.update(|state| state.protocol = protocol);
    let id = i64::try_from(session.registration.client.id).unwrap_or(i64::MAX);
    let pair = |key: &str, value| (RespValue::text(key), value);
    RespValue::Map(vec![
        pair("server", RespValue::text("redis")),
        pair("version", RespValue::text(REDIS_VERSION)),
        pair("proto", RespValue::Integer(protocol.number())),
        pair("id", RespValue::Integer(id)),
        pair("mode", RespValue::text("cluster")),
        pair("role", RespValue::text("master")),
        pair("modules", RespValue::Array(Vec::new())),
    ])
}
