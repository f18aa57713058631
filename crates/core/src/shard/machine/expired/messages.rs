//! Reaps the expired messages that streams remember for their idempotent producers. A rule of level 6.
//!
//! Commands ignore an expired message by its time, so their replies do not depend on when it is reaped. So the stream keeps its
//! version, and no watch is aborted. Follower clusters get the change as a patch of that same version.

use crate::collection::{Collection, Form};
use crate::redis::cause::Cause;
use crate::shard::keyspace::{EntryId, EntryRef};
use crate::shard::machine::Machine;
use crate::types::{Command, Write};

/// The messages that a log entry reaps, without and with a tick. The patch of one stream must fit into the change feed.
const ENTRY_MESSAGES: usize = 16;
const TICK_MESSAGES: usize = 256;

impl Machine {
    /// Messages reaped since this replica started; not replicated.
    pub fn expired_messages(&self) -> u64 {
        self.expired_messages
    }

    /// Whether the source of a follower may have reaped from this copy of a stream, and kept its version.
    pub(in crate::shard::machine) fn may_miss_reaping(&self, copy: &EntryRef<'_>) -> bool {
        let stream = copy.tree().and_then(|tree| tree.view().stream());
        self.level.has_message_reaping()
            && stream.is_some_and(|stream| stream.first_message_expiry_ms().is_some())
    }

    /// A follower leaves the reaping to its source.
    #[inline]
    pub(in crate::shard::machine) fn next_message_reaping_ms(&self) -> Option<u64> {
        let first_ms = self.deadlines.streams().first_ms()?;
        (self.level.has_message_reaping() && !self.is_follower()).then_some(first_ms)
    }

    /// The next stream whose expired messages an entry at `log_time_ms` would reap.
    #[inline]
    pub(in crate::shard::machine) fn stream_to_reap(&self, log_time_ms: u64) -> Option<EntryId> {
        self.next_message_reaping_ms()?;
        self.first_unfrozen(self.deadlines.streams().due(log_time_ms))
    }

    /// Runs behind the entry's scripts or `Prepare`, which were computed without it.
    #[cold]
    pub(in crate::shard::machine) fn reap_messages(&mut self, writes: &[Write]) {
        let has_tick = writes.iter().any(|write| matches!(write.command, Command::Tick));
        let mut left = if has_tick { TICK_MESSAGES } else { ENTRY_MESSAGES };
        self.if_recording(|recorder| recorder.begin_group(false));
        self.feed_cause(Cause::GROUP_PROGRESS);
        while left > 0
            && let Some(id) = self.stream_to_reap(self.log_time_ms)
        {
            left -= self.reap_stream(id, left).max(1);
        }
    }

    /// Returns the number of forgotten messages, which is at most `count`.
    fn reap_stream(&mut self, id: EntryId, count: usize) -> usize {
        let (seed, now_ms) = (self.keyspace.seed(), self.log_time_ms);
        if !self.keyspace.get(id).is_alive(now_ms) {
            self.remove_expired(id);
            return 0;
        }
        let (version, base, mut forgotten) =
            (self.keyspace.get(id).version, self.patch_base(id), 0);
        self.change_unused_tree(id, |tree| {
            let mut value = Collection::from_form(Form::Large(tree), seed);
            forgotten =
                value.stream_mut().map_or(0, |mut it| it.forget_expired_messages(now_ms, count));
            let Form::Large(tree) = value.into_form() else {
                unreachable!("a large collection stays large")
            };
            (tree, version)
        });
        if base.is_some() {
            let entry = self.keyspace.get(id).to_entry();
            self.record_tree_change(&entry.view(), version, base);
        }
        self.expired_messages += forgotten as u64;
        forgotten
    }
}
