//! The `CLIENT` subcommands.

use std::time::Duration;

use bytes::Bytes;
use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::redis::parse::printable;
use raftcache_core::redis::parse::{is, parse_i64, syntax_error};
use raftcache_core::redis::row::Row;
use raftcache_core::types::{Reason, RespValue};

use super::client_tracking;
use crate::publishing::count_reply;
use crate::resp::action::Action;
use crate::resp::clients::ClientState;
use crate::resp::clients::filter::ClientFilter;
use crate::resp::resp_options::Redirect;
use crate::resp::session::{ReplyMode, Session};
use crate::resp::shared::{Resp, RespPortKind};

/// Longest name of a client or its library, bytes: each is kept.
const NAME_BYTES_MAX: usize = 256;

pub(super) fn run(resp: &Resp, session: &mut Session, command: &Row, args: &[Bytes]) -> Action {
    let first = args.get(2);
    let reply = match (command.name, first) {
        ("client|id", _) => count_reply(session.registration.client.id),
        ("client|getname", _) => match session.registration.client.state().name {
            name if name.is_empty() => RespValue::Null,
            name => RespValue::text(name),
        },
        ("client|setname", Some(name)) => set_name(session, name),
        ("client|setinfo", Some(what)) => set_info(session, what, args.get(3)),
        ("client|info", _) => RespValue::verbatim(session.registration.client.line()),
        ("client|list", _) => list(resp, session, &args[2..]).unwrap_or_else(|error| error),
        // A starting node may not know yet that this client is a stranger.
        ("client|kill" | "client|pause" | "client|unblock", _)
            if !resp.front.service.has_current_users() =>
        {
            error_reply(&Reason::NotReady.into())
        }
        ("client|kill", Some(_)) => kill(resp, session, &args[2..]),
        ("client|pause", Some(length)) => pause(resp, session, length, args),
        ("client|unpause", _) => {
            resp.clients.pause.end();
            RespValue::OK
        }
        ("client|unblock", Some(id)) => unblock(resp, id, args),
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

fn list(resp: &Resp, session: &Session, args: &[Bytes]) -> Result<RespValue, RespValue> {
    let filter = ClientFilter::parse(resp.front.service.auth(), args, false)?;
    let skipped = filter.skips_own.then_some(session.registration.client.id);
    Ok(RespValue::verbatim(
        resp.clients.list(|client| Some(client.id) != skipped && filter.matches(client)),
    ))
}

/// `CLIENT KILL ip:port`, which may be the connection that asks, or `CLIENT KILL option value ...`.
fn kill(resp: &Resp, session: &mut Session, args: &[Bytes]) -> RespValue {
    let (auth, counts) = (resp.front.service.auth(), args.len() > 1);
    let parsed = match args {
        [address] => ClientFilter::parse(auth, &["addr".into(), address.clone()], false),
        args => ClientFilter::parse(auth, args, true),
    };
    let filter = match parsed {
        Ok(filter) => filter,
        Err(error) => return error,
    };
    let (others, own) =
        resp.clients.kill(|client| filter.matches(client), session.registration.client.id);
    let own = own && !filter.skips_own;
    // The reply is still sent.
    session.close_after_reply |= own;
    match others + usize::from(own) {
        killed if counts => count_reply(killed as u64),
        0 => RespValue::error("ERR No such client"),
        _ => RespValue::OK,
    }
}

/// Redis's error for an extra argument that the arity check lets through.
fn too_many(args: &[Bytes]) -> RespValue {
    let arg = args.get(1).map(|arg| printable(arg)).unwrap_or_default();
    RespValue::error(format!(
        "ERR unknown subcommand or wrong number of arguments for '{arg}'. Try CLIENT HELP."
    ))
}

/// `CLIENT PAUSE milliseconds [WRITE | ALL]`: about the Redis clients of this node.
fn pause(resp: &Resp, session: &mut Session, length: &Bytes, args: &[Bytes]) -> RespValue {
    let all = match args.get(3..).unwrap_or_default() {
        [] => true,
        [arg] if is(arg, "all") => true,
        [arg] if is(arg, "write") => false,
        [_] => return RespValue::error("ERR CLIENT PAUSE mode must be WRITE or ALL"),
        _ => return too_many(args),
    };
    match parse_i64(length) {
        Ok(length) => match u64::try_from(length) {
            Ok(length_ms) => {
                resp.clients.pause.begin(Duration::from_millis(length_ms), all);
                session.yields = true;
                RespValue::OK
            }
            Err(_) => RespValue::error("ERR timeout is negative"),
        },
        Err(_) => RespValue::error("ERR timeout is not an integer or out of range"),
    }
}

/// `CLIENT UNBLOCK id [TIMEOUT | ERROR]`.
fn unblock(resp: &Resp, id: &Bytes, args: &[Bytes]) -> RespValue {
    let reply = match args.get(3..).unwrap_or_default() {
        [] => RespValue::NullArray,
        [arg] if is(arg, "timeout") => RespValue::NullArray,
        [arg] if is(arg, "error") => {
            RespValue::error("UNBLOCKED client unblocked via CLIENT UNBLOCK")
        }
        [_] => return RespValue::error("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR"),
        _ => return too_many(args),
    };
    let unblock = |id| u64::try_from(id).is_ok_and(|id| resp.clients.unblock(id, reply));
    parse_i64(id).map_or_else(|error| error, |id| RespValue::Integer(unblock(id).into()))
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
