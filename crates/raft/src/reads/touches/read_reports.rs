//! Keys that were read at a follower, on their way to the leader: only the leader logs touches.
//!
//! A report is a forwarded stale read with a reply budget of zero. The leader records the touches of any read, and
//! counts no hit for an answer that it leaves out. A report that is lost costs a little hit ratio and nothing else.

use std::collections::HashSet;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raftcache_base::runtime::clock::now;
use raftcache_base::transport::{FrameKind, SharedTransport};
use raftcache_core::codec::forward::{Operations, Request, Response, Results};
use raftcache_core::shard::machine::Machine;
use raftcache_core::text::units::time::millis;
use raftcache_core::types::{Consistency, Inspect, Query, RoutingEpoch};
use tokio::sync::Notify;

use super::use_reports::UseReports;
use crate::replica::Replica;

/// Keys in one report, and their bytes. More are not reported until they are read again.
const KEYS_MAX: usize = 512;
const BYTES_MAX: usize = 64 * 1024;
/// Time between two reports while the shard is written.
const INTERVAL: Duration = Duration::from_millis(50);
/// Time between two reports while the shard is not written: then nothing is evicted, and the leader logs few touches.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// The next report of one replica.
#[derive(Debug, Default)]
pub struct ReadReports {
    /// Held for moments.
    next: Mutex<Report>,
    has_keys: Notify,
    pub uses: UseReports,
}

#[derive(Debug, Default)]
struct Report {
    queries: Vec<Query>,
    /// Hashes of the keys in `queries`. Never iterated.
    hashes: HashSet<u32>,
    bytes: usize,
}

impl ReadReports {
    /// Adds a key that was read and should be logged as a touch.
    pub fn push(&self, hash: u32, key: &[u8]) {
        let mut next = self.next.lock();
        if next.queries.len() >= KEYS_MAX || next.bytes >= BYTES_MAX || !next.hashes.insert(hash) {
            return;
        }
        // A copy: the key may be part of a large buffer.
        next.queries.push(Query::Inspect(Inspect { key: Bytes::copy_from_slice(key) }));
        next.bytes += key.len();
        if next.queries.len() == 1 {
            self.has_keys.notify_one();
        }
    }

    /// Sends reports to the leader until dropped.
    pub async fn run(&self, replica: &Replica<Machine>, transport: &SharedTransport) {
        tokio::join!(self.report_touches(replica, transport), self.uses.run(replica, transport));
    }

    async fn report_touches(&self, replica: &Replica<Machine>, transport: &SharedTransport) {
        let version = || replica.with_machine(Machine::version);
        loop {
            let (version_before, idle_until) = (version(), now() + IDLE_INTERVAL);
            self.has_keys.notified().await;
            tokio::time::sleep(INTERVAL).await;
            while version() == version_before && now() < idle_until {
                tokio::time::sleep(INTERVAL).await;
            }
            let Report { queries, .. } = std::mem::take(&mut *self.next.lock());
            send(replica, transport, queries).await;
        }
    }
}

/// Sends a report to the leader, unless this replica leads. Returns whether the leader has run it.
pub(super) async fn send(
    replica: &Replica<Machine>,
    transport: &SharedTransport,
    queries: Vec<Query>,
) -> bool {
    let Some(leader) = replica.leader().filter(|_| !replica.is_leader()) else { return false };
    let request = Request {
        epoch: RoutingEpoch::default(),
        batch: 0,
        deadline_ms: millis(IDLE_INTERVAL),
        reply_budget_bytes: 0,
        operations: Operations::Reads { consistency: Consistency::Stale, queries },
        traces: Vec::new(),
        timing: None,
        waits_for_disk: false,
        confirmation: None,
    };
    let (group, deadline) = (replica.key().group, now() + IDLE_INTERVAL);
    let sent = transport.call(leader.node, group, FrameKind::Forward, request.encode(), deadline);
    match sent.await {
        Ok(frame) => {
            matches!(Response::decode(frame), Ok(Response { results: Results::Reads { .. }, .. }))
        }
        Err(error) => {
            tracing::debug!(%group, %error, "the leader got no report of reads");
            false
        }
    }
}
