//! The interface of a state machine to the Raft layer: apply, snapshot in chunks, restore.

use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use raftcache_core::shard::tiered::{PinnedValue, TierUsage, WeakValue};
use raftcache_core::shard::unfilled::Unfilled;
use raftcache_core::types::{Level, Reply, wire};

use crate::apply::summary::Summary;

/// The result of applying one entry; openraft hands it back to the proposer.
#[derive(Clone, Debug, Default)]
pub enum Applied {
    /// Blank and membership entries.
    #[default]
    Nothing,
    /// The replies of a shard's group, one for each write of the batch.
    Replies(Vec<Reply>),
    /// The controller's reply, in its own encoding.
    Opaque(Bytes),
}

/// Counts of cache entries removed by eviction and by expiry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Removed {
    pub evicted: u64,
    pub expired: u64,
    /// Fields of hashes.
    pub expired_fields: u64,
}

/// A deterministic state machine behind a group. All calls are made in log order.
pub trait StateMachine: Send + Sync + Sized + 'static {
    /// Collects the chunks of a snapshot.
    type Restorer: Restorer<Machine = Self>;

    /// Applies the payload of the entry at `index`. An error means the log is damaged (a record
    /// that passed its checksum cannot be decoded): the replica stops.
    fn apply(&mut self, index: u64, payload: Bytes) -> Result<Applied, wire::Error>;

    /// Applies the payload, unless the machine's state makes that long work. Then it changes nothing, and returns `None`.
    fn apply_if_short(
        &mut self,
        index: u64,
        payload: Bytes,
    ) -> Result<Option<Applied>, wire::Error> {
        self.apply(index, payload).map(Some)
    }

    /// Whether `apply` may take seconds for this payload in any state. Such an entry is applied outside the runtime.
    fn is_long_entry(_payload: &Bytes) -> bool {
        false
    }

    /// Work that shortens the `apply` of the next entry, a long one. `apply` has the same effect without it.
    /// `read` locks the machine for a moment. The result is kept until the entry is applied.
    fn prebuild<G: Deref<Target = Self>>(
        _read: impl Fn() -> G,
        _payload: Bytes,
    ) -> Option<Box<dyn Send>> {
        None
    }

    fn summary(&self) -> Summary {
        Summary { digest: self.digest(), live_bytes: self.live_bytes(), ..Summary::default() }
    }

    /// Pins the tiered values that `apply` may read for this payload. Load them, and ask again until all are loaded.
    fn pin_values(&self, _payload: &Bytes) -> Vec<PinnedValue> {
        Vec::new()
    }

    /// The tiered values that were created since the last call.
    fn take_new_values(&mut self) -> Vec<WeakValue> {
        Vec::new()
    }

    /// The log has reached `index` without `apply`: by an entry without a payload, or by a snapshot.
    fn skip_to(&mut self, _index: u64) {}

    /// Applies the blank entry with which a leader begins its term.
    fn begin_term(&mut self) {}

    /// The next entry of a committed change that takes several. A replica without a leader applies it by itself.
    fn owed_entry(&self) -> Option<Bytes> {
        None
    }

    /// The level that the group has applied.
    fn level(&self) -> Level;

    /// Whether replicas record a change feed, from which a client can learn of an entry before the leader applies it.
    fn is_recording(&self) -> bool {
        false
    }

    /// Fails if a newer build wrote the payload of an entry. Such an entry must not enter the log.
    fn check_format(_payload: &Bytes) -> Result<(), wire::Newer> {
        Ok(())
    }

    /// Starts a point-in-time walk of the present state, while later entries are applied.
    /// At most one walk is under way; beginning another abandons the first.
    fn snapshot_begin(&mut self);

    /// Next chunk of the walk, of about `bytes_max` bytes; `None` when all has been given.
    fn snapshot_chunk(&mut self, bytes_max: usize) -> Option<Unfilled<Bytes>>;

    /// Ends the walk, finished or not.
    fn snapshot_end(&mut self);

    /// This restored machine takes the place of `old`. Until then a snapshot may still be refused, and must have no
    /// effect on the replica.
    fn take_over(&mut self, _old: &Self) {}

    /// Stops updating the indexes that are cheaper to build at once. A restored machine begins so. No result changes.
    fn defer_indexes(&mut self) {}

    /// Builds the deferred indexes, which takes time for each key. Otherwise their first use does.
    fn build_indexes(&self) {}

    /// An empty stand-in for the time in which a snapshot is loaded; `None` if the machine is always small.
    fn vacant(&self) -> Option<Self> {
        None
    }

    /// Order-independent hash of the replicated state (INV-3).
    fn digest(&self) -> u64;

    /// Log time, milliseconds; only grows. 0 where entries carry none.
    fn log_time_ms(&self) -> u64 {
        0
    }

    /// Wall time less log time, milliseconds; `None` if it is not known, or entries carry no time.
    fn wall_offset_ms(&self) -> Option<i64> {
        None
    }

    /// Removed values that are slow to drop, for the caller to drop on another thread. Called after each apply and at
    /// the end of each walk.
    fn take_garbage(&mut self) -> Option<Box<dyn Send>> {
        None
    }

    /// Entries that were evicted, and that expired, since this machine began. Not replicated.
    fn removed(&self) -> Removed {
        Removed::default()
    }

    /// Bytes a snapshot would take, roughly: how much log is worth keeping instead of one.
    fn live_bytes(&self) -> u64 {
        0
    }
}

/// Collects the chunks of a snapshot, in order.
pub trait Restorer: Default + Send + 'static {
    type Machine;

    fn push(&mut self, chunk: Bytes) -> Result<(), wire::Error>;

    /// Checks a chunk's checksum and format, and keeps nothing.
    fn check(_chunk: Bytes) -> Result<(), wire::Error> {
        Ok(())
    }

    /// Lets the machine's values spill. Call it before the first chunk.
    fn set_tier(&mut self, _usage: Arc<TierUsage>) {}

    /// The tiered values of the chunks since the last call.
    fn take_new_values(&mut self) -> Vec<WeakValue> {
        Vec::new()
    }

    /// Checks completeness and gives the machine.
    fn finish(self) -> Result<Self::Machine, wire::Error>;
}
