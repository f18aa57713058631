//! Follows slots through the feeds of their shards: `requests` decides what to ask, and `replies` makes the events.
//!
//! ```text
//! unstarted --Now--> reading --Moved--> moved --Owned--> reading, in the target
//!                       |                 |
//!                       +-----------------+--> no way to continue --Now--> reading after a Resync, or halted
//! ```

mod replies;
mod requests;

use std::collections::{BTreeMap, BTreeSet};

use super::cursor::{Cursor, Track};
use super::event::{FeedEvent, ResyncReason};
use super::filter::Filter;
use super::group_waits::GroupWaits;
use crate::types::{MigrationId, ShardId, SlotSet};

/// The settings of a reader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReaderOptions {
    pub filter: Filter,
    /// List the keys at the start and after each resync.
    pub list: bool,
    /// Halt slots whose keys the cluster may have lost, instead of resyncing them. A follower may hold the last copy.
    pub halt_on_loss: bool,
    /// See `FeedRequest::bytes_max`.
    pub bytes_max: u32,
}

/// The result of one reply.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReadStep {
    pub events: Vec<FeedEvent>,
    /// The slots that the replica serves, that are listed, and that are read up to its last applied entry.
    pub caught_up: SlotSet,
    /// The shard cannot answer yet. Wait briefly before asking it again.
    pub back_off: bool,
}

/// The kinds of request. They take turns, so that a fenced slot does not delay the other slots of its shard.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
enum RequestKind {
    Search,
    Start,
    #[default]
    Read,
}

/// The reader's exchange with one shard.
#[derive(Clone, Debug, Default)]
struct ShardExchange {
    last_answered: RequestKind,
    /// The number of the last request.
    request: u64,
    /// A replica refused the last read, so the leader must answer the next.
    needs_leader: bool,
    /// The slots that needed a position when the last request was made.
    starts: Vec<SlotStart>,
}

/// Slots that need a new position.
#[derive(Clone, Debug)]
struct SlotStart {
    slots: SlotSet,
    /// Their track, and why it ends. `None` for unstarted slots.
    after: Option<(Track, ResyncReason)>,
}

/// Turns the replies of shards into one stream of events, ordered for each slot.
///
/// Shards may be asked in parallel, with one request in flight for each. A request may be abandoned at any time.
#[derive(Clone, Debug)]
pub struct Reader {
    options: ReaderOptions,
    slots: SlotSet,
    /// Invariant: has no slot of `halted` or `unstarted`.
    cursor: Cursor,
    halted: Cursor,
    unstarted: SlotSet,
    /// Why the unstarted slots have missed changes, if they have.
    missed: Option<ResyncReason>,
    /// For each migration whose target is unknown, the shards that have no record of it.
    searched: BTreeMap<MigrationId, BTreeSet<ShardId>>,
    exchanges: BTreeMap<ShardId, ShardExchange>,
    waits: GroupWaits,
    /// Counts the requests.
    requests: u64,
}

impl Reader {
    /// Starts from now, or with a listing.
    pub fn new(cluster_id: u128, slots: SlotSet, options: ReaderOptions) -> Self {
        Reader {
            options,
            unstarted: slots.clone(),
            slots,
            cursor: Cursor::new(cluster_id),
            halted: Cursor::new(cluster_id),
            missed: None,
            searched: BTreeMap::new(),
            exchanges: BTreeMap::new(),
            waits: GroupWaits::default(),
            requests: 0,
        }
    }

    /// Continues from a cursor. Slots that it lacks get a listing if the options ask for one, and otherwise a resync.
    pub fn resume(
        cluster_id: u128,
        slots: SlotSet,
        cursor: &Cursor,
        options: ReaderOptions,
    ) -> Self {
        let cursor = cursor.restrict(&slots);
        let mut reader = Reader::new(cluster_id, slots, options);
        if cursor.cluster_id() == cluster_id {
            reader.missed = (!reader.options.list).then_some(ResyncReason::TooOld);
            reader.unstarted.remove_all(&cursor.slots());
            reader.cursor = cursor;
        } else {
            reader.missed = Some(ResyncReason::OtherCluster);
            if reader.options.halt_on_loss {
                // No slot will start, and the next reader must halt as well.
                reader.cursor = Cursor::new(cursor.cluster_id());
                reader.halted = cursor;
            }
        }
        reader
    }

    /// Resumes after all events that `absorb` has returned.
    pub fn cursor(&self) -> Cursor {
        let mut cursor = self.cursor.clone();
        cursor.merge(&self.halted);
        cursor
    }

    /// Whether every slot has a position or is halted.
    pub fn is_started(&self) -> bool {
        self.unstarted.is_empty()
    }

    pub fn slots(&self) -> &SlotSet {
        &self.slots
    }

    /// Abandons the position of these slots. The event follows when they have a new one.
    pub fn resync(&mut self, slots: &SlotSet, reason: ResyncReason) {
        self.cursor.require_resync(slots, reason);
    }
}
