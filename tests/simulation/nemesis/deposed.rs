//! Faults after which a node takes itself for the leader while another one writes. Usual clients seldom read in the
//! short time that matters, so each key gets a client that writes through the others and then reads at that node.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::now;
use raftcache_base::transport::FrameKind;
use raftcache_core::types::Consistency;

use super::Nemesis;
use crate::client::Client;
use crate::intent::Intent;
use crate::plan::Bug;

/// The slowest clock of a leader that the lease allows for, in millionths of the rate of its voters.
pub const MARGIN_PPM: u64 = 750_000;
/// Longer than an election takes.
const CONTENDED: Duration = Duration::from_millis(2_500);

/// The client of one key.
struct Witness {
    client: Client,
    slot: usize,
    old: u64,
}

impl Witness {
    async fn write_elsewhere(&mut self) -> bool {
        self.client.through = self.client.cluster.others(self.old);
        self.client.overwrite(self.slot).await
    }

    async fn read_at_old(&mut self, consistency: Consistency) {
        self.client.through = vec![self.old];
        self.client.one(&format!("key-{}", self.slot), Intent::Get { consistency }).await;
    }

    async fn contend(mut self, consistency: Consistency) {
        let until = now() + CONTENDED;
        while now() < until {
            let written = self.write_elsewhere().await;
            if written {
                self.read_at_old(consistency).await;
            }
            tokio::time::sleep(Duration::from_millis(if written { 200 } else { 20 })).await;
        }
    }
}

impl Nemesis {
    fn witnesses(&self, old: u64) -> Vec<Witness> {
        let witness = |slot: usize| {
            let id = 1_000 * self.faults as u32 + slot as u32;
            let client = Client::new(id, Arc::clone(&self.cluster), Arc::clone(&self.book));
            Witness { client, slot, old }
        };
        (0..self.cluster.plan.keys as usize).map(witness).collect()
    }

    pub(super) async fn contend(&self, old: u64, consistency: Consistency) {
        join_all(self.witnesses(old).into_iter().map(|witness| witness.contend(consistency))).await;
    }

    pub(super) async fn pause(&mut self) {
        let id = if self.one_in(4) { self.any() } else { self.leader() };
        let process = self.cluster.process(id);
        self.book.note(format_args!("n{id} is paused"));
        self.cluster.request_leases(id).await;
        process.pause();
        self.rest(100, 4_000).await;
        let mut witnesses = self.witnesses(id);
        join_all(witnesses.iter_mut().map(Witness::write_elsewhere)).await;
        let consistency = match (self.one_in(4), self.cluster.plan.changes_reads) {
            (true, _) => Consistency::Quorum,
            (false, true) => Consistency::Linearizable,
            (false, false) => Consistency::Lease,
        };
        let reads = join_all(witnesses.iter_mut().map(|witness| witness.read_at_old(consistency)));
        let resume = async {
            self.rest(1, 5).await;
            self.book.note(format_args!("n{id} goes on"));
            process.resume(self.one_in(2));
        };
        tokio::join!(reads, resume);
    }

    pub(super) async fn slow_lease(&mut self) {
        let leader = self.leader();
        let bug = self.cluster.plan.bug;
        let rate_ppm = match bug {
            Bug::BeyondMargin => 20_000,
            _ if self.one_in(2) => MARGIN_PPM,
            _ => MARGIN_PPM + self.random.bits() % (1_000_000 - MARGIN_PPM),
        };
        self.cluster.request_leases(leader).await;
        self.set_rate(leader, rate_ppm);
        self.isolate(leader);
        // Or its own timer, which keeps the true rate, would tell it that its majority is gone.
        let process = self.cluster.process(leader);
        process.starve("leader watch");
        self.contend(leader, Consistency::Lease).await;
        process.resume(false);
        self.cluster.set_clock_rate(leader, 1_000_000);
    }

    pub(super) async fn deaf_hand_over(&mut self) {
        let leader = self.leader();
        self.book.note(format_args!("n{leader} hears nobody, and hands over"));
        self.cluster.request_leases(leader).await;
        self.cluster.deafen(leader);
        self.contend_at_hand_over(leader, leader, Consistency::Lease).await;
    }

    /// Only a successor that need not wait for an election writes soon enough: later the old leader has no log time
    /// any more, and reads nothing for that reason alone.
    async fn contend_at_hand_over(&mut self, leader: u64, reader: u64, consistency: Consistency) {
        let (groups, deadline) = (self.cluster.groups(), now() + Duration::from_secs(1));
        let own = groups.iter().filter(|(id, _)| *id == leader);
        let handed = join_all(own.map(|(_, group)| group.replica().hand_over(deadline)));
        let contend = async {
            self.rest(10, 100).await;
            self.contend(reader, consistency).await;
        };
        // Whether they were taken over, it cannot know.
        drop(tokio::join!(handed, contend));
    }

    pub(super) async fn late_watch(&mut self) {
        let leader = self.leader();
        let others = self.cluster.others(leader);
        let voter = others[self.random.bits() as usize % others.len()];
        self.book.note(format_args!("n{leader} and n{voter} do not publish who leads"));
        let late = [leader, voter].map(|id| self.cluster.process(id));
        late.iter().for_each(|process| process.starve("leader watch"));
        let is_forwarded = match self.cluster.plan.bug {
            Bug::None => self.one_in(2),
            bug => bug == Bug::CarriedSameVote,
        };
        let (heard, reader) =
            if is_forwarded { (FrameKind::Forward, voter) } else { (FrameKind::Confirm, leader) };
        self.cluster
            .network
            .set_filter(Box::new(move |_, to, kind| kind == heard || to.0 != leader));
        self.contend_at_hand_over(leader, reader, Consistency::Quorum).await;
        late.iter().for_each(|process| process.resume(false));
    }
}
