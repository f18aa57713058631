//! Asks the peers for their status. It shows a loss that no later batch would show, and the commits that they have begun.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use raftcache_core::types::{GroupId, NodeId, ShardId};
use tokio::time::sleep;

use super::inbox::PATIENCE;
use super::message_frame::decode_report;
use super::outbox::{LATE, OutboxLink, RETRY_PAUSE};
use crate::runtime::clock::{Instant, now};
use crate::transport::FrameKind;

pub(super) const INTERVAL: Duration = Duration::from_millis(250);
/// A node that has told a peer that it is not skipped lets no publisher go on without that peer for so long.
pub(super) const LEASE: Duration = INTERVAL.saturating_mul(2);
/// The wait for an answer.
const TIMEOUT: Duration = Duration::from_secs(1);
/// How long scripts that publish wait for the earlier commits of a peer.
pub(super) const COMMITS_WAIT: Duration = Duration::from_secs(2);

/// Sends no heartbeat until the node takes part in pub/sub.
pub(super) async fn run(link: &OutboxLink) {
    link.inbox.wait_until_used().await;
    loop {
        let (peers, began) = (link.peers(), now());
        let is_numbered = link.is_numbered();
        if is_numbered {
            link.inbox.watch(&peers);
            join_all(peers.iter().map(|peer| ask(link, *peer, began + TIMEOUT))).await;
        }
        sleep(INTERVAL).await;
        if is_numbered {
            // A stall of this node is no silence of its peers.
            link.inbox.on_round(&peers, began.elapsed().min(TIMEOUT + INTERVAL));
        }
    }
}

async fn ask(link: &OutboxLink, peer: NodeId, deadline: Instant) {
    let (group, kind, sent_at) = (GroupId::CONTROLLER, FrameKind::Broadcast, now());
    // A missing answer counts as silence.
    if let Ok(answer) = link.transport.call(peer, group, kind, Bytes::new(), deadline).await {
        match decode_report(answer) {
            Ok((status, known)) => link.inbox.on_heartbeat(peer, status, &known, sent_at),
            Err(error) => tracing::debug!(%peer, %error, "the answer to a heartbeat is malformed"),
        }
    }
}

/// Learns of the batches that this node has not got, although their publishers have gone on. Its next message may be the
/// next of such a publisher. Each of these batches has reached a majority, so any majority knows of it.
pub(super) async fn catch_up(link: &OutboxLink) {
    let (inbox, began) = (&link.inbox, now());
    if inbox.is_unwatched() && link.is_numbered() {
        inbox.watch(&link.peers());
    }
    let Some(fresh) = began.checked_sub(LEASE) else { return };
    let Some(witnesses) = inbox.witnesses(fresh) else { return };
    let ask_patiently = |peer: NodeId| async move {
        ask(link, peer, began + LATE).await;
        // After a stall, the connection is made again.
        while !inbox.knows_commits(peer, &[], began) && now() < began + LATE {
            sleep(RETRY_PAUSE).await;
            ask(link, peer, began + LATE).await;
        }
    };
    let mut asks = FuturesUnordered::from_iter(witnesses.into_iter().map(ask_patiently));
    while !inbox.has_majority_answered(began) {
        // Afterwards, only the regular heartbeats ask.
        if asks.next().await.is_none() {
            if now() >= began + PATIENCE {
                return inbox.on_cut_off();
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// Learns the batches of all commits in these shards that the peers began before `since`. Returns the peers that it has
/// given up.
pub(super) async fn follow_earlier_commits(
    link: &OutboxLink,
    peers: &[NodeId],
    shards: &[ShardId],
    since: Instant,
) -> Vec<NodeId> {
    let mut asks = Vec::new();
    for &peer in peers {
        if peer != link.node {
            asks.push(async move { (!is_known(link, peer, shards, since).await).then_some(peer) });
        }
    }
    let silent = Vec::from_iter(join_all(asks).await.into_iter().flatten());
    silent.iter().for_each(|peer| link.inbox.give_up(*peer));
    silent
}

/// Asks a peer until none of those commits is pending. False if it does not say so in time.
async fn is_known(link: &OutboxLink, peer: NodeId, shards: &[ShardId], since: Instant) -> bool {
    let (inbox, transport, deadline) = (&link.inbox, &link.transport, now() + COMMITS_WAIT);
    let mut is_first = true;
    while !inbox.knows_commits(peer, shards, since) {
        if now() >= deadline || !transport.is_connected(peer) {
            return inbox.is_absent(peer);
        }
        if !std::mem::take(&mut is_first) {
            sleep(RETRY_PAUSE).await;
        }
        ask(link, peer, deadline).await;
    }
    true
}
