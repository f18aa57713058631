//! `SLOWLOG` and `COMMANDLOG`.

use std::sync::Arc;

use bytes::Bytes;
use raftcache_base::trace::{SlowEntry, SlowLog};
use raftcache_core::redis::parse::{is, parse_i64};
use raftcache_core::redis::row::Row;
use raftcache_core::types::RespValue;

use crate::access::audit;
use crate::admin::order_wording::CLEAR_SLOW_LOG;
use crate::resp::action::Action;
use crate::resp::shared::Resp;
use crate::socket::unix_socket::{SocketFile, UNIX_PEER};

const COUNT_DEFAULT: usize = 10;

/// Runs after the earlier commands of the pipeline, which may enter the log.
pub(super) fn run(resp: &Resp, command: &'static Row, args: Vec<Bytes>) -> Action {
    let (tracer, events) = (Arc::clone(&resp.front.tracer), Arc::clone(&resp.metrics.events));
    let socket = resp.clients.unix_socket.get().cloned();
    Action::Switch(Box::new(move |session| match command.name {
        "slowlog|len" | "commandlog|len" => RespValue::Integer(tracer.slow_log.count() as i64),
        "slowlog|reset" | "commandlog|reset" => {
            audit(&events, session.login.user(), session.login.requester(false), "SLOWLOG RESET")
                .done(CLEAR_SLOW_LOG);
            tracer.slow_log.reset();
            RespValue::OK
        }
        _ => get(&tracer.slow_log, socket.as_deref(), args.get(2..).unwrap_or_default()),
    }))
}

/// The last argument names the log. Those of large requests and replies are off, and so always empty.
pub(super) fn command_log(resp: &Resp, command: &'static Row, mut args: Vec<Bytes>) -> Action {
    let log = args.pop().unwrap_or_default();
    if is(&log, "slow") {
        return run(resp, command, args);
    }
    if !is(&log, "large-request") && !is(&log, "large-reply") {
        return Action::error(
            "ERR type should be one of the following: slow, large-request, large-reply",
        );
    }
    Action::Reply(match command.name {
        "commandlog|len" => RespValue::Integer(0),
        "commandlog|reset" => RespValue::OK,
        _ => RespValue::Array(Vec::new()),
    })
}

fn get(log: &SlowLog, socket: Option<&SocketFile>, args: &[Bytes]) -> RespValue {
    let count = match args {
        [] => COUNT_DEFAULT,
        [count] => match parse_i64(count) {
            Ok(count @ -1..) => usize::try_from(count).unwrap_or(usize::MAX),
            _ => return RespValue::error("ERR count should be greater than or equal to -1"),
        },
        _ => {
            return RespValue::error(
                "ERR unknown subcommand or wrong number of arguments for 'GET'. Try SLOWLOG HELP.",
            );
        }
    };
    RespValue::Array(log.newest(count).into_iter().map(|entry| render(entry, socket)).collect())
}

/// Clients parse exactly the six fields of Redis. So the details are a last argument of the command.
fn render((id, request): SlowEntry, socket: Option<&SocketFile>) -> RespValue {
    let (summary, duration_us) = (request.summary, request.duration_us());
    let mut details = vec![summary.protocol.to_owned(), summary.outcome.to_owned()];
    let ran_us = request.ran_us();
    details.extend([format!("ran={ran_us}us"), format!("waited={}us", duration_us - ran_us)]);
    details.extend(request.script.as_ref().map(|script| format!("script={script}")));
    details.extend(summary.error.map(|reason| format!("error={reason}")));
    details.extend((summary.operations > 1).then(|| format!("operations={}", summary.operations)));
    details.extend(request.forwarded_to().map(|node| format!("forwarded_to={}", node.0)));
    details.extend(request.stages().map(|(name, us)| format!("{name}={us}us")));
    details.extend(request.trace_id.map(|id| format!("trace_id={id:032x}")));
    let mut args: Vec<_> =
        summary.command.split('|').map(|word| RespValue::text(word.to_ascii_uppercase())).collect();
    args.extend(request.key.map(|key| RespValue::Bulk(key.into())));
    args.push(RespValue::text(format!("({})", details.join(" "))));
    let client = summary.client.map(|client| match socket {
        Some(socket) if client == UNIX_PEER => socket.client_address(),
        _ => client.to_string(),
    });
    RespValue::Array(vec![
        RespValue::Integer(id.cast_signed()),
        RespValue::Integer((request.time_ms / 1_000).cast_signed()),
        RespValue::Integer(duration_us.into()),
        RespValue::Array(args),
        RespValue::text(client.unwrap_or_default()),
        RespValue::Bulk(request.client_name.into()),
    ])
}
