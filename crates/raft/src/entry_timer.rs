//! When a replica's latest entries were flushed and applied. The batcher reads it for traces and the slow log.

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_base::runtime::clock::Instant;
use raftcache_base::trace::{self, EntryTimes, micros};
use raftcache_core::codec::forward_timing::RunTimes;

/// The number of entries whose times are kept: the most that `raft.batches_in_flight` allows.
const ENTRIES_KEPT: usize = 64;

/// The latest times, each with its entry's index, at the index modulo the length. parking_lot: held for a copy.
type Latest<T> = Mutex<[Option<(u64, T)>; ENTRIES_KEPT]>;

#[derive(Debug)]
pub struct EntryTimer {
    is_durable: bool,
    flushed: Latest<Instant>,
    applied: Latest<(Instant, Instant)>,
    ran: Latest<RunTimes>,
    applying_us: AtomicU64,
}

fn find<T: Copy>(latest: &Latest<T>, index: u64) -> Option<T> {
    latest.lock()[index as usize % ENTRIES_KEPT]
        .filter(|(of, _)| *of == index)
        .map(|(_, times)| times)
}

impl EntryTimer {
    pub fn new(is_durable: bool) -> Self {
        EntryTimer {
            is_durable,
            flushed: Mutex::new([None; _]),
            applied: Mutex::new([None; _]),
            ran: Mutex::new([const { None }; _]),
            applying_us: AtomicU64::new(0),
        }
    }

    pub fn on_flushed(&self, indexes: RangeInclusive<u64>, at: Instant) {
        let mut flushed = self.flushed.lock();
        indexes.for_each(|index| flushed[index as usize % ENTRIES_KEPT] = Some((index, at)));
    }

    /// Whether one of the latest entries waits for no flush. Only a hint: it does not see truncations.
    pub fn is_flushed(&self, index: u64) -> bool {
        !self.is_durable || find(&self.flushed, index).is_some()
    }

    /// Runs `apply`. With a timer, it notes how long each write of the entry takes.
    pub fn measure<T>(timer: Option<&Self>, index: u64, apply: impl FnOnce() -> T) -> T {
        let Some(timer) = timer else { return apply() };
        let (applied, times) = trace::measure(apply);
        timer.ran.lock()[index as usize % ENTRIES_KEPT] = Some((index, times));
        applied
    }

    /// Takes what `measure` has noted; nothing if that is forgotten.
    pub fn take_run_times(&self, index: u64) -> RunTimes {
        let noted = self.ran.lock()[index as usize % ENTRIES_KEPT].take_if(|(of, _)| *of == index);
        noted.map(|(_, times)| times).unwrap_or_default()
    }

    pub fn on_applied(&self, index: u64, began: Instant, ended: Instant) {
        self.applied.lock()[index as usize % ENTRIES_KEPT] = Some((index, (began, ended)));
        self.applying_us.fetch_add(micros(began, ended).into(), Ordering::Relaxed);
    }

    pub fn on_scripts_run(&self, began: Instant, ended: Instant) {
        self.applying_us.fetch_add(micros(began, ended).into(), Ordering::Relaxed);
    }

    /// The time that the replica has spent on scripts and on applying its own proposals since the last call.
    pub fn take_apply_time(&self) -> Duration {
        Duration::from_micros(self.applying_us.swap(0, Ordering::Relaxed))
    }

    /// The times of an applied entry that this replica proposed; `None` if they are forgotten.
    pub fn times(
        &self,
        index: u64,
        writes: usize,
        scripts_began: Option<Instant>,
        proposed: Instant,
    ) -> Option<EntryTimes> {
        let (committed, applied) = find(&self.applied, index)?;
        // The followers alone may have been the majority. An earlier flush was of an entry that was truncated since.
        let flushed = || {
            find(&self.flushed, index)
                .filter(|at| (proposed..committed).contains(at))
                .unwrap_or(committed)
        };
        Some(EntryTimes {
            index,
            writes: u32::try_from(writes).unwrap_or(u32::MAX),
            taken: scripts_began.unwrap_or(proposed),
            script_us: scripts_began.map_or(0, |began| micros(began, proposed)),
            replicate_us: micros(proposed, committed),
            flush_us: self.is_durable.then(|| micros(proposed, flushed())),
            apply_us: micros(committed, applied),
        })
    }
}
