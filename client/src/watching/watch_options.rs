//! The request of a watch.

use std::time::Duration;

use crate::lane::ttl;
use crate::pb::watch_request::Keys;
use crate::{messages, pb};

/// Frequent enough to keep the cursor of a quiet watch resumable.
const PROGRESS_INTERVAL_DEFAULT: Duration = Duration::from_secs(1);

/// The keys to watch, and where to start. By default a watch starts now, in database 0, without values.
#[derive(Clone, Debug)]
#[must_use]
pub struct WatchOptions {
    pub(super) request: pb::WatchRequest,
}

impl WatchOptions {
    fn of(keys: Option<Keys>) -> Self {
        let request = pb::WatchRequest { keys, ..Default::default() };
        WatchOptions { request }.progress_every(PROGRESS_INTERVAL_DEFAULT)
    }

    /// Watches one key.
    pub fn key(key: impl AsRef<[u8]>) -> Self {
        Self::of(Some(Keys::KeyBytes(messages::key(key))))
    }

    /// Watches the keys that start with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        Self::of(Some(Keys::PrefixBytes(messages::key(prefix))))
    }

    /// Watches all keys.
    pub fn all() -> Self {
        Self::of(None)
    }

    /// Adds the values of strings to the events.
    pub fn with_values(mut self) -> Self {
        self.request.values = true;
        self
    }

    /// Lists the existing keys at the start, and those of the affected slots after each resync.
    pub fn with_listing(mut self) -> Self {
        self.request.list = true;
        self
    }

    /// Resumes after a [cursor](crate::WatchStream::cursor) of a watch with the same options.
    pub fn after(mut self, cursor: impl Into<String>) -> Self {
        self.request.cursor = cursor.into();
        self
    }

    /// Watches another Redis database, 0 to 15.
    pub fn in_database(mut self, database: u8) -> Self {
        self.request.database = database.into();
        self
    }

    /// Sets the least time between two progress updates: 1 s by default, at most 60 s.
    pub fn progress_every(mut self, interval: Duration) -> Self {
        self.request.progress_interval = Some(ttl(interval));
        self
    }
}
