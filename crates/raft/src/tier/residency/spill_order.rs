//! The order in which values leave memory: S3-FIFO (Yang et al., SOSP 2023), with a stamp in each cold value in place of
//! the ghost queue.

use std::collections::VecDeque;

use raftcache_core::shard::tiered::{TieredValue, WeakValue};

/// Reads on probation that keep a value in memory. A scan makes one.
const READS_TO_STAY: u8 = 2;
/// Values that one call examines.
const STEPS_MAX: usize = 4096;
/// Handles that each push checks. It bounds the handles of deleted values to a multiple of the others.
const CHECKS_PER_PUSH: usize = 3;

/// The values in memory, each in one of two queues.
pub(super) struct SpillOrder {
    probation: ValueQueue,
    protected: ValueQueue,
    /// Probation gives the victims while it has more than this.
    probation_bytes: u64,
}

impl SpillOrder {
    pub(super) fn new(bytes_max: u64) -> Self {
        let (probation, protected) = Default::default();
        SpillOrder { probation, protected, probation_bytes: bytes_max / 10 }
    }

    pub(super) fn admit(&mut self, values: impl IntoIterator<Item = WeakValue>) {
        for value in values.into_iter().filter_map(|value| value.upgrade()) {
            self.probation.push(&value);
        }
    }

    pub(super) fn protect(&mut self, value: &TieredValue) {
        value.set_reads(0);
        self.protected.push(value);
    }

    /// Removes values of about `bytes`, or fewer if the steps run out. `None` if both queues are empty.
    pub(super) fn take_victims(&mut self, bytes: u64) -> Option<Vec<TieredValue>> {
        let (mut victims, mut taken, mut steps) = (Vec::new(), 0, 0);
        while taken < bytes && steps < STEPS_MAX {
            let is_new = self.probation.bytes > self.probation_bytes || self.protected.bytes == 0;
            let queue = if is_new { &mut self.probation } else { &mut self.protected };
            let Some(value) = queue.pop() else { break };
            steps += 1;
            let Some(value) = value.upgrade() else { continue };
            match (is_new, value.reads()) {
                (true, READS_TO_STAY..) => self.protect(&value),
                (false, reads @ 1..) => {
                    value.set_reads(reads - 1);
                    self.protected.push(&value);
                }
                _ => {
                    taken += value.stored_len() as u64;
                    victims.push(value);
                }
            }
        }
        (steps > 0).then_some(victims)
    }

    /// Removes promoted values of about `bytes`. They can leave memory while the disk takes no writes.
    pub(super) fn take_written(&mut self, bytes: u64) -> Vec<TieredValue> {
        let (mut victims, mut taken) = (Vec::new(), 0);
        for _ in 0..self.protected.len().min(STEPS_MAX) {
            if taken >= bytes {
                break;
            }
            match self.protected.pop().and_then(|value| value.upgrade()) {
                Some(value) if value.has_record() => {
                    taken += value.stored_len() as u64;
                    victims.push(value);
                }
                Some(value) => self.protected.push(&value),
                None => {}
            }
        }
        victims
    }
}

/// A FIFO queue that drops the handles of deleted values, a few at a time. `checked` comes before `unchecked`.
#[derive(Default)]
struct ValueQueue {
    checked: VecDeque<(WeakValue, u64)>,
    unchecked: VecDeque<(WeakValue, u64)>,
    /// Invariant: the sum of the lengths in both parts.
    bytes: u64,
}

impl ValueQueue {
    fn len(&self) -> usize {
        self.checked.len() + self.unchecked.len()
    }

    fn push(&mut self, value: &TieredValue) {
        for _ in 0..CHECKS_PER_PUSH {
            match self.unchecked.pop_front() {
                Some((value, bytes)) if value.is_dropped() => self.bytes -= bytes,
                Some(live) => self.checked.push_back(live),
                None => std::mem::swap(&mut self.checked, &mut self.unchecked),
            }
        }
        let bytes = value.stored_len() as u64;
        self.unchecked.push_back((value.downgrade(), bytes));
        self.bytes += bytes;
    }

    fn pop(&mut self) -> Option<WeakValue> {
        let (value, bytes) = self.checked.pop_front().or_else(|| self.unchecked.pop_front())?;
        self.bytes -= bytes;
        Some(value)
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::shard::machine::{Machine, MachineConfig};
    use raftcache_core::types::{Batch, Expiry, Level, SlotSet};

    use super::*;
    use crate::testing::kit::set;

    #[test]
    fn overwrites_leave_few_handles_and_keep_the_order() {
        let mut machine = Machine::new(MachineConfig {
            bytes_max: 1 << 20,
            hash_seed: 3,
            versions_from: 0,
            migrations_after: Default::default(),
            owned: SlotSet::all(),
            level: Level::MAX,
        });
        machine.set_tier(Default::default());
        let mut order = SpillOrder::new(1 << 20);
        for n in 0..1_000 {
            let writes = vec![set(&n.min(19).to_string(), &"v".repeat(1_000 + n), Expiry::Never)];
            machine.apply(&Batch { writes, ..Batch::default() }, &mut Vec::new());
            order.admit(machine.take_new_values());
            assert!(order.probation.len() <= 40, "INV-8");
        }
        let victims = order.take_victims(u64::MAX).unwrap();
        assert!(victims.iter().map(TieredValue::stored_len).eq((1_000..1_019).chain([1_999])));
        assert!(order.take_victims(u64::MAX).is_none());
    }
}
