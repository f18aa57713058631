//! L3: peer connections. Bytes and a group id, nothing more.
//!
//! The path of a call: [`tcp_peer`] -> [`link`] (queue) -> [`dial`] (one write for all queued frames) -> the peer's
//! [`server`] and [`peer_connection`] -> its [`Handler`] -> back over the same connection -> [`dial`] -> [`link`]
//! (the waiting caller). [`frame`] defines the wire format, and [`frame_socket`] carries it after the handshake of
//! [`peer_security`]. [`sim`] replaces all of it under virtual time.

mod call_slots;
pub mod cluster_clock;
pub mod cluster_secret;
pub mod dial;
mod fragments;
pub mod frame;
pub mod frame_socket;
pub mod link;
pub mod peer_connection;
pub mod peer_security;
pub mod relay;
pub mod server;
#[cfg(any(test, feature = "testing"))]
pub mod sim;
#[cfg(any(test, feature = "testing"))]
mod sim_link;
pub mod tcp_peer;
pub mod transport_options;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use raftcache_client::shared::yield_once;
use raftcache_core::types::{GroupId, NodeId};

use crate::runtime::clock::Instant;
use crate::runtime::watch;

/// What a frame asks for. Tags go over the wire, append only.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
#[repr(u8)]
pub enum FrameKind {
    /// Raft append entries and heartbeats.
    Append = 1,
    /// Raft vote.
    Vote = 2,
    /// Raft pre-vote.
    PreVote = 3,
    /// Raft leadership transfer.
    TransferLeader = 4,
    /// One chunk of a snapshot.
    Snapshot = 5,
    /// Client operations for a group, forwarded to its leader's node.
    Forward = 6,
    /// A node's identity, used to form the cluster (group is the controller).
    Hello = 7,
    /// Operations for the controller, forwarded to its leader's node.
    Control = 8,
    /// Fetch the routing table.
    Table = 9,
    /// Fetch a node's status (for `raftcache status` and the balancer).
    Status = 10,
    /// Read the peer's clocks.
    Clock = 11,
    /// Whether the sender still leads a group, by the receiver's vote.
    Confirm = 12,
    /// Ask for a node's highest level, or raise its data directory's.
    Level = 13,
    /// Read a loaded script at the controller's leader.
    Script = 14,
    /// Exchange the newest users.
    Users = 15,
    /// Read a replica's applied index.
    Applied = 16,
    /// Read the load of a node's busiest keys.
    HotKeys = 17,
    /// Queue a blocked client at a group's leader, and read whether its keys are ready.
    WaitCheck = 18,
    /// Wake blocked clients, or take them off their queues.
    WaitNotices = 19,
    /// Renew the places of a node's blocked clients at a group's leader.
    WaitRenewals = 62,
    /// Published messages, below level 6.
    Publish = 20,
    /// Count a node's subscribers.
    Census = 21,
    /// Read the credentials for a follower cluster's source at the controller.
    FollowSecret = 22,
    /// Read a replica's change feed.
    Feed = 23,
    /// The sender's readiness and plain Redis port, for Sentinel clients.
    Sentinel = 29,
    /// Another frame, on its way around a broken link.
    Relay = 30,
    /// The sender's disk is nearly full.
    LowSpace = 31,
    /// The sender's replica of the group is doing long work.
    LongWork = 32,
    /// A step of a cross-shard batch, for a participant's leader.
    CrossShard = 33,
    /// Whether a voter suspects that its leader has died.
    Suspicion = 36,
    /// Raft vote before the election time-out.
    EarlyVote = 37,
    /// Read the functions that are busy at a node.
    BusyFunction = 45,
    /// Count the replicas that hold an entry, or flush one of them.
    Holders = 50,
    /// Read when a migration last advanced at a node.
    MoveProgress = 51,
    /// Read how long a node waits for its disk or CPU.
    Lag = 57,
    /// Report, look up, renew or confirm the pops of clients. Sent from level 6 on.
    Pops = 68,
    /// Numbered batches of published messages, or a heartbeat that asks for the last number. Sent from level 6 on.
    Broadcast = 69,
    /// List, close, unblock or pause a node's Redis clients, or send them invalidations. Sent from level 6 on.
    Clients = 70,
    /// Read which protocols are busy at a node, and whether it is saturated. Sent from level 6 on.
    Turns = 74,
}

impl FrameKind {
    /// The kind of a tag from the wire; `None` if this version does not know it.
    pub fn from_tag(tag: u8) -> Option<Self> {
        Some(match tag {
            1 => FrameKind::Append,
            2 => FrameKind::Vote,
            3 => FrameKind::PreVote,
            4 => FrameKind::TransferLeader,
            5 => FrameKind::Snapshot,
            6 => FrameKind::Forward,
            7 => FrameKind::Hello,
            8 => FrameKind::Control,
            9 => FrameKind::Table,
            10 => FrameKind::Status,
            11 => FrameKind::Clock,
            12 => FrameKind::Confirm,
            13 => FrameKind::Level,
            14 => FrameKind::Script,
            15 => FrameKind::Users,
            16 => FrameKind::Applied,
            17 => FrameKind::HotKeys,
            18 => FrameKind::WaitCheck,
            19 => FrameKind::WaitNotices,
            62 => FrameKind::WaitRenewals,
            20 => FrameKind::Publish,
            21 => FrameKind::Census,
            22 => FrameKind::FollowSecret,
            23 => FrameKind::Feed,
            29 => FrameKind::Sentinel,
            30 => FrameKind::Relay,
            31 => FrameKind::LowSpace,
            32 => FrameKind::LongWork,
            33 => FrameKind::CrossShard,
            36 => FrameKind::Suspicion,
            37 => FrameKind::EarlyVote,
            45 => FrameKind::BusyFunction,
            50 => FrameKind::Holders,
            51 => FrameKind::MoveProgress,
            57 => FrameKind::Lag,
            68 => FrameKind::Pops,
            69 => FrameKind::Broadcast,
            70 => FrameKind::Clients,
            74 => FrameKind::Turns,
            _ => return None,
        })
    }

    /// The tag on the wire.
    pub fn tag(self) -> u8 {
        self as u8
    }
}

/// A payload in several buffers.
#[derive(Debug, Default)]
pub struct Pieces {
    /// Kept apart, so that a single piece needs no allocation.
    first: Bytes,
    rest: Vec<Bytes>,
}

impl From<Bytes> for Pieces {
    fn from(first: Bytes) -> Self {
        Pieces { first, rest: Vec::new() }
    }
}

impl Pieces {
    pub fn push(&mut self, piece: Bytes) {
        if self.first.is_empty() { self.first = piece } else { self.rest.push(piece) }
    }

    pub fn size_bytes(&self) -> usize {
        self.first.len() + self.rest.iter().map(Bytes::len).sum::<usize>()
    }

    /// The payload as one buffer, copied if there are several pieces.
    pub fn joined(mut self) -> Bytes {
        if self.rest.is_empty() {
            return self.first;
        }
        self.rest.insert(0, self.first);
        self.rest.concat().into()
    }
}

/// Why a call to a peer failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    /// Surely not delivered: no address, no connection, queue full.
    #[error("{peer} is unreachable: {detail}")]
    Unreachable { peer: NodeId, detail: String },
    /// May have been delivered: the connection broke or the deadline passed after sending.
    #[error("no answer from {peer}: {detail}")]
    NoAnswer { peer: NodeId, detail: String },
    /// The peer's handler refused before doing anything (unknown group, shutting down).
    #[error("{peer} refused: {detail}")]
    Refused { peer: NodeId, detail: String },
}

/// A peer's handler refuses a frame (unknown group, malformed, stopping): nothing was done.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct PeerRefusal(pub String);

/// Version of the hello and of the frame header. Nodes with different versions refuse each other, so it never changes:
/// new payloads belong to a level.
pub const PROTOCOL_VERSION: u32 = 19;

/// Serves the frames of peers. `handle` is called in the order frames arrive on a connection; the returned future
/// is polled once before the next frame is handled, then runs concurrently. It is dropped unfinished when the
/// connection breaks: work that must outlive the caller must run elsewhere.
pub trait Handler: Send + Sync + 'static {
    /// The cluster this node belongs to; 0 while it knows none. Once it does, only nodes that name the
    /// same one are served anything but `Hello`.
    fn cluster_id(&self) -> u128 {
        0
    }

    /// Answers one frame.
    fn handle(
        &self,
        from: NodeId,
        group: GroupId,
        kind: FrameKind,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerRefusal>>;
}

/// When each peer last refused a connection just after it had lost one. That suggests a dead process, but proves
/// nothing: a firewall can do the same.
pub type RefusedRedials = BTreeMap<NodeId, Instant>;

/// Wakes the callers of `Transport::next_disconnect`.
#[derive(Clone, Debug, Default)]
struct DisconnectSignal(watch::Sender<()>);

impl DisconnectSignal {
    /// Call it after `is_connected` has changed.
    fn notify(&self) {
        self.0.send_replace(());
    }

    fn notified(&self) -> BoxFuture<'static, ()> {
        let mut disconnects = self.0.subscribe();
        // A dropped transport has lost its connections too.
        Box::pin(async move { disconnects.changed().await.unwrap_or(()) })
    }
}

/// Calls peers. One multiplexed, ordered connection for each ordered pair of nodes; frames queued
/// together travel together. Connections are kept and re-made with back-off; a call to a peer that
/// is known to be down fails at once.
pub trait Transport: Send + Sync + Debug + 'static {
    /// Sends a frame and waits for the answer until `deadline`. The frame is queued before the
    /// returned future is first polled, so calls made in order are delivered in order, except that
    /// others may pass a frame that travels in `fragments`. Dropping the future withdraws a frame that was not yet sent.
    fn call(
        &self,
        to: NodeId,
        group: GroupId,
        kind: FrameKind,
        payload: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, Error>>;

    /// Like `call`, for a payload in pieces that are written without a copy. The peer receives one buffer.
    fn call_vectored(
        &self,
        to: NodeId,
        group: GroupId,
        kind: FrameKind,
        payload: Pieces,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, Error>> {
        self.call(to, group, kind, payload.joined(), deadline)
    }

    /// Sets the node's cluster id, permanently, and announces it to peers. A network with only one cluster may
    /// ignore it.
    fn set_cluster(&self, cluster_id: u128) {
        let _ = cluster_id;
    }

    /// True while the connection to a peer is up. A peer that is silent for the keepalive interval plus its timeout
    /// (1.5 s by default) is not connected.
    fn is_connected(&self, peer: NodeId) -> bool;

    /// True while a peer is connected only through a third node.
    fn is_relayed(&self, peer: NodeId) -> bool {
        let _ = peer;
        false
    }

    /// Resolves once a connection or a route is lost after this call, also before the first poll. By default never.
    fn next_disconnect(&self) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }

    /// Watches the refused redials. By default there are none, and the watch is closed.
    fn refused_redials(&self) -> watch::Receiver<RefusedRedials> {
        watch::Sender::default().subscribe()
    }

    /// Learns or changes a peer's address.
    fn set_address(&self, peer: NodeId, address: &str);

    /// Calls an address whose node id is not known yet (only for `Hello`).
    fn call_address(
        &self,
        address: &str,
        kind: FrameKind,
        payload: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, Error>>;
}

pub type SharedTransport = Arc<dyn Transport>;

/// The message about a node of another cluster, for that node and for the log.
pub fn other_cluster(who: &str, theirs: u128, ours: u128) -> String {
    format!("{who} belongs to cluster {theirs:032x}, this node to {ours:032x}")
}

/// The message about two nodes with different protocol versions.
fn other_protocol((own, protocol): (NodeId, u32), theirs: &frame::Hello) -> String {
    let frame::Hello { protocol: other, node, .. } = theirs;
    let peer = NodeId(*node);
    let newer = if *other > protocol { peer } else { own };
    format!(
        "{own} speaks peer protocol {protocol}, {peer} speaks {other}: {newer} is a newer build"
    )
}

#[cfg(test)]
pub(crate) mod tests;
