//! Faults that close connections: kills, resets, and a firewall that makes a living leader look dead.

use std::time::Duration;

use raftcache_base::runtime::random::Random;
use raftcache_base::runtime::task;
use raftcache_core::types::{Consistency, NodeId};
use tokio::time::sleep;

use super::{MARGIN_PPM, Nemesis};
use crate::cluster::Cluster;
use crate::disks::until;

/// Longer than a promise on demand.
const PROMISE_OVER: Duration = Duration::from_millis(150);

impl Cluster {
    /// As `crash`, but the machine stays up: each peer's first redial is refused after its back-off.
    pub fn kill(&self, id: u64) {
        self.crash(id);
        let mut random = Random::new(self.plan.seed ^ id);
        for peer in self.others(id) {
            let backoff = random.duration(&(Duration::from_millis(5)..Duration::from_millis(10)));
            let network = self.network.clone();
            drop(task::spawn("redial", async move {
                sleep(backoff).await;
                network.refuse_redial(NodeId(peer), NodeId(id));
            }));
        }
    }

    /// Has the node's leaders keep leases for the next second, as a lease read does. Returns when all have one, or
    /// gives up: a fault may prevent it.
    pub async fn request_leases(&self, id: u64) {
        for _ in 0..PROMISE_OVER.as_millis() {
            let mut waiting = self.groups();
            waiting.retain(|(node, group)| {
                *node == id
                    && group.replica().is_leader()
                    && group.replica().leased_term().is_none()
            });
            if waiting.is_empty() {
                return;
            }
            sleep(Duration::from_millis(1)).await;
        }
    }

    /// Waits until every follower of a shard could be elected early, and write at once.
    pub async fn await_successors(&self) {
        until("the followers can succeed their leaders", || {
            let groups = self.groups();
            let mut replicas = groups.iter().map(|(_, group)| group.replica());
            replicas.all(|replica| replica.is_leader() || replica.can_succeed_early())
        })
        .await;
    }

    /// Makes a node with leases look dead. It loses its link to `first` so early that those promises are over, and its
    /// other links only `linger` after the refusals.
    pub async fn feign_death(&self, id: u64, first: u64, linger: Duration) {
        self.request_leases(id).await;
        self.network.partition(&[&[NodeId(id)], &[NodeId(first)]]);
        sleep(PROMISE_OVER).await;
        for peer in self.others(id) {
            self.network.reset(NodeId(id), NodeId(peer));
            self.network.refuse_redial(NodeId(peer), NodeId(id));
        }
        sleep(linger).await;
        self.isolate(id);
    }

    /// A node that leads a shard which `old` believes to lead, as soon as an early election has made one.
    pub async fn early_successor(&self, old: u64) -> Option<u64> {
        for _ in 0..PROMISE_OVER.as_millis() {
            let groups = self.groups().into_iter().filter(|(_, group)| group.replica().is_leader());
            let leaders: Vec<_> =
                groups.map(|(id, group)| (id, group.replica().key().group)).collect();
            let found =
                leaders.iter().find(|(id, group)| *id != old && leaders.contains(&(old, *group)));
            if let Some((id, _)) = found {
                return Some(*id);
            }
            sleep(Duration::from_millis(1)).await;
        }
        None
    }
}

impl Nemesis {
    pub(super) async fn resets(&mut self) {
        let leader = self.leader();
        self.book.note(format_args!("connections of n{leader} are reset"));
        for _ in 0..10 {
            self.cluster.request_leases(leader).await;
            for peer in self.cluster.others(leader) {
                let (network, leader, peer) = (&self.cluster.network, NodeId(leader), NodeId(peer));
                match self.random.bits() % 4 {
                    0 => network.reset(leader, peer),
                    1 => network.reset(peer, leader),
                    2 => network.refuse_redial(peer, leader),
                    _ => {}
                }
            }
            self.rest(1, 150).await;
        }
    }

    pub(super) async fn feigned_death(&mut self) {
        let leader = self.leader();
        let others = self.cluster.others(leader);
        let first = others[self.random.bits() as usize % others.len()];
        let linger =
            Duration::from_millis(if self.one_in(2) { 0 } else { self.random.bits() % 100 });
        self.book.note(format_args!("n{leader} refuses connections, and loses n{first} first"));
        if self.one_in(3) {
            self.set_rate(leader, MARGIN_PPM);
        }
        self.cluster.feign_death(leader, first, linger).await;
        if self.one_in(3) {
            let paused = self.any();
            let process = self.cluster.process(paused);
            process.pause();
            self.rest(1, 200).await;
            process.resume(self.one_in(2));
        }
        let successor = self.cluster.early_successor(leader).await;
        self.book.note(format_args!("succeeded early by {successor:?}"));
        self.contend(leader, Consistency::Lease).await;
        self.cluster.set_clock_rate(leader, 1_000_000);
    }
}
