//! The snapshots that a node has written, for `INFO persistence` and `LASTSAVE`.

use std::time::Duration;

use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Clock as _, Instant, SystemClock, now};

#[derive(Clone, Debug, Default)]
pub struct SaveHistory {
    /// The start of each snapshot that is being written, oldest first. A replica writes one at a time.
    pub running: Vec<Instant>,
    pub saved: u64,
    /// Failures since the last success.
    pub failures: u64,
    /// The end of the last success, Unix time.
    pub last_saved_ms: Option<u64>,
    pub last_duration: Option<Duration>,
}

/// parking_lot: held for one change or copy.
#[derive(Debug, Default)]
pub struct SnapshotSaves(Mutex<SaveHistory>);

/// Counts a snapshot as running until dropped.
#[derive(Debug)]
pub struct RunningSave<'a> {
    saves: &'a SnapshotSaves,
    began: Instant,
}

impl SnapshotSaves {
    pub fn begin(&self) -> RunningSave<'_> {
        let began = now();
        self.0.lock().running.push(began);
        RunningSave { saves: self, began }
    }

    pub fn history(&self) -> SaveHistory {
        self.0.lock().clone()
    }
}

impl RunningSave<'_> {
    pub fn on_saved(&self) {
        let mut history = self.saves.0.lock();
        history.saved += 1;
        history.failures = 0;
        history.last_saved_ms = Some(SystemClock.wall_ms());
        history.last_duration = Some(now() - self.began);
    }

    pub fn on_failed(&self) {
        self.saves.0.lock().failures += 1;
    }
}

impl Drop for RunningSave<'_> {
    fn drop(&mut self) {
        let running = &mut self.saves.0.lock().running;
        let at = running.iter().position(|began| *began == self.began);
        running.remove(at.expect("`begin` has added it"));
    }
}
