//! The requests that find no room in a budget.

use std::time::Duration;

use parking_lot::Mutex;

use super::ByteBudget;
use crate::runtime::clock::{Instant, now};

/// How long a budget counts as short after a request has found no room.
const UNMET_FOR: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct BudgetDemand {
    /// What the waiters hold of the budget. They may not release it before their turn.
    pub(crate) held_by_waiters: ByteBudget,
    /// When a request last waited or was refused. parking_lot: held for moments.
    unmet_at: Mutex<Option<Instant>>,
}

impl BudgetDemand {
    pub(crate) fn on_unmet(&self) {
        *self.unmet_at.lock() = Some(now());
    }

    pub(crate) fn is_unmet(&self) -> bool {
        self.unmet_at.lock().is_some_and(|at| now() < at + UNMET_FOR)
    }
}
