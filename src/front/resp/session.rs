//! What a connection has said about itself, and what it is in the middle of.
//!
//! It lives as long as the connection. It is no session in the sense of `core::sessions`: the protocol
//! has no request ids, so a client that comes back on another connection cannot name what it asked for
//! on the first. What the node itself tries again carries an id of the node's own pool
//! (`service::request_ids`), exactly as if the connection had a session; one of the connection's would
//! add nothing but another limit.

use bytes::Bytes;
use raftcache_core::codec::resp::encode::Protocol;
use raftcache_core::codec::resp::value::RespValue;
use raftcache_core::types::{Consistency, Watch};

use super::clients::Listed;
use super::resp_options::Redirect;
use super::usage::Usage;

/// See the module's text.
pub(super) struct Session {
    pub(super) listed: Listed,
    pub(super) protocol: Protocol,
    /// Reads may be answered by any replica, as old as the configuration allows.
    pub(super) readonly: bool,
    /// As the front end's configuration says, or the client since.
    pub(super) redirect: Redirect,
    redirect_default: Redirect,
    /// It has asked which node serves which slots.
    pub(super) asked_slots: bool,
    /// Between `MULTI` and `EXEC`.
    pub(super) queue: Option<Queue>,
    /// Keys that must not change until `EXEC`.
    pub(super) watches: Vec<Watch>,
    pub(super) replies: Replies,
    /// It said `QUIT`.
    pub(super) leaving: bool,
    /// Commands with a value in their reply that are asked for at once: more as long as all find room.
    pub(super) together: usize,
    /// The commands behind the present one are looked at anew: they may have to wait.
    pub(super) yields: bool,
    /// The command that was taken up last, as the table names it; empty if it was refused.
    pub(super) command: &'static str,
    /// What was called since the list of clients was told.
    pub(super) usage: Usage,
}

/// So many at first: nobody knows how long the values are.
const TOGETHER_FIRST: usize = 32;

/// Commands that wait for `EXEC`.
#[derive(Debug, Default)]
pub(super) struct Queue {
    pub(super) requests: Vec<Vec<Bytes>>,
    /// Bytes that their arguments take.
    pub(super) bytes: usize,
    /// One of them was refused, so `EXEC` will be.
    pub(super) spoiled: bool,
    /// One of them writes.
    pub(super) writes: bool,
}

/// Arguments below this are copied when they are kept, bytes.
const OWNED_BYTES_MAX: usize = 16 * 1024;

/// An argument that is kept: a short one must not keep the whole buffer it was read into.
pub(super) fn own(argument: Bytes) -> Bytes {
    if argument.len() < OWNED_BYTES_MAX { Bytes::copy_from_slice(&argument) } else { argument }
}

/// Which replies the client wants (`CLIENT REPLY`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Replies {
    All,
    /// All but that of the next command.
    SkipNext,
    /// All but that of this command.
    Skip,
    None,
}

impl Session {
    /// Bytes of what is queued and watched.
    pub(super) fn held_bytes(&self) -> usize {
        let queued = self.queue.as_ref().map_or(0, |queue| queue.bytes);
        let watched = |watch: &Watch| size_of::<Watch>() + watch.key.len();
        queued + self.watches.iter().map(watched).sum::<usize>()
    }

    pub(super) fn new(listed: Listed, redirect: Redirect) -> Self {
        Session {
            listed,
            protocol: Protocol::default(),
            readonly: false,
            redirect,
            redirect_default: redirect,
            asked_slots: false,
            queue: None,
            watches: Vec::new(),
            replies: Replies::All,
            leaving: false,
            together: TOGETHER_FIRST,
            yields: false,
            command: "",
            usage: Usage::default(),
        }
    }

    /// As it began (`RESET`), but for its place in the list of clients.
    pub(super) fn reset(&mut self) {
        self.protocol = Protocol::default();
        self.readonly = false;
        self.redirect = self.redirect_default;
        self.asked_slots = false;
        self.queue = None;
        self.watches.clear();
        self.replies = Replies::All;
        self.listed.client.tell(|told| {
            told.name.clear();
            told.protocol = Protocol::default();
            told.readonly = false;
            told.queued = None;
        });
    }

    /// Whether it is to be sent to the node that leads.
    pub(super) fn is_redirected(&self) -> bool {
        match self.redirect {
            Redirect::Moved => true,
            Redirect::Forward => false,
            Redirect::Auto => self.asked_slots,
        }
    }

    /// How fresh its reads are.
    pub(super) fn consistency(&self, readonly_staleness_ms: u64) -> Consistency {
        match self.readonly {
            true => Consistency::Bounded { staleness_ms_max: readonly_staleness_ms },
            false => Consistency::Linearizable,
        }
    }

    /// A command was refused: a transaction it was meant for must not be applied without it.
    pub(super) fn spoil(&mut self) {
        if let Some(queue) = &mut self.queue {
            queue.spoiled = true;
        }
    }

    /// Shows in the list of clients what is queued.
    pub(super) fn tell_queued(&self) {
        let queued = self.queue.as_ref().map(|queue| queue.requests.len());
        self.listed.client.tell(|told| told.queued = queued);
    }

    /// `MULTI`.
    pub(super) fn multi(&mut self) -> RespValue {
        if self.queue.is_some() {
            return RespValue::error("ERR MULTI calls can not be nested");
        }
        self.queue = Some(Queue::default());
        self.tell_queued();
        RespValue::OK
    }

    /// `DISCARD`.
    pub(super) fn discard(&mut self) -> RespValue {
        if self.queue.take().is_none() {
            return RespValue::error("ERR DISCARD without MULTI");
        }
        self.unwatch()
    }

    /// `UNWATCH`.
    pub(super) fn unwatch(&mut self) -> RespValue {
        self.watches.clear();
        self.tell_queued();
        RespValue::OK
    }

    /// A command begins. True if its reply is not wanted.
    pub(super) fn begin(&mut self) -> bool {
        if self.replies == Replies::SkipNext {
            self.replies = Replies::Skip;
        }
        self.is_silent()
    }

    /// Whether the reply to the command under way is not wanted.
    pub(super) fn is_silent(&self) -> bool {
        self.replies != Replies::All
    }

    /// The command was taken up; the next one is another.
    pub(super) fn end(&mut self) {
        if self.replies == Replies::Skip {
            self.replies = Replies::All;
        }
    }
}
