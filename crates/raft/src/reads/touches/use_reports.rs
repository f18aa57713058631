//! Keeps the leader's idle times true: advances their clock, and reports the reads that a follower serves.
//!
//! Unlike a touch, a use must not get lost: a program would delete a key that is in use.

use std::time::Duration;

use parking_lot::Mutex;
use raftcache_base::transport::SharedTransport;
use raftcache_core::shard::machine::Machine;
use raftcache_core::types::commands::MarkUsed;
use raftcache_core::types::{Answer, Query};

use super::KeyHashes;
use super::read_reports::send;
use crate::replica::Replica;

/// The uses that the leader has not confirmed.
#[derive(Debug, Default)]
pub struct UseReports {
    /// Held for moments. The set has the hashes of the report, and is never iterated.
    next: Mutex<(MarkUsed, KeyHashes)>,
}

impl UseReports {
    /// Notes the keys that this follower has served.
    pub fn note(&self, machine: &Machine, queries: &[Query], answers: &[Answer]) {
        let reads = queries.iter().zip(answers);
        let hits = reads.filter(|(query, answer)| query.is_use() && answer.hit() == Some(true));
        self.add(hits.flat_map(|(query, _)| query.keys()).map(|key| machine.hash_of(key)), false);
    }

    fn add(&self, hashes: impl Iterator<Item = u32>, is_all: bool) {
        let mut next = self.next.lock();
        let (report, members) = &mut *next;
        report.is_all |= is_all;
        for hash in hashes {
            report.is_all |= members.len() == MarkUsed::HASHES_MAX;
            if report.is_all {
                return report.hashes.clear();
            }
            if members.insert(hash) {
                report.hashes.push(hash);
            }
        }
    }

    /// Runs until dropped.
    pub async fn run(&self, replica: &Replica<Machine>, transport: &SharedTransport) {
        loop {
            tokio::time::sleep(Duration::from_secs(1)).await;
            replica.with_machine(Machine::tick_idle_clock);
            let (report, _) = std::mem::take(&mut *self.next.lock());
            // A new leader has marked all keys.
            if report == MarkUsed::default() || replica.is_leader() {
                continue;
            }
            if !send(replica, transport, vec![Query::MarkUsed(report.clone())]).await {
                self.add(report.hashes.into_iter(), report.is_all);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_keys_become_a_use_of_all() {
        let reports = UseReports::default();
        reports.add([7, 8, 7].into_iter(), false);
        assert_eq!(reports.next.lock().0, MarkUsed { hashes: vec![7, 8], is_all: false });
        reports.add(0..=MarkUsed::HASHES_MAX as u32, false);
        assert_eq!(reports.next.lock().0, MarkUsed { hashes: Vec::new(), is_all: true });
    }
}
