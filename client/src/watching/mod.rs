//! Watches, and the local cache that is built on one.

mod cached_entries;
pub(super) mod local_cache;
mod resuming;
pub(super) mod watch_options;
pub(super) mod watch_stream;
pub(super) mod watch_update;
