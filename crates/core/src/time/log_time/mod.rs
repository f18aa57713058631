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
//!
//! # Rules and bounds
//!
//! 1. The leader stamps entries by its own clock, and stops after 500 ms without a majority (1.2 s on slow links). It
//!    corrects log time if a majority's clocks contradict it by more than the round trips and 0.2 %. A follower outside
//!    that majority is measured again.
//! 2. A replica's *estimate* runs 0.3 % slow while appends arrive. The first append of a term lowers it by up to the
//!    *band*: a heartbeat and two round trips, between 250 ms and 1 s. So does an append whose age cannot explain its
//!    lead. A restarted replica takes no estimate from a delayed append.
//! 3. A new leader starts at the highest estimate that a majority reaches, or at its own if that is lower by at most
//!    the band. It waits up to 1 s if estimates are too few or differ by more.
//! 4. A restarted voter has no estimate, so the wall time minus 125 ms stands in, or the last logged time if the wall
//!    time or the offset is unknown. An opening entry without writes extends all locks by the time that came only from
//!    wall clocks. The leader sends no log time before that, so that no successor mistakes it for elapsed time.
//! 5. Nodes exchange clocks every 2 s, and use the fastest sample in 30 s. Clocks before 2024 count as unset.
//! 6. Log time slews by 0.1 % while it is 50 to 500 ms off. After 2 s beyond that, the leader logs a new offset.
//! 7. The leader logs one tick a second while keys are due, more for a backlog, and one in 10 s while idle with
//!    deadlines. A read reports a TTL by the leader's clock, so it needs a tick only if its key is due. A stale or
//!    bounded read reports it by the replica's estimate.
//! 8. A clock's rate is wrong if it is off by 0.2 % over a minute, or 1 % over 2 s. Its node keeps its leaderships only
//!    if no majority agrees on the time.
//! 9. If the majority returns only with restarted followers, the leader takes back the part of the gap that no wall
//!    time or estimate confirms. That is a *step back* behind the replicas' estimates. So is a term that starts more
//!    than the band behind an estimate, or without a wall time in rule 4. An opening entry first logs the offset as
//!    unknown, or the new one, so that rule 4 cannot undo the step.
//! 10. A follower cannot tell a step back from a delay. So each append announces it until the follower has answered,
//!     and the follower takes that append's time. A majority has thus followed before a later write commits. The
//!     announcement carries the leader's clock even while no majority checks it. If the leader fails before its next
//!     append, deadlines can be late by the delay of that announcement.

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
