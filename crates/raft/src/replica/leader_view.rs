//! Publishes a replica's view of its leader and its quorum.

use std::sync::Weak;
use std::sync::atomic::Ordering;

use openraft::ServerState;
use openraft::async_runtime::{Instant as _, WatchReceiver};
use openraft::metrics::RaftServerMetrics;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::watch;
use raftcache_core::text::units::time::millis;
use raftcache_core::types::{Error, Reason};

use super::{Inner, Leader, Replica, StateMachine};
use crate::election::quorum::{Quorum, QuorumRole, QuorumState};
use crate::metrics::RaftMetrics;
use crate::types::{LogId, TypeConfig, Vote};

/// Names a leader only while it has a quorum, as far as this replica can tell.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct LeaderView {
    pub(crate) leader: Option<Leader>,
    pub(crate) quorum: QuorumState,
    /// openraft waits for the disk, and answers nobody.
    pub(crate) is_stalled: bool,
}

impl<M: StateMachine> Replica<M> {
    /// The quorum, evaluated now.
    pub fn quorum(&self) -> Quorum {
        self.inner.evaluate()
    }

    /// True if no majority was heard of for so long that requests are not kept waiting for one.
    pub fn has_lost_quorum(&self) -> bool {
        self.inner.leader_view.borrow().quorum == QuorumState::Lost
    }

    /// See `LeaderView::is_stalled`.
    pub(crate) fn is_stalled(&self) -> bool {
        self.inner.leader_view.borrow().is_stalled
    }

    /// Waits for an answer of openraft; `None` once the disk holds it up.
    pub(super) async fn unless_stalled<T>(&self, answer: impl Future<Output = T>) -> Option<T> {
        let mut view = self.watch_leader_view();
        let stalls = async { view.wait_for(|view| view.is_stalled).await.is_ok() };
        tokio::select! {
            biased;
            answer = answer => Some(answer),
            true = stalls => None,
        }
    }

    pub(crate) fn watch_leader_view(&self) -> watch::Receiver<LeaderView> {
        self.inner.leader_view.clone()
    }

    /// The error for a request that is rejected for lack of a quorum.
    pub(crate) fn no_quorum(&self) -> Error {
        let silent = self.quorum().age.unwrap_or_else(|| self.inner.settings.no_quorum_after());
        let silent_ms = millis(silent);
        let reason = Reason::NoQuorum { group: self.inner.key.group, silent_ms };
        Error::from(reason).retry_after(crate::settings::NO_QUORUM_RETRY_AFTER)
    }
}

impl<M: StateMachine> Inner<M> {
    fn evaluate(&self) -> Quorum {
        let server = self.raft.server_metrics();
        let data = self.raft.data_metrics();
        // openraft's instant is a type of its own: only how long ago it was can be asked of it.
        let acked = data.borrow_watched().last_quorum_acked;
        let acked = acked.and_then(|acked| now().checked_sub(acked.into_inner().elapsed()));
        let (voters, leads) = {
            let seen = server.borrow_watched();
            let voters = seen.membership_config.membership().get_joint_config().clone();
            (voters, seen.state == ServerState::Leader)
        };
        let role = QuorumRole { own: self.key.replica, voters, leads, acked };
        self.context.quorum.evaluate(&role, self.settings.no_quorum_after())
    }
}

/// The server metrics that decide the view. The others change with every append.
#[derive(PartialEq)]
struct ServerRole {
    vote: Vote,
    state: ServerState,
    leader: Option<Leader>,
    membership: Option<LogId>,
}

impl ServerRole {
    fn of(seen: &RaftServerMetrics<TypeConfig>) -> Self {
        let members = &seen.membership_config;
        let leader = seen.current_leader.and_then(|replica| {
            let node = members.membership().get_node(&replica)?.node;
            Some(Leader { term: seen.vote.leader_id.term, replica, node })
        });
        ServerRole { vote: seen.vote, state: seen.state, leader, membership: *members.log_id() }
    }
}

/// Waits until the role differs from `known`. False if openraft has stopped.
async fn role_changed(
    server: &mut watch::Receiver<RaftServerMetrics<TypeConfig>>,
    known: ServerRole,
) -> bool {
    server.wait_for(|seen| ServerRole::of(seen) != known).await.is_ok()
}

/// Publishes the view whenever it changes, until the replica stops or is dropped.
pub(super) async fn publish_leader_view<M: StateMachine>(
    this: &Weak<Inner<M>>,
    leader_view: &watch::Sender<LeaderView>,
) {
    let Some(mut server) = this.upgrade().map(|inner| inner.raft.server_metrics()) else { return };
    let Some(mut stalls) = this.upgrade().map(|inner| inner.log.watch_stall()) else { return };
    let mut last = None;
    loop {
        let Some(inner) = this.upgrade() else { return };
        let role = ServerRole::of(&server.borrow_and_update());
        let stall = *stalls.borrow_and_update();
        let leader = role.leader.filter(|leader| leader.term >= stall.term);
        let leads = leader.filter(|_| role.state == ServerState::Leader);
        if let Some(leader) = leads {
            // By the votes of a majority.
            inner.context.quorum.on_leader_contact(leader.term, None);
            inner.freshness.leads(leader.term);
        }
        inner.leads_term.store(leads.map_or(0, |leader| leader.term), Ordering::Release);
        let quorum = inner.evaluate();
        let next = LeaderView {
            leader: leader.filter(|_| quorum.is_led()),
            quorum: quorum.state,
            is_stalled: stall.is_ongoing,
        };
        if next.leader.is_some() && next.leader != last {
            last = next.leader;
            inner.count_leader();
        }
        leader_view.send_if_modified(|current| {
            let changed = *current != next;
            *current = next;
            changed
        });
        inner.receiver.drop_abandoned();
        let context = inner.context.clone();
        drop(inner);
        tokio::select! {
            biased;
            changed = role_changed(&mut server, role) => if !changed { break },
            () = context.quorum.new_leader() => {}
            Ok(()) = stalls.changed() => {}
            () = tokio::time::sleep(quorum.recheck_after()) => {}
        }
    }
    if let Some(inner) = this.upgrade() {
        inner.leads_term.store(0, Ordering::Release);
    }
    leader_view.send_replace(LeaderView::default());
}

impl<M: StateMachine> Inner<M> {
    fn count_leader(&self) {
        let (group, labels) = self.metrics.of::<RaftMetrics>().group(self.key.group);
        group.leader_changes.with_label_values(&labels).inc();
        // Exported from 0, so that `increase` sees the first one.
        group.early_elections.with_label_values(&labels);
    }
}
