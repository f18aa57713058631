//! The pops of a gRPC or HTTP connection whose replies the socket has not taken yet (docs/adr/0023-blocking.md).
//!
//! The HTTP library reports no writes. But it drops a piece of a body only once it has written the piece, or has copied
//! it to the buffer that its next flush empties. So a pop is confirmed at the first flush after its last piece is dropped.
//! The library also drops the pieces of a cancelled stream. Too few written bytes show that, unless other streams hide it.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;

use parking_lot::Mutex;
use raftcache_base::caller::delivery::Delivery;

use super::unread_pops::UnreadPops;

/// Ends a connection that must not write a reply, because its elements may go to another client.
#[cold]
pub(crate) fn lapse_error() -> io::Error {
    tracing::warn!("closed a client whose popped elements return to their queue");
    io::Error::new(io::ErrorKind::ConnectionAborted, "the lease of a pop has lapsed")
}

#[derive(Debug)]
struct UnsentPop {
    number: u64,
    delivery: Delivery,
    /// Bytes that the connection has written since the reply was ready.
    written_bytes: usize,
    /// The length of the reply, once the library has dropped all its pieces.
    reply_bytes: Option<usize>,
}

#[derive(Debug, Default)]
struct PopList {
    /// At most one for each stream of the connection, besides those that wait for a flush.
    pops: Vec<UnsentPop>,
    added: u64,
    /// The task of the last flush.
    writer: Option<Waker>,
}

/// Dropping them puts their elements back.
#[derive(Debug, Default)]
pub(super) struct UnsentPops {
    /// Spares the other connections the lock. Invariant: whether the list has a pop.
    has_any: AtomicBool,
    // parking_lot: never held across an await, or while a pop is confirmed or put back.
    list: Mutex<Option<Box<PopList>>>,
}

impl UnsentPops {
    /// Returns the number for `on_body_dropped`.
    pub(super) fn add(&self, delivery: Delivery) -> u64 {
        let mut list = self.list.lock();
        let list = list.get_or_insert_default();
        list.added += 1;
        list.pops.push(UnsentPop {
            number: list.added,
            delivery,
            written_bytes: 0,
            reply_bytes: None,
        });
        self.has_any.store(true, Ordering::Release);
        list.added
    }

    /// A reply and all its pieces are gone. Unless the library has taken it whole, with this length, its elements are put
    /// back.
    pub(super) fn on_body_dropped(&self, number: u64, whole_bytes: Option<usize>) {
        drop(self.take(|pop| {
            if pop.number == number {
                pop.reply_bytes = whole_bytes;
            }
            pop.number == number && whole_bytes.is_none()
        }));
        // HTTP/2 drops a long piece after its flush. It flushes again at each poll.
        let writer = self.list.lock().as_mut().and_then(|list| list.writer.take());
        writer.into_iter().for_each(Waker::wake);
    }

    #[inline]
    pub(super) fn on_write(&self, bytes: usize) {
        if self.has_any() {
            for pop in &mut self.list.lock().get_or_insert_default().pops {
                pop.written_bytes += bytes;
            }
        }
    }

    /// The kernel has all that the library has written, in the task of `writer`. Pops that await their read go to `unread`.
    #[inline]
    pub(super) fn on_flushed(&self, writer: &Waker, unread: &mut Option<Box<UnreadPops>>) {
        if self.has_any() {
            self.list.lock().get_or_insert_default().writer = Some(writer.clone());
            for pop in self.take(|pop| pop.reply_bytes.is_some()) {
                if pop.reply_bytes > Some(pop.written_bytes) {
                    continue;
                }
                match pop.delivery.awaits_read() {
                    true => unread.get_or_insert_default().add(pop.delivery),
                    false => pop.delivery.confirm(),
                }
            }
        }
    }

    /// The socket is closed, so the elements are put back.
    pub(super) fn on_closed(&self) {
        self.take(|_| true).into_iter().rev().for_each(drop);
    }

    /// Fails if nothing more may be written.
    #[inline]
    pub(super) fn check_leases(&self) -> io::Result<()> {
        let has_lapsed = |list: &PopList| list.pops.iter().any(|pop| pop.delivery.has_lapsed());
        match self.has_any() && self.list.lock().as_deref().is_some_and(has_lapsed) {
            true => Err(lapse_error()),
            false => Ok(()),
        }
    }

    #[inline]
    fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Acquire)
    }

    #[inline]
    fn take(&self, is_taken: impl FnMut(&mut UnsentPop) -> bool) -> Vec<UnsentPop> {
        if !self.has_any() {
            return Vec::new();
        }
        let mut list = self.list.lock();
        let pops = &mut list.get_or_insert_default().pops;
        let taken = pops.extract_if(.., is_taken).collect();
        self.has_any.store(!pops.is_empty(), Ordering::Release);
        taken
    }
}
