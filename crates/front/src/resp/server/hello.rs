//! `PING`, `HELLO`, `AUTH`, `SELECT` and `READONLY`.

use bytes::Bytes;
use raftcache_base::auth::{Authenticator, Credentials, DEFAULT_USER};
use raftcache_core::codec::resp::encode::Protocol;
use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::redis::modules::module_list;
use raftcache_core::redis::parse::printable;
use raftcache_core::redis::parse::{self, is, parse_i64, syntax_error};
use raftcache_core::types::RespValue;

use super::client::set_name;
use crate::publishing::count_reply;
use crate::resp::action::Action;
use crate::resp::session::Session;

/// The highest version of Redis whose commands are served. Redis 8.0 includes search and time series.
pub(in crate::resp) const REDIS_VERSION: &str = "7.4.0";

pub(in crate::resp) fn ping(is_in_subscribed_mode: bool, args: &[Bytes]) -> RespValue {
    match args {
        [_] | [_, _] if is_in_subscribed_mode => {
            let text = args.get(1).cloned().unwrap_or_default();
            RespValue::Array(vec![RespValue::text("pong"), RespValue::Bulk(text)])
        }
        [_] => RespValue::Simple("PONG"),
        [_, text] => RespValue::Bulk(text.clone()),
        _ => RespValue::error("ERR wrong number of arguments for 'ping' command"),
    }
}

/// `AUTH [user] password`.
pub(super) fn auth(auth: &Authenticator, session: &Session, args: &[Bytes]) -> Action {
    if let Err(error) = auth.check_address(session.registration.client.address()) {
        return Action::Reply(error_reply(&error));
    }
    let default = DEFAULT_USER.as_bytes();
    let credentials = match credentials(args) {
        _ if args.len() == 2 && auth.user(default).is_some_and(|user| user.is_open()) => {
            return Action::error(
                "ERR AUTH <password> called without any password configured for the default user. Are \
                 you sure your configuration is correct?",
            );
        }
        Some(credentials) => credentials,
        None => return Action::Reply(syntax_error()),
    };
    Action::LogIn(Box::new(credentials), Box::new(|_| RespValue::OK))
}

/// The arguments of `AUTH`.
pub(in crate::resp) fn credentials(args: &[Bytes]) -> Option<Credentials> {
    match args {
        [_, password] => Some(Credentials::password(DEFAULT_USER.as_bytes(), password)),
        [_, user, password] => Some(Credentials::password(user, password)),
        _ => None,
    }
}

/// `SELECT database`.
pub(super) fn select(args: &[Bytes]) -> Action {
    match args.get(1).ok_or_else(syntax_error).and_then(|arg| parse::database(arg)) {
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

pub(in crate::resp) struct HelloOptions {
    pub(in crate::resp) protocol: Protocol,
    pub(in crate::resp) name: Option<Bytes>,
    pub(in crate::resp) credentials: Option<Box<Credentials>>,
}

impl HelloOptions {
    pub(in crate::resp) fn parse(
        mut protocol: Protocol,
        args: &[Bytes],
    ) -> Result<Self, RespValue> {
        if let Some(version) = args.get(1) {
            protocol = match parse_i64(version) {
                Ok(2) => Protocol::Resp2,
                Ok(3) => Protocol::Resp3,
                Ok(_) => return Err(RespValue::error("NOPROTO unsupported protocol version")),
                Err(_) => {
                    return Err(RespValue::error(
                        "ERR Protocol version is not an integer or out of range",
                    ));
                }
            };
        }
        let mut rest = args.get(2..).unwrap_or_default();
        let (mut name, mut credentials) = (None, None);
        loop {
            rest = match rest {
                [] => break,
                [arg, user, password, after @ ..] if is(arg, "auth") => {
                    credentials = Some(Box::new(Credentials::password(user, password)));
                    after
                }
                [arg, given, after @ ..] if is(arg, "setname") => {
                    name = Some(given.clone());
                    after
                }
                [arg, ..] => {
                    let arg = printable(arg);
                    return Err(RespValue::error(format!(
                        "ERR Syntax error in HELLO option '{arg}'"
                    )));
                }
            };
        }
        Ok(HelloOptions { protocol, name, credentials })
    }
}

/// `HELLO [version [AUTH user password] [SETNAME name]]`. After an error, protocol and name are unchanged.
pub(super) fn hello(
    session: &mut Session,
    args: &[Bytes],
    mode: &'static str,
    role: &'static str,
) -> Action {
    let HelloOptions { protocol, name, credentials } =
        match HelloOptions::parse(session.protocol, args) {
            Ok(options) => options,
            Err(error) => return Action::Reply(error),
        };
    match credentials {
        Some(credentials) => Action::LogIn(
            credentials,
            Box::new(move |session| greet(session, protocol, name, mode, Some(role))),
        ),
        None => Action::Reply(
            session
                .login
                .refusal()
                .unwrap_or_else(|| greet(session, protocol, name, mode, Some(role))),
        ),
    }
}

/// Applies the options of `HELLO`, and returns its reply. A Sentinel has no role, and no modules.
pub(in crate::resp) fn greet(
    session: &mut Session,
    protocol: Protocol,
    name: Option<Bytes>,
    mode: &str,
    role: Option<&str>,
) -> RespValue {
    if let Some(name) = &name
        && let error @ RespValue::Error(_) = set_name(session, name)
    {
        return error;
    }
    session.protocol = protocol;
    if let Some(subscriptions) = &session.subscriptions {
        subscriptions.feed.set_protocol(protocol);
    }
    session.registration.client.update(|state| state.protocol = protocol);
    let pair = |key: &str, value| (RespValue::text(key), value);
    let mut fields = vec![
        pair("server", RespValue::text("redis")),
        pair("version", RespValue::text(REDIS_VERSION)),
        pair("proto", RespValue::Integer(protocol.number())),
        pair("id", count_reply(session.registration.client.id)),
        pair("mode", RespValue::text(mode)),
    ];
    fields.extend(role.map(|role| pair("role", RespValue::text(role))));
    let modules = if role.is_some() { module_list() } else { RespValue::Array(Vec::new()) };
    fields.push(pair("modules", modules));
    RespValue::Map(fields)
}
