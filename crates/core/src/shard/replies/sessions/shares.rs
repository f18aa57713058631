//! Lets a table of sessions grow and shrink with its shard's slots. From level 4 on.

use super::Sessions;
use crate::types::{BudgetShare, SlotSet};

impl Sessions {
    #[inline]
    pub(super) fn limit(&self, one_share: usize) -> usize {
        self.totals.budget.scale(one_share)
    }

    /// Changes the bounds. Those on sessions may be exceeded until `trim`.
    pub fn set_budget(&mut self, budget: BudgetShare, age_ms: u64) {
        if std::mem::replace(&mut self.totals.budget, budget) != budget {
            self.trim_heavy(age_ms);
        }
    }

    /// Drops the replies that have a slot in `gone` and none in `kept`. They do not count as forgotten: a retry is sent on
    /// to the new owner, and they return with their slots (INV-6).
    pub fn remove_slots(&mut self, gone: &SlotSet, kept: &SlotSet) {
        let mut names = Vec::new();
        for (id, session) in self.iter() {
            let moved =
                session.replies().filter(|one| one.slots.are_in(gone) && !one.slots.are_in(kept));
            names.extend(moved.map(|one| (id, one.name())));
        }
        for (id, name) in names {
            self.remove_reply(id, name);
        }
    }
}
