//! The log filter of the running process. `telemetry` installs it, and the front ends change it.

use std::time::Duration;

use parking_lot::Mutex;
use raftcache_core::types::validate::invalid;
use raftcache_core::types::{Error, Reason};
use serde::{Deserialize, Serialize};
use tokio::task::AbortHandle;

use crate::runtime::clock::{Instant, now};
use crate::runtime::task::spawn;

const FILTER_BYTES_MAX: usize = 1024;
const DURATION_MAX: Duration = Duration::from_secs(24 * 3600);
/// Stands for the filter that the process started with.
const RESET: &str = "reset";

/// parking_lot: never held across an await. Logging does not take it.
static LIVE: Mutex<Option<LiveFilter>> = Mutex::new(None);

/// The subscriber's side of a change.
pub trait FilterTarget: Send {
    /// The directives for a level or filter as an operator wrote it.
    fn parse(&self, text: &str) -> Result<String, String>;

    fn apply(&self, directives: &str) -> Result<(), String>;
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FilterState {
    pub filter: String,
    /// The filter that the process started with.
    pub configured: String,
    pub resets_in_ms: Option<u64>,
}

struct LiveFilter {
    target: Box<dyn FilterTarget>,
    filter: String,
    configured: String,
    reset: Option<(Instant, AbortHandle)>,
}

pub fn install(configured: String, target: Box<dyn FilterTarget>) {
    let filter = configured.clone();
    *LIVE.lock() = Some(LiveFilter { target, filter, configured, reset: None });
}

pub fn state() -> Result<FilterState, Error> {
    with_live(|_| Ok(()))
}

/// Sets a level, a filter or `reset`. After `duration`, the configured filter returns.
pub fn change(text: &str, duration: Option<Duration>) -> Result<FilterState, Error> {
    if text.len() > FILTER_BYTES_MAX {
        return Err(invalid("level", format!("is longer than {FILTER_BYTES_MAX} bytes")));
    }
    if duration.is_some_and(|duration| duration.is_zero() || duration > DURATION_MAX) {
        return Err(invalid("duration", "must be from 1ms to 24h"));
    }
    with_live(|live| {
        live.set(match text.trim().eq_ignore_ascii_case(RESET) {
            true => live.configured.clone(),
            false => live.target.parse(text).map_err(|problem| invalid("level", problem))?,
        })?;
        let reset = |at| (at, spawn("log filter reset", reset_at(at)).abort_handle());
        live.reset = duration.map(|duration| reset(now() + duration));
        Ok(())
    })
}

async fn reset_at(at: Instant) {
    tokio::time::sleep_until(at).await;
    // An abort comes too late for a task that already waits for the lock.
    let reset = with_live(|live| match live.reset {
        Some((due, _)) if due == at => live.set(live.configured.clone()),
        _ => Ok(()),
    });
    reset.expect("the process started with this filter");
}

fn with_live(
    work: impl FnOnce(&mut LiveFilter) -> Result<(), Error>,
) -> Result<FilterState, Error> {
    let mut live = LIVE.lock();
    let live = live.as_mut().ok_or(Reason::NotReady)?;
    work(live)?;
    let left = live.reset.as_ref().map(|(at, _)| at.saturating_duration_since(now()));
    Ok(FilterState {
        filter: live.filter.clone(),
        configured: live.configured.clone(),
        resets_in_ms: left.map(|left| left.as_millis() as u64),
    })
}

impl LiveFilter {
    fn set(&mut self, filter: String) -> Result<(), Error> {
        self.target.apply(&filter).map_err(|detail| Reason::Internal { detail })?;
        tracing::info!(filter, "log filter changed");
        self.filter = filter;
        if let Some((_, timer)) = self.reset.take() {
            timer.abort();
        }
        Ok(())
    }
}
