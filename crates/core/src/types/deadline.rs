//! The expiry time of a key or a lock.

/// An expiry time. Log time decides; the wall time is for display (docs/adr/0005-log-time.md). Only two words, because
/// millions of replies hold one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Deadline {
    /// Milliseconds of log time; `u64::MAX` means never.
    log_ms: u64,
    /// Wall time minus log time, milliseconds; `i64::MIN` if unknown.
    wall_offset_ms: i64,
}

impl Deadline {
    pub const NEVER: Deadline = Deadline { log_ms: u64::MAX, wall_offset_ms: i64::MIN };

    /// Expires at `log_ms`, or never if that is `u64::MAX`. `wall_offset_ms` is wall time minus log time, if the group
    /// knows it.
    pub fn new(log_ms: u64, wall_offset_ms: Option<i64>) -> Self {
        if log_ms == u64::MAX {
            return Deadline::NEVER;
        }
        Deadline::with_offset(log_ms, wall_offset_ms)
    }

    /// Expires at `log_ms`, and keeps the offset also for never: a follower cluster needs it for the times within a value.
    pub(crate) fn with_offset(log_ms: u64, wall_offset_ms: Option<i64>) -> Self {
        Deadline { log_ms, wall_offset_ms: wall_offset_ms.unwrap_or(i64::MIN) }
    }

    pub fn is_never(self) -> bool {
        self.log_ms == u64::MAX
    }

    /// Log time, milliseconds; `None` means never.
    pub fn log_ms(self) -> Option<u64> {
        (!self.is_never()).then_some(self.log_ms)
    }

    /// Wall time minus log time, milliseconds, if the group knew it.
    pub fn wall_offset_ms(self) -> Option<i64> {
        (self.wall_offset_ms != i64::MIN).then_some(self.wall_offset_ms)
    }

    /// Milliseconds since the Unix epoch; `None` for never, or if the wall time is unknown.
    pub fn wall_ms(self) -> Option<u64> {
        Some(self.log_ms()?.saturating_add_signed(self.wall_offset_ms()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_shown_by_the_wall_where_that_is_known() {
        let known = Deadline::new(5_000, Some(1_800_000_000_000));
        assert_eq!((known.log_ms(), known.wall_ms()), (Some(5_000), Some(1_800_000_005_000)));
        let unknown = Deadline::new(5_000, None);
        assert_eq!((unknown.log_ms(), unknown.wall_ms()), (Some(5_000), None));
        let never = Deadline::new(u64::MAX, Some(7));
        assert!(never.is_never() && !unknown.is_never());
        assert_eq!((never.log_ms(), never.wall_ms()), (None, None));
    }
}
