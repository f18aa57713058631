//! The payloads of `FrameKind::Clients`, in Protocol Buffers. Tags are append only.

use bytes::Bytes;

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct ClientsFrame {
    #[prost(oneof = "ClientsRequest", tags = "1, 2, 3, 4, 5")]
    pub(super) request: Option<ClientsRequest>,
}

/// The sender has checked the rights of the client that asks.
#[derive(Clone, PartialEq, prost::Oneof)]
pub(in crate::resp) enum ClientsRequest {
    #[prost(message, tag = "1")]
    List(ClientSelection),
    #[prost(message, tag = "2")]
    Kill(ClientSelection),
    #[prost(message, tag = "3")]
    Unblock(UnblockRequest),
    #[prost(message, tag = "4")]
    Pause(ClusterPause),
    #[prost(message, tag = "5")]
    Invalidate(InvalidateRequest),
}

#[derive(Clone, PartialEq, prost::Message)]
pub(in crate::resp) struct ClientSelection {
    /// The arguments of a `ClientFilter`.
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub(in crate::resp) filter: Vec<Bytes>,
    /// The page of a list starts after this id.
    #[prost(uint64, tag = "2")]
    pub(in crate::resp) after: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(in crate::resp) struct UnblockRequest {
    #[prost(uint64, tag = "1")]
    pub(in crate::resp) id: u64,
    /// The blocked command gets an error instead of a time-out.
    #[prost(bool, tag = "2")]
    pub(in crate::resp) fails: bool,
}

/// The cluster's pause as one node knows it.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(in crate::resp) struct ClusterPause {
    /// Grows with each `PAUSE` and `UNPAUSE`. The highest version holds.
    #[prost(uint64, tag = "1")]
    pub(super) version: u64,
    /// 0 if there is no pause.
    #[prost(uint64, tag = "2")]
    pub(super) left_ms: u64,
    #[prost(bool, tag = "3")]
    pub(super) all: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(in crate::resp) struct InvalidateRequest {
    #[prost(message, repeated, tag = "1")]
    pub(super) targets: Vec<TargetInvalidations>,
    /// The sender redirects to no other client of the receiver.
    #[prost(bool, tag = "2")]
    pub(super) is_complete: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct TargetInvalidations {
    #[prost(uint64, tag = "1")]
    pub(super) id: u64,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub(super) keys: Vec<Bytes>,
    #[prost(bool, tag = "3")]
    pub(super) is_everything: bool,
}

/// Each request fills its own fields.
#[derive(Clone, PartialEq, prost::Message)]
pub(in crate::resp) struct ClientsAnswer {
    /// The clients that were closed or unblocked.
    #[prost(uint64, tag = "1")]
    pub(in crate::resp) count: u64,
    #[prost(string, tag = "2")]
    pub(in crate::resp) lines: String,
    /// The last id of `lines`, if more clients follow.
    #[prost(uint64, optional, tag = "3")]
    pub(in crate::resp) more_after: Option<u64>,
    #[prost(message, optional, tag = "4")]
    pub(super) pause: Option<ClusterPause>,
    /// The targets that are not connected.
    #[prost(uint64, repeated, tag = "5")]
    pub(super) gone: Vec<u64>,
}
