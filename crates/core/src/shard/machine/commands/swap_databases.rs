//! Moves the keys of a swap, a bounded number in each log entry (docs/adr/0019-cross-shard.md).
//!
//! Each move is an ordinary write with a new version. So snapshots, migrations, the feed and watchers need no rule for it.
//!
//! The first `Finish` records the decision. The shard then keeps its locks, and its leader logs a further `Finish` for
//! each step. The progress is in snapshots and digests, so a new leader or `shard recover` needs no other shard.

use bytes::Bytes;

use crate::redis::cause::Cause;
use crate::shard::batch_state::{PreparedCommit, SwapProgress};
use crate::shard::keyspace::slot_of_position;
use crate::shard::machine::Machine;
use crate::testing::tiny;
use crate::types::{Command, Database};

/// A step ends at the first position after it has visited this many entries, or copies this many bytes. All shards of
/// a node step together on its workers, and heartbeats wait behind them.
const STEP_ENTRIES: usize = 1024;
const STEP_BYTES: usize = 1 << 20;

impl Machine {
    /// The pairs of keys that the next step exchanges, and the position of the step after it.
    pub(in crate::shard::machine) fn next_swapped(
        &self,
        prepared: &PreparedCommit,
    ) -> (Vec<[Bytes; 2]>, Option<u32>) {
        let body = &prepared.prepare.body;
        let current =
            prepared.progress.and_then(|at| Some((at, &body.writes().nth(at.write)?.command)));
        let Some((progress, Command::SwapDatabases(swap))) = current else {
            return (Vec::new(), None);
        };
        if swap.databases().iter().all(|database| self.keyspace.totals(*database).keys == 0) {
            return (Vec::new(), None);
        }
        let (mut pairs, mut bytes, mut last, mut next) = (Vec::new(), 0, None, None);
        let is_visited =
            |of: Database| swap.databases().contains(&of) || !self.level.has_swaps_by_database();
        for (visited, (position, entry)) in
            self.keyspace.walk_in(is_visited, progress.position, u32::MAX).enumerate()
        {
            // INV-3: replicas order the entries of one position differently.
            if last.replace(position) != Some(position)
                && (visited >= tiny::or(STEP_ENTRIES, 2) || bytes >= STEP_BYTES)
            {
                next = Some(position);
                break;
            }
            // Other slots have left, or arrive from a shard that has finished this swap.
            if entry.version <= progress.began_version
                && body.slots.contains(slot_of_position(position))
                && let Some(pair) = swap.pair_of(entry.key())
            {
                let other = self.entry(&pair[usize::from(pair[0] == entry.key())]);
                bytes += entry.stored_len() + other.map_or(0, |other| other.stored_len());
                pairs.push((slot_of_position(position), pair));
            }
        }
        pairs.sort_unstable();
        pairs.dedup();
        (pairs.into_iter().map(|(_, pair)| pair).collect(), next)
    }

    /// Runs one step. `None` after the last.
    pub(super) fn continue_swap(&mut self, prepared: &PreparedCommit) -> Option<SwapProgress> {
        let (pairs, next) = self.next_swapped(prepared);
        pairs.iter().for_each(|pair| self.exchange(pair));
        Some(SwapProgress { position: next?, ..prepared.progress? })
    }

    /// Gives each key the other's value and deadline. If one holds a lock, both stay: nobody else may acquire it.
    pub(in crate::shard::machine) fn exchange(&mut self, keys: &[Bytes; 2]) {
        self.feed_group();
        let found = keys.each_ref().map(|key| self.find_alive(key));
        if found.iter().flatten().any(|id| self.keyspace.get(*id).is_lock()) {
            return;
        }
        self.feed_cause(Cause::SWAPDB);
        let arriving = [0, 1].map(|at| {
            let (from, version) = (found[1 - at]?, self.extra_version());
            Some(self.keyspace.get(from).renamed(self.keyspace.seed(), &keys[at], version))
        });
        // Removals come first, so that a full follower cluster has room.
        for at in if arriving[0].is_none() { [0, 1] } else { [1, 0] } {
            match (&arriving[at], found[at]) {
                (Some(entry), old) => self.put(old, &entry.view()),
                (None, Some(old)) => {
                    self.remove(old);
                    self.note_removal(&keys[at], self.version);
                }
                (None, None) => {}
            }
        }
        arriving.iter().flatten().for_each(|entry| self.garbage.spare_tree_of(&entry.view()));
    }
}
