//! Turns a rule of replay on below its level, to show that a stored log then replays differently.
//!
//! Only a level that lacks the rule reads the switch, so a serving node pays nothing for it.

use std::cell::Cell;

use super::Level;

thread_local! {
    static FORCED: Cell<Option<&'static str>> = const { Cell::new(None) };
}

impl Level {
    /// Forces one of `Level::REPLAY_RULES` on at every level, on this thread. `None` ends that.
    pub fn force_rule(rule: Option<&'static str>) {
        FORCED.set(rule);
    }
}

#[cold]
pub(super) fn is_forced(rule: &str) -> bool {
    FORCED.get() == Some(rule)
}
