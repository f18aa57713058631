//! Forwards a request over several shards. It has a frame of its own: the requests of a shared frame would wait for each
//! other's shards, and fail together.

use std::sync::atomic::Ordering;

use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::heavy;
use raftcache_base::trace;
use raftcache_base::transport::{self, FrameKind};
use raftcache_core::codec::forward::{Operations, Request, Results};
use raftcache_core::types::limits::LARGE_FORWARD_BYTES;
use raftcache_core::types::{Command, Error, GroupId, NodeId, Reason, Reply, RoutingEpoch, Write};
use tokio::time::timeout_at;

use super::Forwarder;
use super::lanes::{left_ms, response_of};
use crate::request::Caller;

/// Set in the group of a frame for the coordinator.
const FOR_COORDINATOR: u32 = 1 << 31;
/// Bounds the frames in flight, so that they leave room for Raft's on the peer connection.
pub(super) const PERMITS: usize = 1024;
/// A frame takes one more permit for each so many bytes. Two large ones never travel together.
const PERMIT_BYTES: usize = 8 * 1024;

/// If a frame is for the coordinator, the group that its receiver should lead.
pub(crate) fn coordinating_group(of_frame: GroupId) -> Option<GroupId> {
    of_frame.0.checked_sub(FOR_COORDINATOR).map(GroupId)
}

impl Forwarder {
    /// `Coordinator::submit` on another node. The frame carries `first_epoch` as its epoch.
    pub(crate) async fn submit(
        &self,
        (to, group): (NodeId, GroupId),
        write: Write,
        first_epoch: RoutingEpoch,
        caller: &Caller,
    ) -> Result<Reply, Error> {
        let (links, deadline, bytes) =
            (&self.links, caller.deadline, write.command.encoded_bytes());
        let permits = match write.command {
            Command::KillScript => 0,
            _ => 1 + (bytes / PERMIT_BYTES).min(PERMITS / 2) as u32,
        };
        let Ok(Ok(_permit)) = timeout_at(deadline, self.submitted.acquire_many(permits)).await
        else {
            return Err(Reason::DeadlineBeforePropose.into());
        };
        let request = Request {
            epoch: first_epoch,
            batch: links.batches.fetch_add(1, Ordering::Relaxed),
            deadline_ms: left_ms(now(), deadline),
            reply_budget_bytes: 0,
            operations: Operations::Writes(vec![write]),
            traces: if caller.trace == 0 { Vec::new() } else { vec![caller.trace] },
            timing: None,
            waits_for_disk: false,
            confirmation: None,
        };
        let frame = heavy::run_if(bytes > LARGE_FORWARD_BYTES, move || request.encode()).await;
        links.forwarded.inc();
        let of_frame = GroupId(FOR_COORDINATOR | group.0);
        let call = links.transport.call(to, of_frame, FrameKind::Forward, frame, deadline);
        let lost = |detail: String| Error::from(Reason::Lost { detail });
        let decoded = response_of(call).await.map_err(|error| match error {
            transport::Error::NoAnswer { .. } => lost(error.to_string()),
            transport::Error::Unreachable { .. } | transport::Error::Refused { .. } => {
                tracing::debug!(%to, %error, "not delivered to the coordinator");
                Reason::NotLeader { group, leader: None }.into()
            }
        })?;
        let response = decoded.map_err(|error| lost(error.to_string()))?;
        (links.learn_epoch)(response.epoch);
        trace::report_batch(response.ran.unwrap_or_default());
        match response.results {
            Results::Writes { mut replies, .. } if replies.len() == 1 => {
                replies[0].detach(LARGE_FORWARD_BYTES);
                Ok(replies.remove(0))
            }
            Results::Failed(error) => Err(error),
            _ => Err(lost("an odd answer".to_owned())),
        }
    }
}
