//! Keeps the machine of a set-aside replica between the requests of one `shard recover`. A shard that is larger than
//! memory can take longer to load than a request may last.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared, join};
use raftcache_base::runtime::clock::Instant;
use raftcache_base::runtime::task;
use raftcache_core::shard::machine::Machine;
use raftcache_core::types::{Error, LogKey, Reason, ReplicaId, Resource};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{sleep, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};

/// A machine is freed after a whole interval of this length without a request.
const IDLE_INTERVAL: Duration = Duration::from_secs(15);

type MachineLoad = Shared<BoxFuture<'static, Result<Arc<Machine>, Error>>>;
/// A tokio lock: held for a request.
type SurvivorSlot = Mutex<Option<CachedSurvivor>>;

/// A replica that was set aside.
#[derive(Debug)]
pub struct Survivor {
    pub permit: SurvivorPermit,
    pub replica: ReplicaId,
    /// When it was set aside, milliseconds since 1970.
    pub set_aside_unix_ms: u64,
    /// The indexes of its fatal log entries, which `state` lacks.
    pub skipped_entries: Vec<u64>,
    /// `None` if it could not be loaded within this request.
    pub state: Option<SurvivorState>,
}

/// The contents of a `Survivor`.
#[derive(Debug)]
pub struct SurvivorState {
    pub machine: Arc<Machine>,
    /// What log time would be now if it had gone on, milliseconds.
    pub log_time_ms: u64,
}

#[derive(Debug)]
struct CachedSurvivor {
    key: LogKey,
    load: MachineLoad,
    is_used: bool,
    _ends_task: DropGuard,
}

/// Holds one machine at most: it takes the memory and the disk tier of a replica.
#[derive(Debug, Default)]
pub struct SurvivorCache(Arc<SurvivorSlot>);

/// The right to use the cache.
#[derive(Debug)]
pub struct SurvivorPermit(OwnedMutexGuard<Option<CachedSurvivor>>);

impl SurvivorCache {
    /// # Errors
    /// If another request has the permit.
    pub fn permit(&self) -> Result<SurvivorPermit, Error> {
        let guard = Arc::clone(&self.0).try_lock_owned();
        guard.map(SurvivorPermit).map_err(|_| Error::exhausted(Resource::Recoveries, 1))
    }
}

impl SurvivorPermit {
    /// The machine of this replica; `None` if it is not loaded by `until`. The load continues, and the next call for
    /// the replica ignores its own `load`.
    ///
    /// # Errors
    /// Fails as `load` does.
    pub async fn machine(
        &mut self,
        key: LogKey,
        load: BoxFuture<'static, Result<Machine, Error>>,
        until: Instant,
    ) -> Result<Option<Arc<Machine>>, Error> {
        if self.0.as_ref().is_some_and(|cached| cached.key != key) {
            self.free().await;
        }
        let slot = Arc::downgrade(OwnedMutexGuard::mutex(&self.0));
        let cached = self.0.get_or_insert_with(|| {
            let ended = CancellationToken::new();
            let load = task::guarded("survivor", load).map(|loaded| {
                let panicked = || Reason::Internal { detail: "it panicked".to_owned() };
                loaded.ok_or_else(panicked)?.map(Arc::new)
            });
            let load = load.boxed().shared();
            // The load must also run between requests: it may hold a lock of the tier.
            let work = join(load.clone().map(drop), expire(slot));
            drop(task::spawn("survivor", ended.clone().run_until_cancelled_owned(work)));
            CachedSurvivor { key, load, is_used: true, _ends_task: ended.drop_guard() }
        });
        cached.is_used = true;
        let loaded = timeout_at(until, cached.load.clone()).await.ok().transpose();
        loaded.inspect_err(|_| *self.0 = None)
    }

    /// Empties the cache. Dropping a machine is slow, so another thread does it.
    pub async fn free(&mut self) {
        let cached = self.0.take();
        drop(task::spawn_blocking(move || drop(cached)).await);
    }
}

async fn expire(slot: Weak<SurvivorSlot>) {
    loop {
        sleep(IDLE_INTERVAL).await;
        let Some(slot) = slot.upgrade() else { return };
        if let Ok(mut permit) = SurvivorCache(slot).permit()
            && !permit.0.as_mut().is_some_and(|cached| std::mem::take(&mut cached.is_used))
        {
            return permit.free().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use raftcache_base::runtime::clock::now;
    use raftcache_core::shard::machine::MachineConfig;
    use raftcache_core::types::{GroupId, Level, ReplicaId, SlotSet};

    use super::*;

    const REQUEST: Duration = Duration::from_secs(40);

    /// One request for a replica that takes more than two to load.
    async fn request(cache: &SurvivorCache, replica: u64) -> Option<Weak<Machine>> {
        let load = async {
            sleep(REQUEST * 5 / 2).await;
            Ok(Machine::new(MachineConfig {
                bytes_max: 1 << 20,
                hash_seed: 1,
                owned: SlotSet::all(),
                versions_from: 0,
                migrations_after: Default::default(),
                level: Level::ONE,
            }))
        };
        let key = LogKey { group: GroupId(1), replica: ReplicaId(replica) };
        let mut permit = cache.permit().unwrap();
        assert!(cache.permit().is_err());
        permit
            .machine(key, load.boxed(), now() + REQUEST)
            .await
            .unwrap()
            .as_ref()
            .map(Arc::downgrade)
    }

    #[tokio::test(start_paused = true)]
    async fn a_load_spans_requests_and_is_freed_when_replaced_or_idle() {
        let (cache, mut machine) = (SurvivorCache::default(), Weak::new());
        for replica in [1, 2] {
            assert!(request(&cache, replica).await.is_none());
            assert_eq!(machine.strong_count(), 0);
            assert!(request(&cache, replica).await.is_none());
            machine = request(&cache, replica).await.unwrap();
            assert!(request(&cache, replica).await.unwrap().ptr_eq(&machine));
        }
        sleep(3 * IDLE_INTERVAL).await;
        assert_eq!(machine.strong_count(), 0);
    }
}
