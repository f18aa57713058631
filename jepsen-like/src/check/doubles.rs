//! Which delivered jobs may be delivered again: those whose node may have failed between its reply and its notice.
//!
//! A graceful restart, a move of slots, a slow disk or a wrong clock excuses none.

use std::collections::BTreeMap;

use crate::history::{Fault, History, Keys, Timed};

/// These faults stop a node, or cut it off, when they begin.
const SUDDEN: [&str; 4] = ["kill", "pause", "partition", "damage"];
/// These may do so at any time while they last.
const LASTING: [&str; 4] = ["nodes", "lossy", "reset-refuse", "reset-one-sided"];
/// A notice leaves within this time of its reply, also on a busy machine.
const NOTICE_US: i64 = 500_000;
/// A sudden fault has taken effect after this time.
const ONSET_US: i64 = 2_000_000;

fn is_in_doubt<S>(pop: &Timed<S>, fault: &Fault) -> bool {
    let (from, until) = (fault.from_us.cast_signed(), fault.until_us.cast_signed());
    let last = match fault.fault.as_str() {
        name if SUDDEN.contains(&name) => until.min(from + ONSET_US),
        name if LASTING.contains(&name) => until,
        _ => return false,
    };
    pop.call <= last && pop.returned >= from - NOTICE_US
}

/// Calls `undo` for each excused delivery whose job shows once more. `delivered` returns the job of a pop that can be put
/// back, and `queued` those that a read has found after all pops.
pub fn excuse<S>(
    history: &History,
    keys: &mut Keys<S>,
    delivered: impl Fn(&Timed<S>) -> Option<i64>,
    queued: impl Fn(&S) -> &[i64],
    undo: impl Fn(&mut Timed<S>),
) {
    for events in keys.values_mut() {
        let mut copies = BTreeMap::<i64, usize>::new();
        for event in events.iter() {
            for job in delivered(event).iter().chain(queued(&event.step)) {
                *copies.entry(*job).or_default() += 1;
            }
        }
        // They are in the order of their ends, so the earlier delivery is undone.
        for event in events {
            if let Some(copies) = delivered(event).and_then(|job| copies.get_mut(&job))
                && *copies > 1
                && history.faults.iter().any(|fault| is_in_doubt(event, fault))
            {
                *copies -= 1;
                undo(event);
            }
        }
    }
}
