//! Moves a replica's data to new allocations, so that the allocator can free its sparse pages (docs/adr/0008).
//!
//! Neither contents nor ids change. So a step may run between any two entries, on one replica alone (INV-3).

use super::Machine;
use crate::collection::Relocator;
use crate::shard::keyspace::relocate::KeyspaceCursor;

/// Where the next step of a pass starts. It stays valid whatever happens to the machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RelocateCursor {
    Keyspace(KeyspaceCursor),
    Deadlines((u64, u64)),
}

impl RelocateCursor {
    pub const FIRST: Self = RelocateCursor::Keyspace(KeyspaceCursor::Entry(0, 0));
}

impl Machine {
    /// One step of a pass. Returns the next cursor, or `None` at the end.
    pub fn relocate(
        &mut self,
        from: RelocateCursor,
        step: &mut Relocator,
    ) -> Option<RelocateCursor> {
        use RelocateCursor::{Deadlines, Keyspace};
        match from {
            Keyspace(at) => {
                Some(self.keyspace.relocate(at, step).map_or(Deadlines((0, 0)), Keyspace))
            }
            Deadlines(at) => self.deadlines.relocate(at, step).map(Deadlines),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::shard::machine::tests::call_rows::{redis, timed_machine};
    use crate::types::RespValue;

    const STEP_BYTES: usize = 4096;
    const ELEMENTS: usize = 600;
    const LONG_BYTES: usize = 300;

    /// Returns the counts of each step.
    fn pass(machine: &mut Machine, step_bytes: usize) -> Vec<Relocator> {
        let (mut next, mut steps) = (Some(RelocateCursor::FIRST), Vec::new());
        while let Some(cursor) = next {
            let mut step = Relocator::new(step_bytes);
            next = machine.relocate(cursor, &mut step);
            steps.push(step);
            assert!(steps.len() < 100_000, "the pass stands still at {cursor:?}");
        }
        steps
    }

    /// Runs `line` for each number `N`. `L` is a long text.
    fn filled(mut machine: Machine, line: &str) -> Machine {
        for n in 1..=ELEMENTS {
            let line = line.replace('N', &n.to_string()).replace('L', &"v".repeat(LONG_BYTES));
            let reply = redis(&mut machine, &line);
            assert!(!matches!(reply, RespValue::Error(_)), "{line}: {reply:?}");
        }
        machine
    }

    #[test]
    fn every_type_moves_in_small_steps_and_stays_the_same() {
        let lines = [
            "set kN LL px N000",
            "hset kN a L b L",
            "hset k N L",
            "rpush k L",
            "sadd k NL",
            "zadd k N NL",
            "xadd k N f L",
        ];
        for line in lines {
            let mut machine = filled(timed_machine(1 << 24), line);
            let state = |machine: &Machine| (machine.digest(), machine.stats());
            let before = state(&machine);
            for step_bytes in [1, STEP_BYTES] {
                let steps = pass(&mut machine, step_bytes);
                let moved = || steps.iter().map(|step| step.counts.moved_blocks as usize);
                assert!(moved().sum::<usize>() > ELEMENTS, "{line}");
                assert!(moved().all(|blocks| blocks <= 2 * STEP_BYTES / LONG_BYTES), "{line}");
            }
            assert_eq!(state(&machine), before, "{line}");
            let mut next = Some(Default::default());
            while let Some(cursor) = next {
                next = machine.keyspace.verify(cursor, usize::MAX).unwrap();
            }
        }
    }

    #[test]
    fn a_value_moves_unless_it_is_shared() {
        for has_tier in [false, true] {
            let mut machine = timed_machine(1 << 24);
            if has_tier {
                machine.set_tier(Arc::default());
            }
            redis(&mut machine, &format!("set k {}", "v".repeat(2_000)));
            let value = |machine: &Machine| machine.entry(b"k").unwrap().value();
            let held = value(&machine);
            let address = held.as_ptr();
            pass(&mut machine, STEP_BYTES);
            assert_eq!(value(&machine).as_ptr(), address);
            drop(held);
            pass(&mut machine, STEP_BYTES);
            assert_ne!(value(&machine).as_ptr(), address);
            assert_eq!(value(&machine), "v".repeat(2_000));
        }
    }

    #[test]
    fn a_clone_of_a_tree_keeps_sharing_its_pages() {
        let mut machine = filled(timed_machine(1 << 24), "rpush k L");
        let held = machine.entry(b"k").unwrap().tree().unwrap().clone();
        redis(&mut machine, "rpush k last");
        let moved: u64 =
            pass(&mut machine, STEP_BYTES).iter().map(|step| step.counts.moved_blocks).sum();
        assert!(moved < 20, "{moved}");
        assert!(held.has_intact_elements());
    }
}
