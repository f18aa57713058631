//! Finds the log entries that every member of a group has applied.
//!
//! No member needs such an entry again, whichever of them leads next. Each replica asks the others itself. An applied
//! index only grows in `memory` durability, so a late answer is still true and no term is needed. A member that is
//! down gives no answer: the log then grows to its budget.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use openraft::Raft;
use openraft::async_runtime::WatchReceiver as _;
use raftcache_base::runtime::clock::now;
use raftcache_base::transport::FrameKind;
use raftcache_core::types::{NodeId, ReplicaId, wire};

use crate::apply::state_machine::StateMachine;
use crate::apply::state_store::StateStore;
use crate::formats::frame_codec::addressed;
use crate::network::NetworkContext;
use crate::types::TypeConfig;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The answer to a frame of the kind `Applied`.
pub(crate) fn answer(context: &NetworkContext) -> Bytes {
    Bytes::copy_from_slice(&applied_here(context).to_le_bytes())
}

/// An index that all voters and learners have applied; `None` if one of them does not answer.
pub(crate) async fn index<M: StateMachine>(
    raft: &Raft<TypeConfig, StateStore<M>>,
    context: &NetworkContext,
) -> Option<u64> {
    let metrics = raft.metrics();
    let (own, members) = {
        let seen = metrics.borrow_watched();
        (seen.id, seen.membership_config.clone())
    };
    let others = members.membership().nodes().filter(|(id, _)| **id != own);
    let answers = join_all(others.map(|(id, node)| ask(context, *id, node.node))).await;
    let here = applied_here(context);
    let seen = metrics.borrow_watched();
    if seen.membership_config != members {
        return None;
    }
    // A leader that missed an acknowledgement sends those entries again, or else a snapshot.
    let matched = seen.replication.iter().flatten().map(|(_, id)| id.map(|id| id.index));
    answers.into_iter().chain(matched).try_fold(here, |least, index| Some(least.min(index?)))
}

fn applied_here(context: &NetworkContext) -> u64 {
    (context.applied)().map_or(0, |id| id.index)
}

async fn ask(context: &NetworkContext, replica: ReplicaId, node: NodeId) -> Option<u64> {
    let (frame, deadline) = (addressed(replica, &[]), now() + ANSWER_TIMEOUT);
    let call = context.transport.call(node, context.group, FrameKind::Applied, frame, deadline);
    let index = match call.await {
        Ok(mut answer) => wire::get_u64(&mut answer, "applied index").map_err(|e| e.to_string()),
        Err(error) => Err(error.to_string()),
    };
    index.inspect_err(|error| tracing::debug!(%replica, error, "applied index unknown")).ok()
}
