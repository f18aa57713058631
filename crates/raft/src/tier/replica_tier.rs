//! One replica's use of the disk tier: loads its cold values outside the machine's lock, and stops it if one cannot be
//! read (docs/adr/0008-memory-layout.md).
//!
//! Forwarded reads share frames, so the leader answers `Cold` for slow ones. The origin resends those of one request
//! together, so that they see one state.

use std::fmt::Display;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use raftcache_base::runtime::clock::Instant;
use raftcache_core::shard::tiered::{PinnedValue, TieredValue, WeakValue, catch_unreadable};
use raftcache_core::types::{Error, LogKey, NodeId, Reason, wire};
use raftcache_storage::health::{Reporter, TIER_STALL};
use raftcache_storage::tier;
use tokio::sync::SemaphorePermit;
use tokio::time::timeout_at;
use tokio_util::sync::CancellationToken;

use crate::apply::applied_machine::{AppliedMachine, OnPanic, SharedMachine};
use crate::apply::state_machine::StateMachine;
use crate::replica::ReplicaDeps;
use crate::replication::lost_replicas::{LostReplica, LostReplicas};
use crate::tier::residency::{LOADING_BYTES_MAX, Residency};

/// Cheap to clone. The default has no tier.
#[derive(Clone, Debug)]
pub struct ReplicaTier {
    link: Option<Arc<TierLink>>,
    residency: Option<Arc<Residency>>,
    /// Cancelled if the machine is incomplete: apply has panicked inside an entry, or a cold value cannot be read.
    pub(crate) broken: CancellationToken,
    /// A child of `broken`, cancelled when the replica stops for any reason.
    pub(crate) stopped: CancellationToken,
}

#[derive(Debug)]
struct TierLink {
    key: LogKey,
    node: NodeId,
    /// Set if the replica has a log on the disk.
    storage: Option<Reporter>,
    lost: LostReplicas,
    is_starting: AtomicBool,
    /// See `ReplicaTier::failure`.
    failure: OnceLock<String>,
}

impl Default for ReplicaTier {
    fn default() -> Self {
        let broken = CancellationToken::new();
        ReplicaTier { link: None, residency: None, stopped: broken.child_token(), broken }
    }
}

impl ReplicaTier {
    pub(crate) fn new(key: LogKey, node: NodeId, deps: &ReplicaDeps) -> Self {
        let link = (deps.residency.is_some() || deps.log_tier.is_some()).then(|| TierLink {
            key,
            node,
            storage: deps.wal.as_ref().map(|_| deps.storage.clone()),
            lost: deps.lost.clone(),
            is_starting: AtomicBool::new(true),
            failure: OnceLock::new(),
        });
        ReplicaTier {
            link: link.map(Arc::new),
            residency: deps.residency.clone(),
            ..ReplicaTier::default()
        }
    }

    #[inline]
    pub fn residency(&self) -> Option<&Arc<Residency>> {
        self.residency.as_ref()
    }

    /// The log is replayed.
    pub(crate) fn on_started(&self) {
        if let Some(link) = &self.link {
            link.is_starting.store(false, Ordering::Relaxed);
        }
    }

    /// Why a durable replica that had started has stopped. Its node must restart it.
    pub(crate) fn failure(&self) -> Option<&str> {
        self.link.as_ref()?.failure.get().map(String::as_str)
    }

    /// Stops the replica, because it cannot read data back. A durable one restarts from its own snapshot and log.
    /// Another is lost, and replaced from its peers.
    pub fn stop_unreadable(&self, error: &dyn Display) -> io::Error {
        let what = if self.residency.is_some() { "the disk tier" } else { "a temporary file" };
        let why = format!("{what} failed: {error}");
        if let Some(link) = self.link.as_ref().filter(|_| !self.stopped.is_cancelled()) {
            if self.residency.is_some() {
                tracing::error!(replica = %link.key, %error, "the disk tier failed; the replica stops");
            } else {
                tracing::error!(replica = %link.key, %error, "cannot read a temporary file; the replica stops");
            }
            match &link.storage {
                Some(storage) if !link.is_starting.load(Ordering::Relaxed) => {
                    if link.failure.set(why.clone()).is_ok() {
                        storage.report_transient(TIER_STALL, &why);
                    }
                }
                // This kind says that the write-ahead log has lost nothing, also in `wal-async`.
                Some(storage) => storage.failed(TIER_STALL, &why, io::ErrorKind::StorageFull),
                None => {
                    link.lost.report(link.key, LostReplica { node: link.node, why: why.clone() });
                }
            }
        }
        self.broken.cancel();
        io::Error::new(io::ErrorKind::Interrupted, why)
    }

    /// Loads cold values for a snapshot, a migration or a listing. Promotes none.
    ///
    /// # Errors
    /// A value cannot be read. The replica stops.
    pub async fn load_bulk(&self, values: &[TieredValue]) -> io::Result<Vec<Bytes>> {
        tier::read_bulk(values).await.map_err(|error| self.stop_unreadable(&error))
    }

    /// Loads a cold value on a script's thread. `None` if the replica stops.
    pub(crate) fn load_blocking(&self, value: &TieredValue) -> Option<Bytes> {
        let stored = value.read_blocking().map_err(|error| self.stop_unreadable(&error)).ok()?;
        self.residency()?.on_loaded(value, &stored);
        Some(stored)
    }

    async fn load(&self, pins: &[&PinnedValue]) -> io::Result<()> {
        let Some(residency) = self.residency() else { return Ok(()) };
        let values = Vec::from_iter(pins.iter().map(|pin| pin.value().clone()));
        let read = self.stopped.run_until_cancelled(tier::read_many(&values)).await;
        let all = read.ok_or_else(has_stopped)?.map_err(|error| self.stop_unreadable(&error))?;
        for (pin, stored) in pins.iter().zip(all) {
            residency.on_loaded(pin.value(), &stored);
            pin.fill(stored);
        }
        Ok(())
    }

    /// Loads values for a read. They count against the node's bound until this returns, and then against a reply budget.
    ///
    /// # Errors
    /// The deadline has passed, or the replica stops.
    pub(crate) async fn load_for_read(
        &self,
        pins: &[&PinnedValue],
        deadline: Instant,
    ) -> Result<(), Error> {
        let Some(residency) = self.residency().filter(|_| !pins.is_empty()) else { return Ok(()) };
        let load = async {
            let _permit = residency.read_permits.acquire_many(permits_for(pins)).await;
            self.load(pins).await
        };
        match timeout_at(deadline, load).await {
            Ok(loaded) => loaded.map_err(|_| Reason::Stopping.into()),
            Err(_) => Err(Reason::ReadFailed { detail: "the disk tier is slow".to_owned() }.into()),
        }
    }

    /// Loads values for writes that are about to be proposed. Past the node's bound it leaves them to apply.
    ///
    /// # Errors
    /// Fails as `load_for_read` does.
    pub(crate) async fn prefetch(
        &self,
        pins: &[PinnedValue],
        deadline: Instant,
    ) -> Result<Option<SemaphorePermit<'_>>, Error> {
        let pins = unloaded(pins);
        let Some(residency) = self.residency().filter(|_| !pins.is_empty()) else {
            return Ok(None);
        };
        let Ok(permit) = residency.prefetch_permits.try_acquire_many(permits_for(&pins)) else {
            return Ok(None);
        };
        match timeout_at(deadline, self.load(&pins)).await {
            Ok(Ok(())) => Ok(Some(permit)),
            Ok(Err(_)) => Err(Reason::Stopping.into()),
            Err(_) => Err(Reason::DeadlineBeforePropose.into()),
        }
    }

    /// Loads the values that the next entry may read. They stay in memory while the pins live.
    pub(crate) async fn pin_for_apply<M: StateMachine>(
        &self,
        shared: &SharedMachine<M>,
        payload: &Bytes,
    ) -> io::Result<Vec<PinnedValue>> {
        let mut pins = Vec::new();
        loop {
            let next = if M::is_long_entry(payload) {
                // Its batch must be joined and decoded.
                let (payload, broken) = (payload.clone(), self.broken.clone());
                let pin = move |state: &mut AppliedMachine<M>| {
                    let _guard = OnPanic(|| broken.cancel());
                    state.machine.pin_values(&payload)
                };
                Box::pin(shared.write_long(pin)).await
            } else {
                let _guard = OnPanic(|| self.broken.cancel());
                shared.read().machine.pin_values(payload)
            };
            // The earlier pins have kept their values loaded until now.
            drop(std::mem::replace(&mut pins, next));
            let cold = unloaded(&pins);
            if cold.is_empty() {
                return Ok(pins);
            }
            self.load(&cold).await?;
        }
    }

    /// Applies an entry, which may read more cold values than were loaded for it.
    ///
    /// # Errors
    /// The entry cannot be decoded, or a value cannot be read.
    pub(crate) fn apply<T>(
        &self,
        key: LogKey,
        index: u64,
        apply: impl FnOnce() -> Result<T, wire::Error>,
    ) -> io::Result<T> {
        let applied = catch_unreadable(apply);
        applied.map_err(|error| self.stop_unreadable(&error))?.map_err(|error| {
            let message = format!("replica {key}: entry {index} cannot be decoded: {error}");
            io::Error::new(io::ErrorKind::InvalidData, message)
        })
    }

    /// Hands an entry's new values to the spiller, and waits if that lags. Entries that add no value never wait.
    pub(crate) async fn after_apply(&self, values: Vec<WeakValue>, leads: bool) -> io::Result<()> {
        let Some((link, residency)) =
            self.link.as_ref().zip(self.residency()).filter(|_| !values.is_empty())
        else {
            return Ok(());
        };
        residency.admit(values);
        if link.is_starting.load(Ordering::Relaxed) {
            // A start that waited for a full disk would keep the node from starting or stopping other replicas.
            let spilled = residency.wait_for_spill().await;
            return spilled.map_err(|error| self.stop_unreadable(&error));
        }
        // openraft takes an error for a storage failure, so a stop fails only an apply that waits.
        tokio::select! {
            biased;
            () = residency.wait_to_apply(leads) => Ok(()),
            () = self.stopped.cancelled() => Err(has_stopped()),
        }
    }
}

pub(crate) fn unloaded<'a>(
    pins: impl IntoIterator<Item = &'a PinnedValue>,
) -> Vec<&'a PinnedValue> {
    pins.into_iter().filter(|pin| !pin.is_loaded()).collect()
}

fn permits_for(pins: &[&PinnedValue]) -> u32 {
    pins.iter().map(|pin| pin.value().stored_len()).sum::<usize>().min(LOADING_BYTES_MAX) as u32
}

fn has_stopped() -> io::Error {
    io::Error::new(io::ErrorKind::Interrupted, "the replica has stopped")
}
