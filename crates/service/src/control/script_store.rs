//! The texts of scripts at a node: a bounded LRU cache in front of the controller, which stores the loaded ones.
//!
//! `SCRIPT FLUSH` sets `RoutingTable::script_flush_epoch`. A node empties its cache when its table shows a later flush.
//! Each answer of the controller carries the routing epoch at which it was given, and an answer from before the last
//! flush is not cached.
//!
//! A repeated `SCRIPT LOAD` logs nothing if a majority confirms that the script is among the newest. A node's cache
//! alone could not answer, because it may have missed a `SCRIPT FLUSH`.

use std::sync::Arc;

use bytes::Bytes;
use lru::LruCache;
use parking_lot::{Mutex, MutexGuard};
use prometheus::{IntCounter, IntGauge};
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::clock::Instant;
use raftcache_base::runtime::watch;
use raftcache_core::cluster::machine::LoadScript;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::commands::fields::Limits;
use raftcache_core::types::script::{ScriptSha, ScriptSource};
use raftcache_core::types::validate::over_limit;
use raftcache_core::types::{Error, LimitSetting, Reason, Resource, RoutingEpoch};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout_at;

use crate::control::cluster_control::{ClusterControl, ScriptLookup};
use crate::metrics::ServiceMetrics;

/// Loads, flushes and reads of libraries that a node has in flight to the controller. Each can be a log entry there.
const WRITES_IN_FLIGHT_MAX: usize = 4;
/// Cache misses that a node has in flight to the controller.
const READS_IN_FLIGHT_MAX: usize = 8;
/// Callers of each of the two kinds, in flight or waiting. More are refused. It is above the default number of Redis
/// connections (INV-10).
const CALLERS_MAX: usize = 16 * 1024;
/// Scripts and libraries that are being loaded count against admission only above this size.
const LOADING_BYTES_MAX: usize = 8 << 20;

/// A node's access to script texts. Front ends use it through [`Scripting`](crate::Scripting).
pub struct ScriptStore {
    /// parking_lot: held for one look-up or insertion, never across an await.
    cache: Mutex<ScriptCache>,
    control: Arc<dyn ClusterControl>,
    pub(crate) writes: CallQueue,
    /// One at a time, so that the changes of one node do not conflict.
    pub(crate) library_changes: CallQueue,
    pub(crate) loading_bytes: Semaphore,
    reads: CallQueue,
    script_bytes_max: usize,
}

impl ScriptStore {
    pub(crate) fn new(
        limits: &Limits,
        table: watch::Receiver<Arc<RoutingTable>>,
        control: Arc<dyn ClusterControl>,
        metrics: &Metrics,
    ) -> Self {
        let flush_epoch = table.borrow().script_flush_epoch;
        let cache = ScriptCache {
            texts: LruCache::unbounded(),
            bytes: 0,
            scripts_max: limits.scripts_cached_max,
            bytes_max: limits.scripts_cached_size_max,
            table,
            flush_epoch,
            scripts_gauge: metrics.of::<ServiceMetrics>().scripts_cached.clone(),
            bytes_gauge: metrics.of::<ServiceMetrics>().scripts_cached_bytes.clone(),
        };
        let queue = |what, in_flight_max| CallQueue {
            what,
            callers: Semaphore::new(CALLERS_MAX),
            in_flight: Semaphore::new(in_flight_max),
            refused: metrics.refused.with_label_values(&["script_store"]),
        };
        ScriptStore {
            cache: Mutex::new(cache),
            control,
            writes: queue(Resource::ScriptLoads, WRITES_IN_FLIGHT_MAX),
            loading_bytes: Semaphore::new(LOADING_BYTES_MAX),
            library_changes: queue(Resource::LibraryChanges, 1),
            reads: queue(Resource::ScriptLookups, READS_IN_FLIGHT_MAX),
            script_bytes_max: limits.script_size_max,
        }
    }

    /// The cache, emptied first if the table shows a new flush.
    fn lock(&self) -> MutexGuard<'_, ScriptCache> {
        let mut cache = self.cache.lock();
        cache.follow_table();
        cache
    }

    /// Frees the scripts of a flush, also on a node that runs no script afterwards.
    pub(crate) fn follow_table(&self) {
        self.cache.lock().follow_table();
    }

    pub(crate) fn cached(&self, sha: &ScriptSha) -> Option<ScriptSource> {
        let text = self.lock().texts.get(sha)?.text.clone();
        Some(ScriptSource { sha: *sha, text })
    }

    pub(crate) fn has_loaded(&self, sha: &ScriptSha) -> bool {
        self.lock().texts.peek(sha).is_some_and(|cached| cached.is_loaded)
    }

    /// Caches a script that a client sent. One above `limits.script_size_max` never runs, and is left out.
    pub(crate) fn cache(&self, source: &ScriptSource) {
        if source.text.len() <= self.script_bytes_max {
            self.insert(source, None);
        }
    }

    /// `stored_at` is the routing epoch at which the controller had the script, if it comes from there.
    fn insert(&self, source: &ScriptSource, stored_at: Option<RoutingEpoch>) {
        if let Some(cached) = self.lock().texts.get_mut(&source.sha) {
            cached.is_loaded |= stored_at.is_some();
            return;
        }
        // Copied outside the lock. The caller's text may be a slice of a large read buffer.
        let text = Bytes::copy_from_slice(&source.text);
        let mut cache = self.lock();
        if stored_at.is_none_or(|epoch| epoch >= cache.flush_epoch) {
            cache.insert(source.sha, CachedScript { text, is_loaded: stored_at.is_some() });
        }
    }

    pub(crate) async fn load(&self, source: ScriptSource, deadline: Instant) -> Result<(), Error> {
        let (bytes, max) = (source.text.len(), self.script_bytes_max);
        if bytes > max {
            let problem = format!("has {bytes} bytes, more than {max}");
            return Err(over_limit("script", &problem, LimitSetting::ScriptSize));
        }
        let load = {
            let cache = self.cache.lock();
            let (scripts_max, bytes_max) = (cache.scripts_max as u64, cache.bytes_max as u64);
            LoadScript { text: source.text.clone(), scripts_max, bytes_max }
        };
        let _permits = self.writes.enter(deadline).await?;
        let epoch = self.control.load_script(load, deadline).await?;
        self.insert(&source, Some(epoch));
        Ok(())
    }

    pub(crate) async fn find(
        &self,
        sha: ScriptSha,
        deadline: Instant,
    ) -> Result<Option<ScriptSource>, Error> {
        if let Some(source) = self.cached(&sha) {
            return Ok(Some(source));
        }
        let _permits = self.reads.enter(deadline).await?;
        // A caller ahead in the queue may have fetched the same script.
        if let Some(source) = self.cached(&sha) {
            return Ok(Some(source));
        }
        let ScriptLookup { epoch, source } = self.control.find_script(sha, deadline).await?;
        if let Some(source) = &source {
            self.insert(source, Some(epoch));
        }
        Ok(source)
    }

    pub(crate) async fn flush(&self, deadline: Instant) -> Result<(), Error> {
        let _permits = self.writes.enter(deadline).await?;
        self.control.flush_scripts(deadline).await?;
        self.follow_table();
        Ok(())
    }
}

struct CachedScript {
    text: Bytes,
    /// The controller has had it. A script of `EVAL` may not compile.
    is_loaded: bool,
}

/// The node's scripts, by recency of use.
struct ScriptCache {
    texts: LruCache<ScriptSha, CachedScript>,
    /// Invariant: the sum of the texts' lengths.
    bytes: usize,
    scripts_max: usize,
    bytes_max: usize,
    table: watch::Receiver<Arc<RoutingTable>>,
    /// The last flush that emptied this cache. Invariant: only grows.
    flush_epoch: RoutingEpoch,
    scripts_gauge: IntGauge,
    bytes_gauge: IntGauge,
}

impl ScriptCache {
    /// Costs one atomic load while the table is unchanged.
    fn follow_table(&mut self) {
        if !self.table.has_changed() {
            return;
        }
        let flush_epoch = self.table.borrow_and_update().script_flush_epoch;
        if flush_epoch > self.flush_epoch {
            self.flush_epoch = flush_epoch;
            self.texts.clear();
            self.bytes = 0;
            self.update_gauges();
        }
    }

    /// Evicts the least recently used scripts beyond the bounds. The new script is always kept.
    fn insert(&mut self, sha: ScriptSha, script: CachedScript) {
        self.bytes += script.text.len();
        self.bytes -= self.texts.put(sha, script).map_or(0, |replaced| replaced.text.len());
        while self.texts.len() > 1
            && (self.texts.len() > self.scripts_max || self.bytes > self.bytes_max)
        {
            self.bytes -= self.texts.pop_lru().map_or(0, |(_, evicted)| evicted.text.len());
        }
        self.update_gauges();
    }

    fn update_gauges(&self) {
        self.scripts_gauge.set(i64::try_from(self.texts.len()).unwrap_or(i64::MAX));
        self.bytes_gauge.set(i64::try_from(self.bytes).unwrap_or(i64::MAX));
    }
}

/// Bounds the calls of one kind to the controller. Callers wait in order of arrival.
pub(crate) struct CallQueue {
    what: Resource,
    callers: Semaphore,
    in_flight: Semaphore,
    refused: IntCounter,
}

impl CallQueue {
    /// The call may run while the permits are held.
    pub(crate) async fn enter(&self, deadline: Instant) -> Result<[SemaphorePermit<'_>; 2], Error> {
        let Ok(caller) = self.callers.try_acquire() else {
            self.refused.inc();
            return Err(Error::exhausted(self.what, CALLERS_MAX));
        };
        let in_flight = timeout_at(deadline, self.in_flight.acquire()).await;
        let in_flight = in_flight.ok().and_then(Result::ok).ok_or(Reason::DeadlineBeforePropose)?;
        Ok([caller, in_flight])
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::future::join_all;
    use raftcache_base::runtime::clock::now;

    use super::*;
    use crate::testing::NoController;

    struct Fixture {
        store: ScriptStore,
        table: watch::Sender<Arc<RoutingTable>>,
        metrics: Arc<Metrics>,
    }

    fn table(epoch: u64, flush_epoch: u64) -> Arc<RoutingTable> {
        let (epoch, script_flush_epoch) = (RoutingEpoch(epoch), RoutingEpoch(flush_epoch));
        Arc::new(RoutingTable { epoch, script_flush_epoch, ..RoutingTable::default() })
    }

    /// Holds three scripts and ten bytes. A call to the controller fails with `NotReady`.
    fn fixture() -> Fixture {
        let limits = Limits {
            script_size_max: 12,
            scripts_cached_max: 3,
            scripts_cached_size_max: 10,
            ..Limits::default()
        };
        let (table, metrics) = (watch::Sender::new(table(1, 0)), Metrics::new());
        let store = ScriptStore::new(&limits, table.subscribe(), Arc::new(NoController), &metrics);
        Fixture { store, table, metrics }
    }

    fn source(text: &str) -> ScriptSource {
        ScriptSource::new(Bytes::copy_from_slice(text.as_bytes()))
    }

    fn soon() -> Instant {
        now() + Duration::from_secs(1)
    }

    impl Fixture {
        fn cache(&self, texts: &[&str]) {
            texts.iter().for_each(|text| self.store.cache(&source(text)));
        }

        fn has(&self, text: &str) -> bool {
            self.store.cached(&source(text).sha) == Some(source(text))
        }

        fn gauges(&self) -> (i64, i64) {
            (
                self.metrics.of::<ServiceMetrics>().scripts_cached.get(),
                self.metrics.of::<ServiceMetrics>().scripts_cached_bytes.get(),
            )
        }
    }

    #[test]
    fn the_least_recently_used_script_is_evicted_at_either_bound() {
        let node = fixture();
        node.cache(&["a", "b", "c", "a"]);
        assert!(node.has("b"));
        node.cache(&["dd"]);
        assert!(!node.has("c") && node.has("a") && node.has("b") && node.has("dd"));
        node.cache(&["12345678"]);
        assert!(!node.has("b") && node.has("dd"));
        assert_eq!(node.gauges(), (2, 10));
        node.cache(&["eleven byte", "thirteen byte"]);
        assert!(node.has("eleven byte"));
        assert_eq!(node.gauges(), (1, 11));
    }

    #[test]
    fn a_cached_text_does_not_share_the_buffer_of_its_request() {
        let (node, buffer) = (fixture(), Bytes::from(vec![b'x'; 1_000]));
        node.store.cache(&ScriptSource::new(buffer.slice(..2)));
        assert!(node.has("xx") && buffer.is_unique());
    }

    #[test]
    fn only_a_later_flush_in_the_table_empties_the_cache() {
        let node = fixture();
        node.cache(&["a"]);
        node.table.send_replace(table(2, 0));
        assert!(node.has("a"));
        node.table.send_replace(table(4, 3));
        assert!(!node.has("a"));
        assert_eq!(node.gauges(), (0, 0));
        node.cache(&["a"]);
        // A forced controller, from a table that lacks that flush.
        node.table.send_replace(table(1 << 48, 0));
        assert!(node.has("a"));
        node.table.send_replace(table((1 << 48) + 1, (1 << 48) + 1));
        assert!(!node.has("a"));
    }

    #[test]
    fn an_answer_from_before_a_flush_is_not_cached() {
        let node = fixture();
        node.table.send_replace(table(4, 3));
        node.store.insert(&source("before"), Some(RoutingEpoch(2)));
        node.store.insert(&source("after"), Some(RoutingEpoch(3)));
        assert!(!node.has("before") && node.has("after"));
    }

    #[test]
    fn only_a_script_from_the_controller_counts_as_loaded() {
        let node = fixture();
        node.cache(&["a", "b"]);
        node.store.insert(&source("b"), Some(RoutingEpoch(1)));
        node.store.insert(&source("c"), Some(RoutingEpoch(1)));
        node.cache(&["c"]);
        let are_loaded = ["a", "b", "c", "d"].map(|text| node.store.has_loaded(&source(text).sha));
        assert_eq!(are_loaded, [false, true, true, false]);
    }

    #[tokio::test]
    async fn only_a_miss_asks_the_controller() {
        let node = fixture();
        node.cache(&["a"]);
        assert_eq!(node.store.find(source("a").sha, soon()).await, Ok(Some(source("a"))));
        let missed = node.store.find(source("b").sha, soon()).await;
        assert_eq!(missed.unwrap_err().reason, Reason::NotReady);
    }

    #[tokio::test]
    async fn a_failed_load_caches_nothing() {
        let node = fixture();
        let long = node.store.load(source("thirteen byte"), soon()).await.unwrap_err();
        assert_eq!(long.to_string(), "script: has 13 bytes, more than 12 (limits.script_size_max)");
        let failed = node.store.load(source("a"), soon()).await;
        assert_eq!(failed.unwrap_err().reason, Reason::NotReady);
        assert_eq!(node.gauges(), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn callers_beyond_the_bound_are_refused_while_the_controller_is_slow() {
        let node = fixture();
        let slow = (0..WRITES_IN_FLIGHT_MAX).map(|_| node.store.writes.enter(soon()));
        let _in_flight = join_all(slow).await;
        let loads = join_all((0..CALLERS_MAX).map(|_| node.store.load(source("a"), soon()))).await;
        let full = Err(Error::exhausted(node.store.writes.what, CALLERS_MAX));
        let late = Err(Error::from(Reason::DeadlineBeforePropose));
        let count = |wanted: &Result<(), Error>| loads.iter().filter(|got| *got == wanted).count();
        assert_eq!(count(&full), WRITES_IN_FLIGHT_MAX);
        assert_eq!(count(&late), CALLERS_MAX - WRITES_IN_FLIGHT_MAX);
        let missed = node.store.find(source("a").sha, soon()).await;
        assert_eq!(missed.unwrap_err().reason, Reason::NotReady, "look-ups have their own queue");
    }
}
