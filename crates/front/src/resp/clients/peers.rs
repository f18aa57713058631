//! Reaches the clients of other nodes, and serves their requests for this node's (docs/adr/0018-leaders-and-clients.md).

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join, join_all};
use prost::Message as _;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::transport::{self, FrameKind, PeerRefusal, SharedTransport};
use raftcache_core::types::{Error, GroupId, Level, NodeId};

use super::filter::ClientFilter;
use super::ids::may_be_of;
use super::peer_frame::{ClientSelection, ClientsAnswer, ClientsFrame, ClientsRequest};
use super::remote_redirects::RemoteRedirects;
use crate::resp::shared::Resp;

/// Between two repeats of a pause, two heartbeats of redirects, and two checks of their age.
pub(super) const TICK: Duration = Duration::from_millis(250);
/// The lines of one answer. Each has under 2 KiB, so they fit a frame.
const PAGE_CLIENTS: usize = 256;

/// Connects a node's Redis clients to those of the other nodes.
#[derive(Debug)]
pub struct ClientPeers {
    transport: SharedTransport,
    /// The plain port, once it is open.
    front: OnceLock<Weak<Resp>>,
    pub(super) redirects: RemoteRedirects,
}

impl ClientPeers {
    pub fn new(transport: SharedTransport) -> Arc<Self> {
        let redirects = RemoteRedirects::default();
        Arc::new(ClientPeers { transport, front: OnceLock::new(), redirects })
    }

    /// Serves a peer's `FrameKind::Clients`. Refuses it while the node's Redis ports are not open.
    pub fn handle(
        &self,
        from: NodeId,
        frame: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
        Box::pin(std::future::ready(self.answer(from, frame)))
    }

    fn answer(&self, from: NodeId, frame: Bytes) -> Result<Bytes, PeerRefusal> {
        let resp = self.front.get().and_then(Weak::upgrade);
        let resp = resp.ok_or_else(|| PeerRefusal("the Redis ports are not open".to_owned()))?;
        let malformed = || PeerRefusal("malformed request about clients".to_owned());
        // The sender has checked that a filter's user exists.
        let filter = |selection: &ClientSelection| {
            ClientFilter::parse(None, &selection.filter, false).map_err(|_| malformed())
        };
        let request = ClientsFrame::decode(frame).ok().and_then(|frame| frame.request);
        let (clients, mut answer) = (&resp.clients, ClientsAnswer::default());
        match request.ok_or_else(malformed)? {
            ClientsRequest::List(selection) => {
                let filter = filter(&selection)?;
                let mut page = clients.matching(|it| it.id > selection.after && filter.matches(it));
                if page.len() > PAGE_CLIENTS {
                    page.truncate(PAGE_CLIENTS);
                    answer.more_after = page.last().map(|client| client.id);
                }
                answer.lines = page.iter().map(|client| client.render(true)).collect();
            }
            ClientsRequest::Kill(selection) => {
                let filter = filter(&selection)?;
                answer.count = clients.kill(|client| filter.matches(client), 0).0 as u64;
            }
            ClientsRequest::Unblock(request) => answer.count = clients.unblock(request).into(),
            ClientsRequest::Pause(pause) => answer.pause = Some(clients.pause.adopt(pause)),
            ClientsRequest::Invalidate(request) => {
                answer.gone = self.redirects.receive(&resp, from, request);
            }
        }
        Ok(answer.encode_to_vec().into())
    }

    /// Starts to serve the clients of `resp`, the plain port. The returned task runs until the front end closes.
    pub(in crate::resp) fn start(self: Arc<Self>, resp: Arc<Resp>) -> impl Future<Output = ()> {
        self.front.get_or_init(|| Arc::downgrade(&resp));
        resp.clients.peers.get_or_init(|| Arc::clone(&self));
        async move {
            let work = join(self.redirects.run(&resp), repeat_pause(&resp));
            resp.cancel.run_until_cancelled(work).await;
        }
    }
}

/// The other members. None for the clients of the Sentinel port.
fn members(resp: &Resp) -> Vec<NodeId> {
    let table = resp.front.table();
    let is_peer = |node: &NodeId| *node != resp.node && resp.clients.peers.get().is_some();
    table.nodes.keys().copied().filter(is_peer).collect()
}

/// The other members, if the cluster's level lets them be asked.
pub(in crate::resp) fn all(resp: &Resp) -> Vec<NodeId> {
    if resp.front.table().level.has_peer_clients() { members(resp) } else { Vec::new() }
}

/// The other members that may have one of these clients.
///
/// # Errors
/// `LevelTooLow` if there are any, but they cannot be asked.
pub(in crate::resp) fn owners(resp: &Resp, ids: &[u64]) -> Result<Vec<NodeId>, Error> {
    let mut owners = members(resp);
    owners.retain(|node| ids.iter().any(|id| may_be_of(*id, *node)));
    if !owners.is_empty() {
        resp.front.table().level.allows(Level::PEER_CLIENTS)?;
    }
    Ok(owners)
}

/// The deadline of a client's command that asks other nodes.
pub(in crate::resp) fn command_deadline(resp: &Resp) -> Instant {
    resp.store_deadline(resp.front.deadline(now(), None))
}

/// Sends a request to a node that `all` or `owners` has named.
pub(in crate::resp) async fn ask(
    resp: &Resp,
    peer: NodeId,
    request: ClientsRequest,
    deadline: Instant,
) -> Result<ClientsAnswer, transport::Error> {
    let transport = &resp.clients.peers.get().expect("only such clients have peers").transport;
    let frame = ClientsFrame { request: Some(request) }.encode_to_vec().into();
    let answer = transport.call(peer, GroupId::CONTROLLER, FrameKind::Clients, frame, deadline);
    ClientsAnswer::decode(answer.await?)
        .map_err(|error| transport::Error::NoAnswer { peer, detail: error.to_string() })
}

/// As `ask`, but a node that is down, cut off or still starting gives the empty answer.
pub(in crate::resp) async fn ask_if_up(
    resp: &Resp,
    peer: NodeId,
    request: ClientsRequest,
    deadline: Instant,
) -> Result<ClientsAnswer, transport::Error> {
    match ask(resp, peer, request, deadline).await {
        Err(transport::Error::Refused { .. }) => Ok(ClientsAnswer::default()),
        Err(_) if !resp.front.service.is_connected(peer) => Ok(ClientsAnswer::default()),
        result => result,
    }
}

/// Sends the cluster's pause to all nodes that are up, and adopts a newer one from them.
pub(in crate::resp) async fn exchange_pause(
    resp: &Resp,
    deadline: Instant,
) -> Result<(), transport::Error> {
    let pause = &resp.clients.pause;
    let own = pause.of_cluster();
    let mut exchanges = Vec::new();
    for peer in all(resp) {
        exchanges.push(async move {
            let answer = ask_if_up(resp, peer, ClientsRequest::Pause(own), deadline).await?;
            pause.adopt(answer.pause.unwrap_or_default());
            Ok::<(), transport::Error>(())
        });
    }
    join_all(exchanges).await.into_iter().collect()
}

/// A node that was away learns of a pause from the paused nodes, and of its end from their answers.
async fn repeat_pause(resp: &Resp) {
    loop {
        tokio::time::sleep(TICK).await;
        if resp.clients.pause.of_cluster().left_ms > 0
            && let Err(error) = exchange_pause(resp, now() + 4 * TICK).await
        {
            tracing::debug!(%error, "a node has not confirmed the pause of clients");
        }
    }
}
