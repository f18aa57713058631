//! The options of one watch, and the limits of all watches of a node.

use std::time::Duration;

use raftcache_core::feed::{Cursor, Detail, Filter, ReaderOptions};
use raftcache_core::section;
use raftcache_core::text::units::size;
use raftcache_core::types::SlotSet;

/// An update ends with the atomic group that reaches this size.
const UPDATE_BYTES: u32 = 64 << 10;
/// An update for a follower cluster ends with the atomic group that reaches this size. The follower logs it as one entry.
const REPLICATION_UPDATE_BYTES: u32 = 256 << 10;

section! {
    /// Limits of the watches at one node: section `feed`.
    #[derive(Copy)]
    pub struct FeedLimits {
        /// Open watches. Each stream to a follower cluster counts as one, and so do all Redis clients together.
        watchers_max: usize = 4096, 0..=1 << 20;
        /// Total size of the changes that wait for their watches. At the limit, each watch reads the shards itself,
        /// which takes more CPU. Capped at 1/16 of `memory.process_max`.
        #[serde(with = "size")]
        buffers_size_max: usize = 32 << 20, 1..=1 << 40;
    }
}

/// Selects the changes of a watch.
#[derive(Clone, Debug)]
pub struct WatchOptions {
    pub filter: Filter,
    pub slots: SlotSet,
    pub start: WatchStart,
    /// Lists the slots that have no position, and those of each `Resync`.
    pub list: bool,
    /// Stops reading slots whose keys the cluster may have lost.
    pub halt_on_loss: bool,
    /// Ends the watch when a watched shard is out of service, so that its client can move to another node.
    pub ends_on_outage: bool,
    /// Without values, takes any atomic group that the ring holds. For a reader whose updates enter no message.
    pub takes_large_groups: bool,
    /// Kept between 250 ms and one hour.
    pub progress_interval: Duration,
}

/// Where a watch begins.
#[derive(Clone, Debug)]
pub enum WatchStart {
    Now,
    Cursor(Cursor),
}

impl WatchOptions {
    pub fn new(filter: Filter, start: WatchStart) -> Self {
        let (slots, progress_interval) = (SlotSet::all(), Duration::from_secs(5));
        WatchOptions {
            filter,
            slots,
            start,
            list: false,
            halt_on_loss: false,
            ends_on_outage: false,
            takes_large_groups: false,
            progress_interval,
        }
    }

    pub(super) fn reader_options(&self) -> ReaderOptions {
        ReaderOptions {
            filter: self.filter.clone(),
            list: self.list,
            halt_on_loss: self.halt_on_loss,
            bytes_max: match self.filter.detail {
                Detail::Keys if self.takes_large_groups => u32::MAX,
                Detail::Keys | Detail::Values => UPDATE_BYTES,
                Detail::Replication | Detail::Deltas => REPLICATION_UPDATE_BYTES,
            },
        }
    }
}
