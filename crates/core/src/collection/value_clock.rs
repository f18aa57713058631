//! The clock of the times in a side tree. A rule of level 3.
//!
//! Each group has its own log time. A value stores *value times* instead, so a move to another group changes only its clock.
//!
//! | path | the clock |
//! | --- | --- |
//! | slot move | stops at the fence, and continues at the seal |
//! | `RENAME` or `COPY` to another shard | is shifted as the key's deadline is |
//! | backup, `shard recover` | advances by the wall time since the copy, or not at all if that is negative |
//! | follower cluster | is shifted by the difference of the wall offsets; each effect carries the source's |
//!
//! On the first three paths the clock never goes back, so an expired field stays expired. While it stands, fields live
//! longer and pending entries do not age. A follower copies such a value only while both clusters know the wall time.

use xxhash_rust::xxh3::xxh3_64;

/// Converts between log time and value time. Value time is `start_ms` until log time `since_ms`, and then runs with log time.
/// So a delayed clock waits, and no deadline that had passed is in the future again (INV-4).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ValueClock {
    start_ms: u64,
    since_ms: i64,
}

impl Default for ValueClock {
    /// Leaves room for times long before the group began.
    fn default() -> Self {
        ValueClock { start_ms: 1 << 56, since_ms: 0 }
    }
}

impl ValueClock {
    pub(super) const BYTES: usize = 16;

    pub fn value_time_ms(self, log_time_ms: u64) -> u64 {
        self.start_ms.saturating_add(log_time_ms.saturating_sub_signed(self.since_ms))
    }

    /// The first log time at which value time is at least `value_time_ms`.
    pub fn log_time_ms(self, value_time_ms: u64) -> u64 {
        match value_time_ms.saturating_sub(self.start_ms) {
            0 => 0,
            ahead_ms => ahead_ms.saturating_add_signed(self.since_ms),
        }
    }

    /// The clock that shows each time `delay_ms` later.
    pub fn delayed(self, delay_ms: i64) -> Self {
        ValueClock { since_ms: self.since_ms.saturating_add(delay_ms), ..self }
    }

    /// The clock that has not run before log time 0.
    pub fn without_lead(self) -> Self {
        ValueClock { since_ms: self.since_ms.max(0), ..self }
    }

    /// The clock that shows the time of `from_ms` until `to_ms`, and runs from then on.
    pub fn moved(self, from_ms: u64, to_ms: u64) -> Self {
        ValueClock { start_ms: self.value_time_ms(from_ms), since_ms: signed(to_ms) }
    }

    /// Moves the clock as `moved` does. A clock that still waits at `from_ms` waits as long after `to_ms`.
    pub fn carried(self, from_ms: u64, to_ms: u64) -> Self {
        self.moved(from_ms, to_ms).delayed(self.since_ms.saturating_sub_unsigned(from_ms).max(0))
    }

    /// The clock that shows `value_time_ms` until this one has reached it. That time is after the start.
    pub(super) fn waiting_at(self, value_time_ms: u64) -> Self {
        let ahead_ms = value_time_ms.saturating_sub(self.start_ms);
        ValueClock {
            start_ms: value_time_ms,
            since_ms: self.since_ms.saturating_add_unsigned(ahead_ms),
        }
    }

    pub(super) fn to_bytes(self) -> [u8; Self::BYTES] {
        (u128::from(self.since_ms.cast_unsigned()) << 64 | u128::from(self.start_ms)).to_le_bytes()
    }

    pub(super) fn from_bytes(bytes: [u8; Self::BYTES]) -> Self {
        let both = u128::from_le_bytes(bytes);
        ValueClock { start_ms: both as u64, since_ms: (both >> 64) as i64 }
    }

    pub(super) fn digest(self) -> u64 {
        xxh3_64(&self.to_bytes())
    }
}

fn signed(ms: u64) -> i64 {
    i64::try_from(ms).unwrap_or(i64::MAX)
}
