//! Logs when local groups lose and regain their quorum, one line for all groups. Also logs leader changes
//! (`leader_log`) and tracks which remote shards are unreachable.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::transport::Transport as _;
use raftcache_core::text::units::time::millis;
use raftcache_core::types::GroupId;
use raftcache_core::types::ids::names;
use raftcache_raft::election::quorum::{Quorum, QuorumState};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::guards::leader_log::LeaderLog;
use crate::host::Host;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Groups lose their quorum a heartbeat or two apart. An incomplete line is followed by another, but no sooner than
/// this.
const LOG_INTERVAL: Duration = Duration::from_secs(1);
/// How long a majority of a shard's nodes may be disconnected before the shard counts as unreachable. A connection
/// takes another 1.5 s to notice a silent peer.
const OUT_OF_REACH: Duration = Duration::from_millis(500);

/// Runs until cancelled.
pub(crate) async fn run(host: Arc<Host>, cancel: CancellationToken) {
    let (mut log, mut leaders) = (QuorumLog::default(), LeaderLog::default());
    while cancel.run_until_cancelled(sleep(POLL_INTERVAL)).await.is_some() {
        log.observe(&host.quorums());
        leaders.observe(&host.leaders());
        host.track_remote_shards();
    }
}

/// Finds routes around broken links until cancelled.
pub(crate) async fn find_routes(host: Arc<Host>, cancel: CancellationToken) {
    let nodes = || {
        let table = host.current_table().filter(|table| table.reaches_floor());
        table.map_or_else(Vec::new, |table| table.nodes.keys().copied().collect())
    };
    cancel.run_until_cancelled(host.relay.find_routes(nodes)).await;
}

/// The quorum losses logged so far.
#[derive(Debug, Default)]
struct QuorumLog {
    lost: BTreeSet<GroupId>,
    /// When the first was lost, and when the last line was written.
    since: Option<(Instant, Instant)>,
}

impl QuorumLog {
    fn observe(&mut self, quorums: &[(GroupId, Quorum)]) {
        let lost = |quorum: &Quorum| quorum.state == QuorumState::Lost;
        let any = quorums.iter().any(|(_, quorum)| lost(quorum));
        match (any, self.since) {
            (true, None) => self.warn(quorums, now()),
            (true, Some((first, last))) if now() >= last + LOG_INTERVAL => {
                let more = quorums.iter().any(|(id, q)| lost(q) && !self.lost.contains(id));
                if more {
                    self.warn(quorums, first);
                }
            }
            (true, Some(_)) => {}
            (false, Some((first, _))) => {
                let after_ms = first.elapsed().as_millis();
                tracing::info!(
                    after_ms,
                    groups = names(&self.lost),
                    "this node has a quorum again"
                );
                *self = QuorumLog::default();
            }
            (false, None) => {}
        }
    }

    fn warn(&mut self, quorums: &[(GroupId, Quorum)], first: Instant) {
        // Includes groups about to lose their quorum: they miss the same nodes.
        let missing = |quorum: &Quorum| match quorum.age {
            Some(age) => age + OUT_OF_REACH >= quorum.limit,
            None => quorum.state == QuorumState::Lost,
        };
        let lost = quorums.iter().filter(|(_, quorum)| missing(quorum)).map(|(id, _)| *id);
        self.lost.extend(lost);
        let silent_ms = quorums.iter().filter_map(|(_, quorum)| quorum.age).max().map(millis);
        let (of, groups) = (quorums.len(), names(&self.lost));
        tracing::warn!(
            groups,
            of,
            silent_ms,
            "no quorum: no majority of the replicas is heard of; requests for these groups are refused"
        );
        self.since = Some((first, now()));
    }
}

impl Host {
    /// The quorum state of each local group.
    pub(crate) fn quorums(&self) -> Vec<(GroupId, Quorum)> {
        let controller = self.controller_replica();
        let controller = controller.map(|replica| (GroupId::CONTROLLER, replica.quorum()));
        let groups = self.registry.all().into_iter();
        // A stopped replica hears from no peer, which says nothing about the peers.
        let groups = groups.filter(|(_, group)| group.replica().check_running().is_ok());
        controller
            .into_iter()
            .chain(groups.map(|(id, group)| (id, group.replica().quorum())))
            .collect()
    }

    /// Records since when each remote shard has had no connected majority.
    fn track_remote_shards(&self) {
        let Some(table) = self.current_table() else { return };
        let mut unreachable_since = self.unreachable_since.lock();
        unreachable_since.retain(|shard, _| table.shards.contains_key(shard));
        for (shard, placement) in &table.shards {
            let nodes = || placement.replicas.iter().map(|replica| replica.node);
            let connected = nodes().filter(|node| self.relay.is_connected(*node)).count();
            let here = nodes().any(|node| node == self.node);
            if here || connected > placement.replicas.len() / 2 {
                unreachable_since.remove(shard);
            } else {
                unreachable_since.entry(*shard).or_insert_with(now);
            }
        }
    }

    /// Remote shards that this node cannot reach.
    pub(crate) fn out_of_reach(&self) -> BTreeSet<GroupId> {
        let unreachable_since = self.unreachable_since.lock();
        let long = unreachable_since.iter().filter(|(_, since)| since.elapsed() >= OUT_OF_REACH);
        long.map(|(shard, _)| GroupId::of_shard(*shard)).collect()
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::ShardId;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_line_tells_it_and_one_that_it_is_over() {
        let limit = Duration::from_millis(2_000);
        let shard = |shard: u16, age_ms: u64| {
            let age = Some(Duration::from_millis(age_ms));
            let state = if age_ms >= 2_000 { QuorumState::Lost } else { QuorumState::Held };
            (GroupId::of_shard(ShardId(shard)), Quorum { state, age, led_age: age, limit })
        };
        let mut log = QuorumLog::default();
        log.observe(&[shard(0, 300), shard(1, 1_999)]);
        assert_eq!(log.since, None);
        log.observe(&[shard(0, 300), shard(1, 2_000), shard(2, 1_800)]);
        assert_eq!(names(&log.lost), "shards 1-2", "2 is about to be lost as well");
        let first = log.since;
        log.observe(&[shard(0, 2_000), shard(1, 2_500)]);
        assert_eq!(log.since, first, "not another line at once");
        tokio::time::advance(LOG_INTERVAL).await;
        log.observe(&[shard(0, 2_000), shard(1, 2_500)]);
        assert_eq!(names(&log.lost), "shards 0-2");
        let second = log.since;
        assert_ne!(second, first);
        tokio::time::advance(LOG_INTERVAL).await;
        log.observe(&[shard(0, 4_000), shard(1, 100)]);
        assert_eq!(log.since, second, "nothing new");
        log.observe(&[shard(0, 10), shard(1, 100)]);
        assert_eq!((log.since, log.lost.len()), (None, 0));
    }
}
