//! The part of a leader's log that its followers still need.

use std::time::Duration;

use futures_util::stream::AbortHandle;
use raftcache_base::runtime::clock::now;
use raftcache_base::transport::FrameKind;
use raftcache_core::types::{NodeId, ReplicaId};

use super::{NetworkContext, PeerNetwork};
use crate::formats::frame_codec::addressed;
use crate::log::entry_codec::encode_vote;
use crate::replica::members::BEHIND_MAX;
use crate::types::Vote;

/// A follower that acknowledges nothing for this long is down.
const DOWN_AFTER_US: u64 = 5_000_000;
const PROBE_INTERVAL: Duration = Duration::from_millis(200);

impl<M> PeerNetwork<M> {
    /// Lets `NetworkContext::end_silent_streams` end the stream that carries entries to this follower.
    pub(crate) fn set_entry_stream(&self, stream: AbortHandle) {
        self.follower.lock().entry_stream = Some(stream);
    }
}

impl NetworkContext {
    /// Highest index that may be purged while followers catch up from snapshots: beyond it they would need one snapshot
    /// after another. `None` if there is no such follower.
    pub(crate) fn purge_limit(&self) -> Option<u64> {
        let last = self.log.last_index();
        let followers = self.followers.lock();
        let needs = followers.values().filter_map(|state| {
            let mut state = state.lock();
            let at = state.catches_up_from?.max(state.acknowledged.index());
            if last.saturating_sub(state.acknowledged.index()) <= BEHIND_MAX {
                state.catches_up_from = None;
            }
            state.catches_up_from.map(|_| at)
        });
        needs.min()
    }

    /// The log is kept for no follower any more: those that still need it get another snapshot.
    pub(crate) fn cut_off_followers(&self) {
        self.followers.lock().values().for_each(|state| state.lock().catches_up_from = None);
    }

    /// Ends the append streams to the followers that lack `index` and do not answer. Returns those followers.
    pub(crate) fn end_silent_streams(&self, index: u64) -> Vec<ReplicaId> {
        let mut silent = Vec::new();
        for (id, state) in self.followers.lock().iter() {
            let mut state = state.lock();
            let is_silent = state.missed_heartbeat && state.unanswered.is_some();
            if is_silent && state.acknowledged.index() < index {
                state.entry_stream.take().iter().for_each(AbortHandle::abort);
                silent.push(*id);
            }
        }
        silent
    }

    /// Highest index that may be purged without making a running follower need a snapshot. `None` if there is none.
    pub(crate) fn held_by_running_followers(&self) -> Option<u64> {
        let (at_us, catching_up) = (self.clock.boot_us(), self.purge_limit());
        let followers = self.followers.lock();
        let held = followers.values().filter_map(|state| {
            let state = state.lock();
            let is_running = at_us.saturating_sub(state.acked?.1) < DOWN_AFTER_US;
            is_running.then(|| state.acknowledged.index())
        });
        held.chain(catching_up).min()
    }

    /// Waits until the follower answers. openraft asks for another snapshot after each failed transfer, and a short log
    /// outdates the last one at once. The leader would write snapshots for as long as the follower is down.
    pub(super) async fn wait_until_running(
        &self,
        (node, replica): (NodeId, ReplicaId),
        vote: Vote,
    ) {
        loop {
            let (frame, deadline) =
                (addressed(replica, &encode_vote(&vote)), now() + self.append_timeout);
            let probe = self.transport.call(node, self.group, FrameKind::Confirm, frame, deadline);
            if probe.await.is_ok() {
                return;
            }
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }
}
