//! Answers the server commands of the scripts that run at this node.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use raftcache_base::auth::User;
use raftcache_base::runtime::task::spawn;
use raftcache_base::script_calls::{CALLS_MAX, PendingServerCall};
use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::shard::machine::ServerCall;
use raftcache_core::types::commands::ScriptUser;
use raftcache_core::types::{Error, ErrorKind, RespValue};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::nested::{self, NestedOutput};
use crate::resp::clients::{Clients, Endpoints};
use crate::resp::resp_options::Redirect;
use crate::resp::session::{Nested, Session};
use crate::resp::shared::Resp;

/// Answers as the port of `resp` does, until the guard is dropped.
pub(in crate::resp) fn serve(resp: Arc<Resp>) -> DropGuard {
    let mut receiver = resp.metrics.script_calls.open();
    let cancel = CancellationToken::new();
    let answer_all = async move {
        // `CLIENT LIST` and `INFO` do not count scripts as clients.
        let unlisted = Arc::<Clients>::default();
        let calls = stream::poll_fn(move |cx| receiver.poll_recv(cx));
        calls.for_each_concurrent(CALLS_MAX, |call| answer(&resp, &unlisted, call)).await;
    };
    drop(spawn("server commands of scripts", cancel.clone().run_until_cancelled_owned(answer_all)));
    cancel.drop_guard()
}

async fn answer(resp: &Resp, unlisted: &Arc<Clients>, (call, script): PendingServerCall) {
    let mut output = NestedOutput::default();
    match session_of(resp, unlisted, &call) {
        Ok(mut session) => {
            nested::run(resp, &mut session, None, (call.row, call.args), &mut output).await;
        }
        Err(error) => output.replies.push(error_reply(&error)),
    }
    match output.replies.pop() {
        Some(RespValue::Error(text)) if text.kind() == ErrorKind::Retryable => {}
        // The script may have been stopped meanwhile.
        Some(reply) => drop(script.try_send(reply)),
        None => {}
    }
}

fn session_of(resp: &Resp, unlisted: &Arc<Clients>, call: &ServerCall) -> Result<Session, Error> {
    let user = call.user.as_ref().map(|ScriptUser { name, rules }| {
        User::parse(&String::from_utf8_lossy(name), &String::from_utf8_lossy(rules))
    });
    let peer = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
    let registration = unlisted.add(Endpoints { peer, local: None, fd: -1 }, &resp.cancel);
    let mut session = Session::new(registration, &resp.front);
    session.login.act_as(resp.front.service.auth(), user.transpose()?);
    session.database = call.database;
    session.redirect = Redirect::Forward;
    session.nested = Nested::Script;
    Ok(session)
}
