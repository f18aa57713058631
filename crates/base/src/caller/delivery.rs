//! Whether the reply of a pop reaches its client. The front end knows that, and the service acts on it.

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;

/// An applied pop. Dropping it puts its elements back, unless it `awaits_read`.
pub trait UndeliveredPop: Debug + Send {
    /// The elements stay popped.
    fn confirm(self: Box<Self>);

    /// Whether the shard puts the elements back if this node dies before `confirm`.
    fn is_recorded(&self) -> bool;

    /// Whether the shard keeps the reply for the client's retry, so that `confirm` must wait until the client has read it.
    fn awaits_read(&self) -> bool;

    /// Begins the time in which the reply may be written. An old pop returns its renewal, which must end first.
    fn begin_lease(&self) -> Option<BoxFuture<'static, ()>>;

    /// Whether the shard may put the elements back by now, so that the reply must not be written.
    fn has_lapsed(&self) -> bool;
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

    /// Whether a pop so far is to be confirmed only once its reply is written to the socket.
    pub fn awaits_write(&self) -> bool {
        self.pops.lock().iter().any(|pop| pop.is_recorded() || pop.awaits_read())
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
    /// Also returns the service's side, which goes with the request.
    pub fn new() -> (Self, Arc<Recipient>) {
        let recipient = Arc::<Recipient>::default();
        (Delivery(Arc::clone(&recipient)), recipient)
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
        self.0.awaits_write()
    }

    /// Whether `confirm` must also wait until the client has read the reply.
    pub fn awaits_read(&self) -> bool {
        self.0.pops.lock().iter().any(|pop| pop.awaits_read())
    }

    /// Await this between the end of the request and `has_lapsed`. It does nothing before its first poll.
    pub fn begin_leases(&self) -> impl Future<Output = ()> + Send + use<> {
        let recipient = Arc::clone(&self.0);
        async move {
            let renewals =
                Vec::from_iter(recipient.pops.lock().iter().filter_map(|pop| pop.begin_lease()));
            if !renewals.is_empty() {
                Box::pin(join_all(renewals)).await;
            }
        }
    }

    /// Whether no more of the reply may be written: its elements may go to another client.
    pub fn has_lapsed(&self) -> bool {
        self.0.pops.lock().iter().any(|pop| pop.has_lapsed())
    }

    /// The client gets the reply.
    pub fn confirm(self) {
        self.0.confirm();
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        // Work that outlives the request may keep the recipient alive.
        self.0.take().into_iter().rev().for_each(drop);
    }
}
