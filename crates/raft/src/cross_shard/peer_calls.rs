//! Carries a `Message` to a participant on another node.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::heavy;
use raftcache_base::transport::{self, FrameKind, PeerRefusal, SharedTransport};
use raftcache_core::types::limits::APPEND_BYTES_MAX;
use raftcache_core::types::{Error, GroupId, NodeId, Reason};

use super::{Message, Response};
use crate::shard_group::ShardGroup;

/// Upper bound of a peer's timeout. The largest `Prepare` is logged well within it.
const TIMEOUT_MAX: Duration = Duration::from_secs(600);

/// Sends `message` once to the replica of `group` on `node`.
///
/// # Errors
/// Fails as `ShardGroup::participate` does. `NoLeader` if the frame was not delivered, and `Lost` if it may have been.
pub fn call(
    transport: &SharedTransport,
    node: NodeId,
    group: GroupId,
    message: &Message,
    deadline: Instant,
) -> BoxFuture<'static, Result<Response, Error>> {
    let (transport, message) = (transport.clone(), message.clone());
    Box::pin(async move {
        let is_large = match &message {
            Message::Prepare { prepare, .. } => prepare.body.encoded_bytes() > APPEND_BYTES_MAX,
            Message::Overlay(_, request) => request.may_be_large(),
            _ => false,
        };
        let timeout = deadline.saturating_duration_since(now());
        let frame = heavy::run_if(is_large, move || message.encode(timeout)).await;
        let answer = transport.call(node, group, FrameKind::CrossShard, frame, deadline).await;
        let frame = answer.map_err(|error| match error {
            transport::Error::NoAnswer { .. } => Reason::Lost { detail: error.to_string() },
            _ => Reason::NoLeader { group },
        })?;
        let decoded =
            heavy::run_if(frame.len() > APPEND_BYTES_MAX, || Response::decode(frame)).await;
        decoded.map_err(|error| Reason::Lost { detail: error.to_string() })?
    })
}

/// Serves a peer's `FrameKind::CrossShard` for `group`, whose replica on this node is `local`.
pub fn serve(
    local: Option<ShardGroup>,
    group: GroupId,
    frame: Bytes,
) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
    Box::pin(async move {
        let decoded =
            heavy::run_if(frame.len() > APPEND_BYTES_MAX, || Message::decode(frame)).await;
        let (message, timeout) = decoded.map_err(|error| PeerRefusal(error.to_string()))?;
        let is_heavy = matches!(&message, Message::Overlay(_, request) if request.is_heavy());
        let result = match local {
            Some(local) => local.participate(message, now() + timeout.min(TIMEOUT_MAX)).await,
            None => Err(Reason::NotLeader { group, leader: None }.into()),
        };
        let is_large =
            is_heavy && matches!(&result, Ok(Response::Overlay(answer)) if answer.may_be_large());
        Ok(heavy::run_if(is_large, move || Response::encode(&result)).await)
    })
}
