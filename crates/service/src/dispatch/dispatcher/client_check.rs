//! Keeps a write that its client has given up from running late (INV-4, docs/adr/0022-clients-wait.md).
//!
//! After an interruption of this node or an outage of the shard, the write pauses before its next attempt. Meanwhile its front
//! end reads the socket. gRPC and HTTP then drop the request of a caller that has left, and Redis marks the connection.
//!
//! A write of a closed connection or a cancelled call gets no further attempt in these cases:
//!
//! - The node has stalled for 250 ms, up to half a second before it read the write.
//! - The node has heard no peer for 750 ms in the last 10 s, and the connection is older.
//! - The write has waited 250 ms, and its shard had no reachable leader.
//! - It has waited 250 ms in the batch queue behind such a request, while a node was away.
//! - The write has waited for a limit for `clients.deadline_default`.
//! - `CLIENT KILL` has closed the connection.
//!
//! A node that is cut off closes its Redis connections. If it has several peers and hears none, commands wait up to 3 s
//! for that close before they get `CLUSTERDOWN`. They also wait for 2 s after the first client has connected, and after
//! the first peer has, because the link may be back.

use std::time::Duration;

use raftcache_base::caller::presence::ClientPresence;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::interruptions::{CLIENT_PATIENCE, Interruption};
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::{Error, Reason, ShardId, ShardOp};
use tokio::task::yield_now;
use tokio::time::sleep;

use super::{Dispatcher, RetryState};
use crate::routing::local_group::LocalGroup;
use crate::safeguards::ServiceSafeguards as _;

/// A check lasts two such pauses. That exceeds Linux's delayed acknowledgement of a retransmitted command, before which the
/// client does not send its close again. On a busy node, the first may end before the task of a gRPC or HTTP socket has run.
const CHECK_PAUSE: Duration = Duration::from_millis(30);
/// A node that stalls during each check must still make progress.
const CHECKS_MAX: usize = 3;

/// How far a request is with the check of its client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ClientCheck {
    Needless,
    /// An attempt has found the shard without a reachable leader.
    Due,
    /// The Redis connection has watched its socket since.
    Done,
    /// The write goes back to its caller, who retries it if it still waits.
    Returned,
}

impl<G: LocalGroup> Dispatcher<G> {
    /// Whether `check_client` must run before an attempt at `time`.
    #[inline]
    pub(super) fn doubts_client(&self, retry: &RetryState<'_, G>, time: Instant) -> bool {
        retry.check == ClientCheck::Due && time >= retry.began + CLIENT_PATIENCE
            || retry.is_write()
                && self.unchecked_interruption(retry, time).is_some()
                && !self.is_watched(retry)
    }

    /// Whether only repeats of a stall have followed the request's check. Its front end has gone on reading the socket.
    fn is_watched(&self, retry: &RetryState<'_, G>) -> bool {
        let onset = self.measures.interruptions.last_onset();
        retry.check == ClientCheck::Done
            && retry.request.caller.presence().is_some_and(|client| client.is_checked(onset))
    }

    fn unchecked_interruption(
        &self,
        retry: &RetryState<'_, G>,
        time: Instant,
    ) -> Option<Interruption> {
        let client = retry.request.caller.presence()?;
        let unchecked = client.unchecked(&self.measures.interruptions, retry.began, time);
        unchecked.filter(|_| !is_disabled(Safeguard::ClientCheckAfterStall))
    }

    fn misses_a_replica(&self) -> bool {
        let table = self.router.table();
        let mut replicas = table.shards.values().flat_map(|shard| &shard.replicas);
        replicas.any(|replica| !self.router.is_connected(replica.node))
    }

    /// A read only starts the check, for the writes behind it.
    pub(super) async fn check_client(&self, retry: &mut RetryState<'_, G>) {
        // A slow request also meets a planned handover, which must cost the batches behind it nothing.
        if retry.check == ClientCheck::Due && self.misses_a_replica() {
            self.measures.interruptions.on_outage();
        }
        retry.check = ClientCheck::Done;
        let Some(client) = retry.request.caller.presence() else { return };
        client.set_in_doubt(true);
        if !retry.is_write() {
            return;
        }
        if retry.request.caller.is_redis {
            // Only one timer, because on a starved node each ends in another stall.
            sleep(2 * CHECK_PAUSE).await;
            // The connection's task reads its socket before it resumes the write. But after a stall, timers may fire
            // before the runtime has polled the sockets.
            yield_now().await;
            let interruption = self.unchecked_interruption(retry, now());
            return client.on_checked(interruption.unwrap_or_default());
        }
        for _ in 0..CHECKS_MAX {
            let interruption = self.unchecked_interruption(retry, now());
            sleep(CHECK_PAUSE).await;
            sleep(CHECK_PAUSE).await;
            client.on_checked(interruption.unwrap_or_default());
            if !self.doubts_client(retry, now()) {
                break;
            }
        }
        // An operation on a stream cannot be cancelled, so no check shows that its caller has left.
        if retry.request.caller.request_id.is_some()
            && self.measures.interruptions.is_recovering_from_stall()
        {
            retry.check = ClientCheck::Returned;
        }
    }

    /// Whether the request is a write that gets no further attempt. Counts it if its client has left.
    #[inline]
    pub(super) fn drops_write(&self, retry: &RetryState<'_, G>) -> bool {
        let client = || retry.request.caller.presence();
        let is_abandoned =
            retry.is_write() && client().is_some_and(ClientPresence::has_left_by_now);
        if is_abandoned {
            self.measures.abandoned_writes.inc();
        }
        is_abandoned || retry.check == ClientCheck::Returned
    }
}

impl<G: LocalGroup> RetryState<'_, G> {
    #[inline]
    fn is_write(&self) -> bool {
        matches!(self.request.operation, ShardOp::Write(_))
    }

    /// The error of a request that `must_end`. A returned write has time left, so it gets the retryable `NotReady`.
    pub(super) fn final_error(&self, shard: Option<ShardId>) -> Error {
        self.attempts.expired(shard.filter(|_| self.check != ClientCheck::Returned))
    }

    /// Notes a Redis client's failed attempt if its cause is an outage. One that has lasted to its deadline was only slow.
    pub(super) fn note_outage(&mut self, reason: &Reason) {
        let is_outage = match reason {
            Reason::NotLeader { .. }
            | Reason::NoLeader { .. }
            | Reason::NoQuorum { .. }
            | Reason::NoReplica { .. }
            | Reason::StorageFailed { .. }
            | Reason::Stopping => true,
            Reason::Lost { .. } | Reason::ReadFailed { .. } | Reason::DeadlineBeforePropose => {
                now() + CLIENT_PATIENCE < self.caller().deadline
            }
            _ => false,
        };
        if is_outage
            && self.check == ClientCheck::Needless
            && self.request.caller.is_redis
            && !is_disabled(Safeguard::ClientCheckAfterOutage)
        {
            self.check = ClientCheck::Due;
        }
    }
}
