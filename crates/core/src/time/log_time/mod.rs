//! Log time: a majority clock that counts elapsed time.
//!
//! Log time `L` counts elapsed time since the group began and only grows. It never runs ahead of time, but
//! for the drift: a step forward would expire every key early that was set before it.
//!
//! Within a term log time runs by the leader's clock, which a majority corrects only if its rate is wrong, or if
//! nothing confirms a time without a majority (`RateCheck`). Each append carries it, and each replica keeps a lower
//! bound of it in memory (`Estimate`).
//! The next leader begins with its own estimate, unless a majority contradicts that (`MajorityEstimate`).
//!
//! Wall time is `L` plus the wall offset, which is replicated, or unknown. The offset follows the time that a
//! majority of the nodes' wall clocks agree on ([`PeerClocks`], `Discipline`). Log time itself never steps to a
//! wall clock while a majority of the replicas kept counting.
//!
//! Nothing here reads a clock. Times are microseconds of the node's boot clock, of log time, or of the wall clock;
//! whole milliseconds would lose a slew of 1/1000 between two appends. The decision, its limits and the figures of
//! the simulation are in `docs/adr/0005-log-time.md`.

mod discipline;
mod estimate;
mod group_clock;
mod majority;
mod pace;
mod peer_clocks;
mod rate_check;
mod report;
#[cfg(test)]
mod tests;
mod wall;

pub use estimate::LeaderTime;
pub use group_clock::{ClockReading, GroupClock, LeaderContext, NewWallOffset};
pub use majority::{ClockSample, Opening};
pub use pace::{HeartbeatPace, RoundTrips};
pub use peer_clocks::{OwnClocks, PeerClocks, Pong};
pub use report::Deviation;

/// Microseconds of a millisecond.
pub const MS: u64 = 1_000;
/// Microseconds of a second.
pub const SECOND: u64 = 1_000 * MS;

/// Wall clocks within this of one another agree.
pub const AGREE_US: u64 = 500 * MS;
/// Most drift of a healthy clock, parts per million.
pub const DRIFT_PPM: u64 = 1_000;
/// How much faster or slower log time runs towards the cluster's wall clock, parts per million.
pub const SLEW_PPM: u64 = 1_000;
/// Log time may be this far behind the cluster's wall clock. So a term that has only wall clocks to go by begins
/// this far behind.
pub const WALL_MARGIN_US: u64 = AGREE_US / 4;
/// The band between two nodes close to one another.
pub const BAND_US_MIN: u64 = 250 * MS;
/// The band between two nodes far from one another.
pub const BAND_US_MAX: u64 = SECOND;
/// A new leader waits this long for more answers if those it has disagree, or are too few to tell how much time
/// passed.
pub const WAIT_US: u64 = SECOND;

const _: () = assert!(BAND_US_MIN <= BAND_US_MAX && WALL_MARGIN_US < AGREE_US);

/// The size of a majority.
pub fn majority_of(voters: usize) -> usize {
    voters / 2 + 1
}

/// The given millionths of `us`.
fn scale_ppm(us: u64, parts_per_million: u64) -> u64 {
    let product = u128::from(us) * u128::from(parts_per_million) / 1_000_000;
    u64::try_from(product).unwrap_or(u64::MAX)
}
