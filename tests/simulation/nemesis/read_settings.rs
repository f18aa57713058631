//! Nodes turn lease reads on and off while a fault stands.

use std::sync::Arc;
use std::time::Duration;

use raftcache_base::runtime::random::Random;
use raftcache_core::cluster::table::LinearizableReads;

use super::Nemesis;
use super::kinds::Fault;
use crate::book::Book;
use crate::cluster::Cluster;

/// Longer than the second for which a leader renews an unused lease, so that leases also lapse.
const PAUSE_MS_MAX: u64 = 1_500;

impl Nemesis {
    pub(super) async fn bring_beside_read_changes(&mut self, fault: Fault) {
        let (cluster, book) = (Arc::clone(&self.cluster), Arc::clone(&self.book));
        // Numbers of its own leave the fault as it is.
        let random = Random::new(cluster.plan.seed ^ 0x1ea5 ^ (self.faults << 32));
        let (changes, fault) = (change_reads(&cluster, &book, random), Box::pin(self.bring(fault)));
        tokio::select! {
            biased;
            () = changes, if cluster.plan.changes_reads => {}
            () = fault => {}
        }
    }
}

/// Runs until it is dropped.
async fn change_reads(cluster: &Cluster, book: &Book, mut random: Random) {
    loop {
        let id = 1 + random.bits() % cluster.plan.nodes;
        let reads = match random.bits() % 3 {
            0 => LinearizableReads::Quorum,
            _ => LinearizableReads::Lease,
        };
        book.note(format_args!("n{id} reads by {reads}"));
        cluster.set_reads(id, reads);
        tokio::time::sleep(Duration::from_millis(1 + random.bits() % PAUSE_MS_MAX)).await;
    }
}
