//! The invalidation messages that wait for one connection.
//!
//! A sender never waits. Past a limit, one message that invalidates everything replaces them (INV-8).

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;

use bytes::Bytes;
use parking_lot::Mutex;
use raftcache_base::byte_budget::{ByteBudget, ReservedBytes};
use raftcache_core::codec::resp::encode::Protocol;
use raftcache_core::types::RespValue;

/// A key's place in the set, and later the frame of its message.
const KEY_OVERHEAD_BYTES: usize = 64;
const CONNECTION_BYTES_MAX: usize = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct Invalidations {
    /// Changed under the lock. A connection that does not track reads nothing else.
    has_any: AtomicBool,
    /// parking_lot: held for one change.
    waiting: Mutex<InvalidationBatch>,
    connection: OnceLock<Waker>,
}

#[derive(Debug, Default)]
pub(super) struct InvalidationBatch {
    /// Invariant: empty if `is_everything`.
    keys: BTreeSet<Bytes>,
    is_everything: bool,
    /// The id of the closed connection that this one redirects to.
    broken_redirect: Option<u64>,
    /// The memory of `keys`.
    reserved: Option<ReservedBytes>,
}

impl Invalidations {
    /// Names the task that serves the connection. Called once, so that a wait costs no registration.
    pub(super) fn wake_on_push(&self, waker: &Waker) {
        self.connection.get_or_init(|| waker.clone());
    }

    #[inline]
    pub(super) fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Acquire)
    }

    /// `None` invalidates everything.
    pub(super) fn push(&self, key: Option<&[u8]>, budget: &ByteBudget) {
        self.change(|batch| {
            let fits = batch.bytes() < CONNECTION_BYTES_MAX && budget.allows(budget.used() + 1);
            match key {
                Some(key) if batch.is_everything || batch.keys.contains(key) => {}
                Some(key) if fits => {
                    let reserved = batch.reserved.get_or_insert_with(|| budget.reservation());
                    reserved.grow(KEY_OVERHEAD_BYTES + key.len());
                    batch.keys.insert(Bytes::copy_from_slice(key));
                }
                _ => batch.cover_everything(),
            }
        });
    }

    pub(super) fn push_everything(&self) {
        self.change(InvalidationBatch::cover_everything);
    }

    pub(super) fn push_broken_redirect(&self, id: u64) {
        self.change(|batch| batch.broken_redirect = Some(id));
    }

    fn change(&self, change: impl FnOnce(&mut InvalidationBatch)) {
        let mut waiting = self.waiting.lock();
        change(&mut waiting);
        if !self.has_any.swap(true, Ordering::AcqRel)
            && let Some(connection) = self.connection.get()
        {
            connection.wake_by_ref();
        }
    }

    pub(super) fn take(&self) -> InvalidationBatch {
        let mut waiting = self.waiting.lock();
        self.has_any.store(false, Ordering::Release);
        std::mem::take(&mut waiting)
    }
}

impl InvalidationBatch {
    fn cover_everything(&mut self) {
        self.keys.clear();
        self.reserved = None;
        self.is_everything = true;
    }

    /// The memory of its keys.
    pub(super) fn bytes(&self) -> usize {
        self.reserved.as_ref().map_or(0, ReservedBytes::bytes)
    }

    /// The keys, and whether it invalidates everything.
    pub(super) fn into_parts(self) -> (Vec<Bytes>, bool) {
        (self.keys.into_iter().collect(), self.is_everything)
    }

    /// Renders the invalidations. As in Redis, a connection in RESP2 gets them only while it is a subscriber.
    pub(super) fn render(
        &self,
        protocol: Protocol,
        is_subscriber: bool,
        mut put: impl FnMut(RespValue),
    ) {
        let head: &[&'static str] = match protocol {
            Protocol::Resp3 => &["invalidate"],
            Protocol::Resp2 if is_subscriber => &["message", "__redis__:invalidate"],
            Protocol::Resp2 => return,
        };
        let keys = self.keys.iter().map(|key| RespValue::Array(vec![RespValue::Bulk(key.clone())]));
        for payload in keys.chain(self.is_everything.then_some(RespValue::Null)) {
            let head = head.iter().map(|word| RespValue::Bulk((*word).into()));
            put(RespValue::Push(head.chain([payload]).collect()));
        }
        if let Some(id) = self.broken_redirect.filter(|_| protocol == Protocol::Resp3) {
            let id = RespValue::Integer(id.cast_signed());
            put(RespValue::Push(vec![RespValue::text("tracking-redir-broken"), id]));
        }
    }
}
