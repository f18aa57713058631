//! Whether the reply of a pop reaches its client. The front end knows that, and the service acts on it.

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::ReplyBudget;

/// An applied pop. Dropping it puts its elements back.
pub trait UndeliveredPop: Debug + Send {
    /// The elements stay popped.
    fn confirm(self: Box<Self>);

    /// Whether the shard puts the elements back if this node dies before `confirm`.
    fn is_recorded(&self) -> bool;
}

/// The client of one request with pops, as the service sees it.
#[derive(Debug, Default)]
pub struct Recipient {
    has_left: AtomicBool,
    // parking_lot: never held across an await.
    pops: Mutex<Vec<Box<dyn UndeliveredPop>>>,
}

impl Recipient {
    pub fn has_left(&self) -> bool {
        self.has_left.load(Ordering::Relaxed)
    }

    pub fn add(&self, pop: Box<dyn UndeliveredPop>) {
        self.pops.lock().push(pop);
    }

    /// Confirms the pops so far.
    pub fn confirm(&self) {
        self.take().into_iter().for_each(UndeliveredPop::confirm);
    }

    fn take(&self) -> Vec<Box<dyn UndeliveredPop>> {
        std::mem::take(&mut self.pops.lock())
    }
}

/// The front end's side. Dropping it without `confirm` puts the popped elements back.
#[derive(Debug)]
#[must_use]
pub struct Delivery(Arc<Recipient>);

impl Delivery {
    /// Also returns the budget to run the request with.
    pub fn new(budget: &ReplyBudget) -> (Self, ReplyBudget) {
        let recipient = Arc::<Recipient>::default();
        (
            Delivery(Arc::clone(&recipient)),
            ReplyBudget { recipient: Some(recipient), ..budget.clone() },
        )
    }

    /// No further attempt of a pop starts.
    pub fn stop_attempts(&self) {
        self.0.has_left.store(true, Ordering::Relaxed);
    }

    /// Whether dropping it would take a pop back.
    pub fn has_pops(&self) -> bool {
        !self.0.pops.lock().is_empty()
    }

    /// Whether `confirm` must wait until the reply is written to the socket.
    pub fn awaits_write(&self) -> bool {
        self.0.pops.lock().iter().any(|pop| pop.is_recorded())
    }

    /// The client gets the reply.
    pub fn confirm(self) {
        self.0.confirm();
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        // A clone of the budget may keep the recipient alive.
        self.0.take().into_iter().rev().for_each(drop);
    }
}
