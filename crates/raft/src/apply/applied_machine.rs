//! A state machine with its applied log id, shared by the apply task, snapshots and readers.

use std::sync::Arc;

use crate::apply::machine_lock::MachineLock;
use crate::types::{LogId, StoredMembership};

/// The machine and how far it is applied, always changed together.
#[derive(Debug)]
pub struct AppliedMachine<M> {
    pub machine: M,
    pub applied: Option<LogId>,
    pub membership: StoredMembership,
    /// Snapshots installed since this process began: a builder whose machine was replaced must not
    /// commit what it has.
    pub installs: u64,
    /// The replica has stopped, and the rest of its log was applied past openraft (`Replica::leave_snapshot`).
    pub stopped: bool,
}

/// Shared between openraft's apply task and our readers.
pub type SharedMachine<M> = Arc<MachineLock<M>>;

/// Calls its function if a panic drops it. The machine panics when it meets damaged memory, and its lock is not poisoned.
pub(crate) struct OnPanic<F: Fn()>(pub F);

impl<F: Fn()> Drop for OnPanic<F> {
    #[inline]
    fn drop(&mut self) {
        if std::thread::panicking() {
            (self.0)();
        }
    }
}
