//! The `CLIENT` subcommands that act on other clients: `LIST`, `KILL`, `UNBLOCK`, `PAUSE` and `UNPAUSE`.
//!
//! Each does its part for this node at dispatch. If other nodes have a part too, it returns a [`PeerCommand`].

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::transport;
use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::redis::parse::{is, parse_i64, printable};
use raftcache_core::types::{NodeId, Reason, RespValue};

use super::replication_role::is_sentinel_replica;
use crate::publishing::count_reply;
use crate::resp::action::Action;
use crate::resp::clients::filter::ClientFilter;
use crate::resp::clients::pause::PauseChange;
use crate::resp::clients::peer_frame::{ClientSelection, ClientsRequest, UnblockRequest};
use crate::resp::clients::peers;
use crate::resp::redirect::is_cluster_client;
use crate::resp::session::Session;
use crate::resp::shared::Resp;
use crate::validate::invalid;

/// A filter must fit a frame to reach other nodes.
const FILTER_BYTES_MAX: usize = 1 << 20;

/// The part of a command that needs other nodes.
pub(in crate::resp) enum PeerCommand {
    /// `lines` has this node's clients.
    List {
        nodes: Vec<NodeId>,
        filter: Vec<Bytes>,
        lines: String,
    },
    /// `KILL` or `UNBLOCK`. `reply` renders the sum of `count`, which is this node's, and the answers.
    Count {
        nodes: Vec<NodeId>,
        request: ClientsRequest,
        /// The command names its clients by id, so it fails if their node is down.
        needs_all: bool,
        count: u64,
        reply: fn(u64) -> RespValue,
    },
    Pause(PauseChange),
}

/// Cluster clients and the clients of a Sentinel's replica see each node as a server of its own.
fn sees_one_redis(resp: &Resp, session: &Session) -> bool {
    !is_cluster_client(resp, session) && !is_sentinel_replica(resp)
}

/// The other nodes that a command covers. An id names its client on every port.
fn covered_peers(
    resp: &Resp,
    session: &Session,
    ids: Option<&[u64]>,
    filter: &[Bytes],
) -> Result<Vec<NodeId>, RespValue> {
    let nodes = match ids {
        Some(ids) => peers::owners(resp, ids).map_err(|error| error_reply(&error))?,
        None if sees_one_redis(resp, session) => peers::all(resp),
        None => Vec::new(),
    };
    if !nodes.is_empty() {
        check_users(resp)?;
        if filter.iter().map(|arg| arg.len() + 4).sum::<usize>() > FILTER_BYTES_MAX {
            let limit = format!("at most {FILTER_BYTES_MAX} bytes can be sent to other nodes");
            return Err(error_reply(&invalid("filter", limit)));
        }
    }
    Ok(nodes)
}

/// A starting node may not know yet that this client is a stranger.
fn check_users(resp: &Resp) -> Result<(), RespValue> {
    match resp.front.service.has_current_users() {
        true => Ok(()),
        false => Err(error_reply(&Reason::NotReady.into())),
    }
}

pub(super) fn list(resp: &Resp, session: &Session, args: &[Bytes]) -> Result<Action, RespValue> {
    let filter = ClientFilter::parse(Some(resp.front.service.auth()), args, false)?;
    let nodes = covered_peers(resp, session, filter.ids.as_deref(), args)?;
    let skipped = filter.skips_own.then_some(session.registration.client.id);
    let lines = resp.clients.list(|client| Some(client.id) != skipped && filter.matches(client));
    Ok(match nodes.is_empty() {
        true => Action::Reply(RespValue::verbatim(lines)),
        false => PeerCommand::List { nodes, filter: args.to_vec(), lines }.into(),
    })
}

/// `CLIENT KILL ip:port`, which may be the connection that asks, or `CLIENT KILL option value ...`.
pub(super) fn kill(
    resp: &Resp,
    session: &mut Session,
    args: &[Bytes],
) -> Result<Action, RespValue> {
    check_users(resp)?;
    let has_options = args.len() > 1;
    let args = match args {
        [address] => vec!["addr".into(), address.clone()],
        args => args.to_vec(),
    };
    let filter = ClientFilter::parse(Some(resp.front.service.auth()), &args, has_options)?;
    let nodes = covered_peers(resp, session, filter.ids.as_deref(), &args)?;
    let (others, own) =
        resp.clients.kill(|client| filter.matches(client), session.registration.client.id);
    let own = own && !filter.skips_own;
    // The reply is still sent.
    session.close_after_reply |= own;
    let count = others as u64 + u64::from(own);
    let reply: fn(u64) -> RespValue = if has_options { count_reply } else { found_reply };
    if nodes.is_empty() {
        return Ok(Action::Reply(reply(count)));
    }
    let request = ClientsRequest::Kill(ClientSelection { filter: args, after: 0 });
    Ok(PeerCommand::Count { nodes, request, needs_all: filter.ids.is_some(), count, reply }.into())
}

fn found_reply(count: u64) -> RespValue {
    if count == 0 { RespValue::error("ERR No such client") } else { RespValue::OK }
}

/// `CLIENT UNBLOCK id [TIMEOUT | ERROR]`.
pub(super) fn unblock(resp: &Resp, session: &Session, args: &[Bytes]) -> Result<Action, RespValue> {
    check_users(resp)?;
    let fails = match &args[3..] {
        [] => false,
        [arg] if is(arg, "timeout") => false,
        [arg] if is(arg, "error") => true,
        [_] => {
            return Err(RespValue::error("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR"));
        }
        _ => return Err(too_many(args)),
    };
    let request = UnblockRequest { id: parse_i64(&args[2])?.cast_unsigned(), fails };
    let nodes = covered_peers(resp, session, Some(&[request.id][..]), &[])?;
    let count = u64::from(resp.clients.unblock(request));
    if nodes.is_empty() {
        return Ok(Action::Reply(count_reply(count)));
    }
    let request = ClientsRequest::Unblock(request);
    Ok(PeerCommand::Count { nodes, request, needs_all: true, count, reply: count_reply }.into())
}

/// `CLIENT PAUSE milliseconds [WRITE | ALL]`.
pub(super) fn pause(
    resp: &Resp,
    session: &mut Session,
    args: &[Bytes],
) -> Result<Action, RespValue> {
    check_users(resp)?;
    let all = match &args[3..] {
        [] => true,
        [arg] if is(arg, "all") => true,
        [arg] if is(arg, "write") => false,
        [_] => return Err(RespValue::error("ERR CLIENT PAUSE mode must be WRITE or ALL")),
        _ => return Err(too_many(args)),
    };
    let length_ms = parse_i64(&args[2])
        .map_err(|_| RespValue::error("ERR timeout is not an integer or out of range"))?;
    let length_ms =
        u64::try_from(length_ms).map_err(|_| RespValue::error("ERR timeout is negative"))?;
    let length = Duration::from_millis(length_ms);
    session.yields = true;
    if covered_peers(resp, session, None, &[])?.is_empty() {
        resp.clients.pause.begin(length, all);
        return Ok(Action::Reply(RespValue::OK));
    }
    Ok(PeerCommand::Pause(PauseChange::Begin { length, all }).into())
}

/// Ends the pause of this node and that of the cluster, on every port.
pub(super) fn unpause(resp: &Resp) -> Result<Action, RespValue> {
    check_users(resp)?;
    resp.clients.pause.end();
    Ok(PeerCommand::Pause(PauseChange::End).into())
}

/// Redis's error for an extra argument that the arity check lets through.
fn too_many(args: &[Bytes]) -> RespValue {
    let arg = args.get(1).map(|arg| printable(arg)).unwrap_or_default();
    RespValue::error(format!(
        "ERR unknown subcommand or wrong number of arguments for '{arg}'. Try CLIENT HELP."
    ))
}

impl From<PeerCommand> for Action {
    fn from(command: PeerCommand) -> Self {
        Action::AskPeers(Box::new(command))
    }
}

impl PeerCommand {
    /// Asks the other nodes, and returns the command's reply.
    pub(in crate::resp) async fn run(self, resp: &Resp) -> RespValue {
        let deadline = peers::command_deadline(resp);
        let lost = |error: transport::Error| Reason::Lost { detail: error.to_string() };
        let result = match self {
            PeerCommand::List { nodes, filter, mut lines } => {
                let mut lists = Vec::new();
                for node in nodes {
                    lists.push(list_at(resp, node, &filter, deadline));
                }
                let lists: Result<Vec<_>, _> = join_all(lists).await.into_iter().collect();
                let all = lists.map(|lists| {
                    lines.extend(lists);
                    RespValue::verbatim(lines)
                });
                all.map_err(|error| Reason::ReadFailed { detail: error.to_string() })
            }
            PeerCommand::Count { nodes, request, needs_all, count, reply } => {
                let mut counts = Vec::new();
                for node in nodes {
                    counts.push(count_at(resp, node, request.clone(), needs_all, deadline));
                }
                let sum: Result<u64, _> = join_all(counts).await.into_iter().sum();
                sum.map(|sum| reply(count + sum)).map_err(lost)
            }
            PeerCommand::Pause(change) => {
                change_pause(resp, change, deadline).await.map(|()| RespValue::OK)
            }
        };
        result.unwrap_or_else(|reason| error_reply(&reason.into()))
    }
}

async fn list_at(
    resp: &Resp,
    node: NodeId,
    filter: &[Bytes],
    deadline: Instant,
) -> Result<String, transport::Error> {
    let (mut lines, mut next) = (String::new(), Some(0));
    while let Some(after) = next {
        let request = ClientsRequest::List(ClientSelection { filter: filter.to_vec(), after });
        let page = peers::ask_if_up(resp, node, request, deadline).await?;
        lines += &page.lines;
        next = page.more_after;
    }
    Ok(lines)
}

async fn count_at(
    resp: &Resp,
    node: NodeId,
    request: ClientsRequest,
    is_needed: bool,
    deadline: Instant,
) -> Result<u64, transport::Error> {
    let answer = match is_needed {
        true => peers::ask(resp, node, request, deadline).await?,
        false => peers::ask_if_up(resp, node, request, deadline).await?,
    };
    Ok(answer.count)
}

/// If another node has a higher version, the change is made again on top of that.
async fn change_pause(resp: &Resp, change: PauseChange, deadline: Instant) -> Result<(), Reason> {
    let pause = &resp.clients.pause;
    while now() < deadline {
        let version = pause.change_cluster(change);
        let exchanged = peers::exchange_pause(resp, deadline).await;
        exchanged.map_err(|error| Reason::Lost { detail: error.to_string() })?;
        if pause.has_version(version) {
            return Ok(());
        }
    }
    Err(Reason::DeadlineAfterPropose)
}
