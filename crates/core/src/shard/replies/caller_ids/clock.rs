//! The time of caller ids: the group's age, moved up so that ids can arrive from an older group.

use crate::types::limits::SESSION_IDLE_MS_MAX;

/// An id remembers its last use with this precision.
pub const TICK_MS: u64 = 16 * 1024;
/// Bits of a stored tick. It wraps long after its id has expired.
pub const TICK_BITS: u32 = 7;
pub const TICK_MASK: u8 = (1 << TICK_BITS) - 1;
/// So many ticks after its last use, an id is idle for at least `SESSION_IDLE_MS_MAX`.
const IDLE_TICKS: u8 = SESSION_IDLE_MS_MAX.div_ceil(TICK_MS) as u8 + 1;
/// Longest time that an idle id stays, because a sweep takes one tick.
pub const KEPT_MS_MAX: u64 = (IDLE_TICKS as u64 + 1) * TICK_MS;
/// The time at age 0.
const START_MS: u64 = 1 << 42;

const _: () = assert!(2 * IDLE_TICKS < TICK_MASK);

/// Milliseconds. The default lies before all other times.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct IdTime(pub u64);

impl IdTime {
    pub fn at_age(age_ms: u64) -> Self {
        IdTime(age_ms.saturating_add(START_MS))
    }

    #[must_use]
    pub fn before(self, ms: u64) -> Self {
        IdTime(self.0.saturating_sub(ms))
    }

    pub fn tick(self) -> u8 {
        (self.0 / TICK_MS) as u8 & TICK_MASK
    }

    pub fn ticks_since(self, tick: u8) -> u8 {
        self.tick().wrapping_sub(tick) & TICK_MASK
    }

    /// Whether an id that was last used in this tick has expired.
    pub fn has_expired(self, tick: u8) -> bool {
        self.ticks_since(tick) >= IDLE_TICKS
    }

    /// The latest time in a past or the current tick.
    #[must_use]
    pub fn end_of(self, tick: u8) -> Self {
        let number = self.0 / TICK_MS - u64::from(self.ticks_since(tick));
        IdTime((number * TICK_MS + (TICK_MS - 1)).min(self.0))
    }

    /// Converts a time of a group whose present is `theirs`, to the group whose present is `self`.
    #[must_use]
    pub fn convert(self, then: IdTime, theirs: IdTime) -> Self {
        match then == IdTime::default() {
            true => then,
            false => IdTime(self.0.saturating_add(then.0).saturating_sub(theirs.0)),
        }
    }
}
