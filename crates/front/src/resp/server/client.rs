//! The `CLIENT` subcommands.

use bytes::Bytes;
use raftcache_core::redis::parse::printable;
use raftcache_core::redis::parse::{is, syntax_error};
use raftcache_core::redis::row::Row;
use raftcache_core::types::RespValue;

use super::{client_tracking, other_clients};
use crate::publishing::count_reply;
use crate::resp::action::Action;
use crate::resp::clients::ClientState;
use crate::resp::resp_options::Redirect;
use crate::resp::session::{ReplyMode, Session};
use crate::resp::shared::{Resp, RespPortKind};

/// Longest name of a client or its library, bytes: each is kept.
const NAME_BYTES_MAX: usize = 256;

pub(super) fn run(resp: &Resp, session: &mut Session, command: &Row, args: &[Bytes]) -> Action {
    let first = args.get(2);
    let action = |result: Result<Action, RespValue>| result.unwrap_or_else(Action::Reply);
    let reply = match (command.name, first) {
        ("client|id", _) => count_reply(session.registration.client.id),
        ("client|getname", _) => match session.registration.client.state().name {
            name if name.is_empty() => RespValue::Null,
            name => RespValue::text(name),
        },
        ("client|setname", Some(name)) => set_name(session, name),
        ("client|setinfo", Some(what)) => set_info(session, what, args.get(3)),
        ("client|info", _) => RespValue::verbatim(session.registration.client.line()),
        ("client|list", _) => return action(other_clients::list(resp, session, &args[2..])),
        ("client|kill", _) => return action(other_clients::kill(resp, session, &args[2..])),
        ("client|unblock", _) => return action(other_clients::unblock(resp, session, args)),
        ("client|pause", _) => return action(other_clients::pause(resp, session, args)),
        ("client|unpause", _) => return action(other_clients::unpause(resp)),
        ("client|no-evict", Some(arg)) => match on_off(arg) {
            Some(on) => {
                session.no_evict = on;
                session.registration.client.update(|state| state.no_evict = on);
                RespValue::OK
            }
            None => syntax_error(),
        },
        ("client|no-touch", Some(arg)) => return no_touch(arg),
        ("client|capa", _) => {
            // Unknown capabilities are ignored, so that newer clients can connect.
            let redirect = args[2..].iter().any(|arg| is(arg, "redirect"));
            session.registration.client.update(|state| state.understands_redirect |= redirect);
            RespValue::OK
        }
        ("client|reply", Some(arg)) => return reply_mode(session, arg),
        ("client|redirect", Some(arg))
            if resp.kind == RespPortKind::Cluster && !is(arg, "moved") =>
        {
            RespValue::error("ERR this port always answers MOVED; listen.resp can forward commands")
        }
        ("client|redirect", Some(arg)) => set_redirect(session, arg),
        ("client|tracking", _) => return client_tracking::switch(resp, session, &args[2..]),
        ("client|trackinginfo", _) => client_tracking::info(session),
        ("client|caching", Some(answer)) => client_tracking::caching(session, answer),
        ("client|getredir", _) => {
            RespValue::Integer(session.registration.client.state().tracking.redirect_id())
        }
        (name, _) => RespValue::error(format!("ERR '{name}' is not served here")),
    };
    Action::Reply(reply)
}

fn no_touch(arg: &Bytes) -> Action {
    let Some(on) = on_off(arg) else { return Action::Reply(syntax_error()) };
    Action::Switch(Box::new(move |session| {
        session.no_touch = on;
        session.registration.client.update(|state| state.no_touch = on);
        RespValue::OK
    }))
}

/// Gives the client a name; an empty one takes it away.
pub(super) fn set_name(session: &Session, name: &Bytes) -> RespValue {
    match checked(name) {
        Some(name) => {
            session.registration.client.update(|state| state.name = name);
            RespValue::OK
        }
        None if name.len() > NAME_BYTES_MAX => {
            RespValue::error(format!("ERR Client names can have at most {NAME_BYTES_MAX} bytes."))
        }
        None => RespValue::error(
            "ERR Client names cannot contain spaces, newlines or special characters.",
        ),
    }
}

/// `CLIENT SETINFO LIB-NAME|LIB-VER`, which is of Redis 7.2: client libraries send it unasked.
fn set_info(session: &Session, what: &Bytes, value: Option<&Bytes>) -> RespValue {
    let Some(value) = value else { return syntax_error() };
    let set: fn(&mut ClientState, String) = match what {
        what if is(what, "lib-name") => |state, value| state.library = value,
        what if is(what, "lib-ver") => |state, value| state.library_version = value,
        what => {
            let what = printable(what);
            return RespValue::error(format!("ERR Unrecognized option '{what}'"));
        }
    };
    match checked(value) {
        Some(value) => {
            session.registration.client.update(|state| set(state, value));
            RespValue::OK
        }
        None => {
            let what = printable(what).to_ascii_lowercase();
            RespValue::error(format!(
                "ERR {what} cannot contain spaces, newlines or special characters."
            ))
        }
    }
}

/// Checks a value for a field of `CLIENT LIST`: printable ASCII without spaces.
fn checked(name: &Bytes) -> Option<String> {
    let fits = name.len() <= NAME_BYTES_MAX && name.iter().all(u8::is_ascii_graphic);
    fits.then(|| String::from_utf8_lossy(name).into_owned())
}

fn on_off(arg: &Bytes) -> Option<bool> {
    match arg {
        arg if is(arg, "on") => Some(true),
        arg if is(arg, "off") => Some(false),
        _ => None,
    }
}

/// `CLIENT REPLY ON|OFF|SKIP`: only `ON` is answered.
fn reply_mode(session: &mut Session, arg: &Bytes) -> Action {
    session.replies = match arg {
        arg if is(arg, "on") => ReplyMode::All,
        arg if is(arg, "off") => ReplyMode::None,
        arg if is(arg, "skip") => match session.replies {
            ReplyMode::None => ReplyMode::None,
            _ => ReplyMode::SkipNext,
        },
        _ => return Action::Reply(syntax_error()),
    };
    Action::Reply(RespValue::OK)
}

/// `CLIENT REDIRECT AUTO|MOVED|FORWARD`, which is ours: whether this connection is told which node
/// leads a key or gets the answer from there.
fn set_redirect(session: &mut Session, arg: &Bytes) -> RespValue {
    session.redirect = match arg {
        arg if is(arg, "auto") => Redirect::Auto,
        arg if is(arg, "moved") => Redirect::Moved,
        arg if is(arg, "forward") => Redirect::Forward,
        _ => return syntax_error(),
    };
    RespValue::OK
}
