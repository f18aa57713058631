//! Serves the change feed to the watches of this node (docs/adr/0025-change-feed.md).
//!
//! Each [`FeedWatch`] drives its own pure reader, which decides what the client sees. One `tail` task per watched shard
//! reads new records once, and queues them for the watches that they match (`tail_state`). So a watch of other keys is
//! not woken. A watch that starts, lists or falls behind reads the shard's ring itself (`catch_up_read`).

mod catch_up_read;
mod feed_watch;
mod filter_index;
mod hub;
mod record_sizes;
mod shard_feeds;
mod shard_watch;
mod tail;
mod tail_state;
mod watch_options;

pub use feed_watch::{FeedWatch, WatchUpdate};
pub use hub::FeedHub;
pub use watch_options::{FeedLimits, WatchOptions, WatchStart};

#[cfg(test)]
mod tests;
