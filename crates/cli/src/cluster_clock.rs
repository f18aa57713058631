//! The cluster's time of day. It decides which keys have expired, how old a backup is, and what "10m ago" means, because
//! the clock of the command's machine may be wrong.
//!
//! A command works on one cluster, so the process has one such clock. Each status page sets it, and the boot clock runs it.

use std::sync::atomic::{AtomicU64, Ordering};

use raftcache_admin_model::StatusPage;
use raftcache_base::runtime::clock::{Clock as _, Instant, SystemClock, now};
use raftcache_client::CallReply;
use raftcache_core::text::units::time::millis;

use crate::connection::target::Target;
use crate::data::keys::connect;

/// A plain call cannot run `TIME`.
const TIME_SCRIPT: &str = "local time = redis.call('TIME') return time[1] * 1000 + time[2] / 1000";

/// The cluster's time minus the boot clock; 0 until a node has told its time.
static OFFSET_MS: AtomicU64 = AtomicU64::new(0);

fn boot_ms() -> u64 {
    SystemClock.boot_us() / 1_000
}

/// Milliseconds since the Unix epoch. By this machine's clock until a node has told its time.
pub(crate) fn now_ms() -> u64 {
    match OFFSET_MS.load(Ordering::Relaxed) {
        0 => SystemClock.wall_ms(),
        offset_ms => boot_ms().wrapping_add(offset_ms),
    }
}

/// Sets the clock for a command that writes TTLs. A node of 0.1.5 has no time in its status, so a script asks it.
///
/// # Errors
/// If no node answers.
pub(crate) async fn synchronize(target: &Target) -> anyhow::Result<()> {
    Box::pin(target.diagnosed_page()).await?;
    if OFFSET_MS.load(Ordering::Relaxed) != 0 {
        return Ok(());
    }
    let client = Box::pin(connect(target)).await?;
    let asked_at = now();
    match Box::pin(client.call(["EVAL_RO", TIME_SCRIPT, "0"])).await {
        Ok(CallReply::Integer(told_ms)) => set(told_ms.unsigned_abs(), asked_at),
        _ => eprintln!("warning: the node does not tell its time, so this machine's clock is used"),
    }
    Ok(())
}

/// Sets the clock by a page that has just arrived.
pub(crate) fn observe(page: &StatusPage, asked_at: Instant) {
    if let Some(told_ms) = page.status.unix_ms {
        set(told_ms, asked_at);
    }
}

fn set(told_ms: u64, asked_at: Instant) {
    let now_ms = corrected_ms(now_ms(), told_ms, millis(asked_at.elapsed()));
    OFFSET_MS.store(now_ms.wrapping_sub(boot_ms()), Ordering::Relaxed);
}

/// A slow reply does not disturb a clock that is right. A wrong one gets the earliest possible time, so no live key counts as
/// expired.
fn corrected_ms(own_ms: u64, told_ms: u64, round_trip_ms: u64) -> u64 {
    let is_possible = own_ms.checked_sub(told_ms).is_some_and(|ahead_ms| ahead_ms <= round_trip_ms);
    if is_possible { own_ms } else { told_ms }
}

#[cfg(test)]
mod tests {
    use super::corrected_ms;

    #[test]
    fn only_a_time_that_the_reply_rules_out_is_corrected() {
        let times = [0, 999, 1_000, 1_300, 1_301].map(|own_ms| corrected_ms(own_ms, 1_000, 300));
        assert_eq!(times, [1_000, 1_000, 1_000, 1_300, 1_000]);
    }
}
