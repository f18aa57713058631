//! A cache in the client's memory, invalidated by a watch.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::cached_entries::{CachedEntries, Lookup};
use super::resuming::ResumingWatch;
use super::watch_options::WatchOptions;
use super::watch_update::{EventKind, WatchUpdate};
use crate::security::invalid;
use crate::shared::backoff::Backoff;
use crate::shared::clock::now;
use crate::shared::task;
use crate::{Client, Deleted, Error, Found, SetOptions, Value, Written, messages};

/// Nodes confirm progress about four times a second.
const STALENESS_MIN: Duration = Duration::from_secs(1);
const STALENESS_MAX: Duration = Duration::from_secs(300);
const PROGRESS_PER_BOUND: u32 = 10;
/// A call is renewed after this many staleness bounds, when clock drift may have used a tenth of one.
const BOUNDS_PER_CALL: u32 = 100;
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// Settings of a [`LocalCache`]. The default caches all keys in 64 MiB, with a staleness of at most 2 s.
#[derive(Clone, Debug)]
#[must_use]
pub struct LocalCacheOptions {
    prefix: Bytes,
    max_staleness: Duration,
    max_bytes: usize,
}

impl Default for LocalCacheOptions {
    fn default() -> Self {
        LocalCacheOptions {
            prefix: Bytes::new(),
            max_staleness: Duration::from_secs(2),
            max_bytes: 64 << 20,
        }
    }
}

impl LocalCacheOptions {
    /// Caches only the keys that start with `prefix`. The client receives every change under it.
    pub fn prefix(self, prefix: impl AsRef<[u8]>) -> Self {
        LocalCacheOptions { prefix: messages::key(prefix), ..self }
    }

    /// A read sees every write that was acknowledged at least this long before it began. 1 s to 5 min.
    pub fn max_staleness(self, max_staleness: Duration) -> Self {
        LocalCacheOptions { max_staleness, ..self }
    }

    /// Bounds the memory. The least recently used entries are evicted.
    pub fn max_bytes(self, max_bytes: usize) -> Self {
        LocalCacheOptions { max_bytes, ..self }
    }
}

/// The counters of a [`LocalCache`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct LocalCacheStats {
    /// Reads that were answered from memory.
    pub hits: u64,
    /// Reads that went to the cluster.
    pub misses: u64,
    /// Estimated memory of the entries.
    pub bytes: usize,
    /// The watch is within the staleness bound. Otherwise every read goes to the cluster.
    pub is_active: bool,
}

/// Serves repeated reads of strings from memory, with bounded staleness. Clones share the entries.
#[derive(Clone, Debug)]
pub struct LocalCache {
    state: Arc<CacheState>,
    /// Ends the watch with the last clone.
    _watching: Arc<DropGuard>,
}

#[derive(Debug)]
struct CacheState {
    client: Client,
    options: LocalCacheOptions,
    /// Not async: held for a look-up, or for the events of one update.
    entries: Mutex<CachedEntries>,
    hits: AtomicU64,
    misses: AtomicU64,
}

impl Client {
    /// Creates a local cache, and starts its watch. The client's own reads stay linearizable.
    ///
    /// # Errors
    /// If an option is invalid; as [`Client::watch`].
    pub async fn local_cache(&self, options: LocalCacheOptions) -> Result<LocalCache, Error> {
        if !(STALENESS_MIN..=STALENESS_MAX).contains(&options.max_staleness) {
            return Err(invalid(
                "max_staleness",
                format!("expected {STALENESS_MIN:?} to {STALENESS_MAX:?}"),
            ));
        }
        let state = Arc::new(CacheState {
            client: self.clone(),
            entries: Mutex::new(CachedEntries::new(options.max_bytes)),
            options,
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
        });
        let watching = Box::pin(Arc::clone(&state).keep_valid(state.watch().await?));
        let cancel = CancellationToken::new();
        task::spawn("local cache", cancel.clone().run_until_cancelled_owned(watching));
        Ok(LocalCache { state, _watching: Arc::new(cancel.drop_guard()) })
    }
}

impl LocalCache {
    /// Reads a key from memory, or else linearizably. Absent keys are cached too.
    ///
    /// # Errors
    /// Fails as [`Client::get`] does.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Found>, Error> {
        let (state, key, asked) = (&*self.state, key.as_ref(), now());
        let lookup = match key.starts_with(&state.options.prefix) {
            true => state.entries.lock().lookup(key, asked),
            false => Lookup::Miss(None),
        };
        let token = match lookup {
            Lookup::Hit(found) => {
                state.hits.fetch_add(1, Ordering::Relaxed);
                return Ok(found);
            }
            Lookup::Miss(token) => token,
        };
        state.misses.fetch_add(1, Ordering::Relaxed);
        let found = state.client.get(key).await?;
        if let Some(token) = token {
            state.entries.lock().store(key, token, found.clone(), asked);
        }
        Ok(found)
    }

    /// Sets a key. Later reads of this cache see the write.
    ///
    /// # Errors
    /// Fails as [`Client::set`] does.
    pub async fn set(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Value>,
    ) -> Result<Written, Error> {
        self.set_with(key, value, SetOptions::default()).await
    }

    /// Sets a key with a condition and an expiry. Later reads of this cache see the write.
    ///
    /// # Errors
    /// Fails as [`Client::set`] does.
    pub async fn set_with(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Value>,
        options: SetOptions,
    ) -> Result<Written, Error> {
        let written = self.state.client.set_with(key.as_ref(), value, options).await;
        self.invalidate(key);
        written
    }

    /// Deletes a key. Later reads of this cache see the write.
    ///
    /// # Errors
    /// Fails as [`Client::set`] does.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<Deleted, Error> {
        let deleted = self.state.client.delete(key.as_ref()).await;
        self.invalidate(key);
        deleted
    }

    /// Drops a key from memory. Call it after another kind of write, to read that write at once.
    pub fn invalidate(&self, key: impl AsRef<[u8]>) {
        self.state.entries.lock().invalidate(key.as_ref());
    }

    /// The counters of this cache and all its clones.
    pub fn stats(&self) -> LocalCacheStats {
        let entries = self.state.entries.lock();
        LocalCacheStats {
            hits: self.state.hits.load(Ordering::Relaxed),
            misses: self.state.misses.load(Ordering::Relaxed),
            bytes: entries.bytes(),
            is_active: entries.is_valid(now()),
        }
    }
}

impl CacheState {
    async fn watch(&self) -> Result<ResumingWatch, Error> {
        let interval = self.options.max_staleness / PROGRESS_PER_BOUND;
        let options = WatchOptions::prefix(&self.options.prefix).progress_every(interval);
        Box::pin(ResumingWatch::start(&self.client, options.request)).await
    }

    /// Starts again with an empty cache whenever the watch fails or falls behind the bound.
    async fn keep_valid(self: Arc<Self>, first: ResumingWatch) {
        let (mut watch, mut backoff) = (Ok(first), RESTART_BACKOFF);
        loop {
            let error = match watch {
                Ok(watch) => {
                    backoff.reset();
                    self.follow(watch).await
                }
                Err(error) => error,
            };
            self.entries.lock().set_valid_until(None);
            tracing::info!(%error, "the local cache is empty until a watch starts");
            sleep(backoff.spread(rand::random())).await;
            watch = self.watch().await;
        }
    }

    async fn follow(&self, mut watch: ResumingWatch) -> Error {
        let bound = self.options.max_staleness;
        let mut due = now() + bound;
        while let Ok(update) = timeout_at(due, watch.next()).await {
            let mut entries = self.entries.lock();
            match update {
                Ok(WatchUpdate::Events(events)) => {
                    events.iter().for_each(|event| match event.kind {
                        EventKind::Flush => entries.clear(),
                        _ => entries.invalidate(&event.key),
                    })
                }
                Ok(_) => {}
                Err(error) => return error,
            }
            // A resync empties the cache here, and the next progress enables it again.
            let valid_until = watch.complete_until.map(|until| until + bound);
            entries.set_valid_until(valid_until);
            due = valid_until.unwrap_or(due);
            watch.renew_after(bound * BOUNDS_PER_CALL);
        }
        Error::rejected("deadline", "the watch is behind the staleness bound")
    }
}
