//! Decides when the slots of a migration may be fenced, and what the leader does if writes outrun the transfer
//! (docs/adr/0017-slot-migration.md).
//!
//! The leader sends all entries once, then those that changed, in rounds. A round that does not shrink the backlog by a
//! quarter ends the attempt in favour of fewer slots. Where there can be no fewer, writers to the slots are slowed
//! to half the sender's pace, and paused if they still keep ahead. So every migration ends.

use super::outgoing::MigrationLag;

/// Most changed positions at the fence: the slots are unavailable while these are sent.
const CHANGED_MAX: usize = 256;
/// Most logical bytes of those positions, unless there is only one and no large collection.
pub const FINAL_DELTA_BYTES_MAX: u64 = 1024 * 1024;
/// Most that is sent of large collections behind the fence, as `TreeDelta::encode_within` counts it.
pub const FENCED_TREE_BYTES_MAX: u64 = 2 * FINAL_DELTA_BYTES_MAX;
/// Most logical bytes of other entries behind the fence. One long transaction just before it can change more.
pub const FENCED_ENTRY_BYTES_MAX: u64 = 32 * FINAL_DELTA_BYTES_MAX;

/// The leader's next action.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CatchUpStep {
    /// Send a part.
    Send,
    /// Send a part. Writes to the slots wait while more logical bytes than these have changed.
    Throttle(u64),
    /// Send a part. All writes to the slots wait.
    Pause,
    /// Fence the slots.
    Fence,
    /// Abort the migration, and begin one of fewer slots.
    Split,
}

/// The progress of one migration.
#[derive(Debug)]
pub struct CatchUp {
    can_split: bool,
    /// The lag at the start of the round.
    round: Option<MigrationLag>,
    throttles: bool,
}

impl CatchUp {
    /// `can_split` if a migration of fewer slots is possible.
    pub fn new(can_split: bool) -> Self {
        CatchUp { can_split, round: None, throttles: false }
    }

    /// Called before each part is sent.
    pub fn next(&mut self, lag: MigrationLag) -> CatchUpStep {
        if lag.unread {
            // Also after a flush, when all is read again.
            (self.round, self.throttles) = (None, false);
            return CatchUpStep::Send;
        }
        let is_small =
            lag.changed_bytes <= FINAL_DELTA_BYTES_MAX || (lag.changed <= 1 && !lag.has_trees);
        if lag.sends_tree && !self.throttles {
            return CatchUpStep::Send;
        }
        if is_small && !lag.sends_tree && (lag.changed <= CHANGED_MAX || self.throttles) {
            return CatchUpStep::Fence;
        }
        let round = *self.round.get_or_insert(lag);
        let sent_bytes = lag.resent_bytes - round.resent_bytes;
        // A single write, such as `RENAME`, can add a whole collection to the lag, so no bound holds it down.
        if self.throttles && lag.has_trees && sent_bytes / 2 > round.changed_bytes {
            return CatchUpStep::Pause;
        }
        if self.throttles {
            return CatchUpStep::Throttle(round.changed_bytes.saturating_sub(sent_bytes / 2));
        }
        if sent_bytes < round.changed_bytes {
            return CatchUpStep::Send;
        }
        self.round = Some(lag);
        if lag.changed_bytes <= round.changed_bytes / 4 * 3 {
            CatchUpStep::Send
        } else if is_small {
            CatchUpStep::Fence
        } else if self.can_split {
            CatchUpStep::Split
        } else {
            self.throttles = true;
            CatchUpStep::Throttle(lag.changed_bytes)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENTRY_BYTES: u64 = 4096;
    const PART_KEYS: usize = 64;

    /// Sends `keys` changed keys while `writes` more change with each part. Answers the last step, and whether a
    /// writer had to wait.
    fn run(keys: usize, writes: usize, can_split: bool) -> (CatchUpStep, bool) {
        let (mut catch_up, mut waited) = (CatchUp::new(can_split), false);
        let (mut changed, mut resent_bytes) = (keys, 0);
        for _ in 0..10 * keys / PART_KEYS {
            let changed_bytes = changed as u64 * ENTRY_BYTES;
            let lag =
                MigrationLag { changed, changed_bytes, resent_bytes, ..MigrationLag::default() };
            let changed_max = match catch_up.next(lag) {
                CatchUpStep::Send => keys,
                CatchUpStep::Throttle(bytes) => (bytes / ENTRY_BYTES) as usize,
                last => return (last, waited),
            };
            (changed, resent_bytes) =
                (changed - PART_KEYS, resent_bytes + PART_KEYS as u64 * ENTRY_BYTES);
            waited |= changed_max < keys && changed + writes > changed_max;
            changed = (changed + writes).min(changed_max).max(changed);
        }
        panic!("{changed} keys are still to be sent");
    }

    #[test]
    fn slow_writers_are_caught_up_with() {
        assert_eq!(run(2_000, PART_KEYS / 2, true), (CatchUpStep::Fence, false));
    }

    #[test]
    fn fast_writers_make_the_migration_smaller() {
        assert_eq!(run(2_000, PART_KEYS, true), (CatchUpStep::Split, false));
    }

    #[test]
    fn fast_writers_of_one_slot_are_slowed_until_it_is_fenced() {
        assert_eq!(run(2_000, 100 * PART_KEYS, false), (CatchUpStep::Fence, true));
    }

    #[test]
    fn a_few_large_values_are_sent_before_the_fence() {
        let lag = MigrationLag { changed: 9, changed_bytes: 9 << 20, ..MigrationLag::default() };
        assert_eq!(CatchUp::new(true).next(lag), CatchUpStep::Send);
    }
}
