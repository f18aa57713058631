//! A connection with large commands reserves spare memory before it reads them, and runs outside the runtime.

use std::pin::pin;

use raftcache_base::runtime::clock::now;
use raftcache_core::types::Resource;
use raftcache_core::types::limits::{HEAVY_BYTES_MIN, MESSAGE_BYTES_MAX};

use super::RespConnection;
use crate::heavy_polls;
use crate::resp::budget::FREE_BYTES;
use crate::resp::pipeline::reply_sink::ReplySink as _;
use crate::resp::session::MultiState;
use crate::socket::activity::REQUEST_PROGRESS_BYTES;

/// The memory of a step on its way to the shard and of its result, besides its data.
const STEP_BYTES: usize = 256;
/// Reservations grow in multiples of this.
const GRAIN_BYTES: usize = 1 << 20;
/// So much of a large command arrives before it reserves memory. That shows whether its sender is slow.
const PROBE_BYTES: usize = 2 * FREE_BYTES;

impl RespConnection {
    /// Whether `reserve_input` has anything to do.
    #[inline]
    pub(super) fn has_large_input(&self) -> bool {
        self.spare.is_some() || self.partial_bytes() + self.session.held_bytes() > FREE_BYTES
    }

    fn partial_bytes(&self) -> usize {
        self.parser.held_bytes() + self.parser.awaited_bytes()
    }

    /// What the connection will hold once the present argument has arrived.
    pub(super) fn announced_bytes(&self) -> usize {
        self.partial_bytes() + self.session.held_bytes() + self.batch_bytes
    }

    /// Whether the batch and the partial command together are too much work for the runtime's thread.
    pub(super) fn has_heavy_input(&self) -> bool {
        let steps_bytes = self.parser.argument_count() * STEP_BYTES;
        self.partial_bytes() + steps_bytes + self.batch_bytes > HEAVY_BYTES_MIN
    }

    /// Fits the reservation to what the connection holds and awaits. If the memory stays short, drops those
    /// commands: each gets an error, and the connection stays open.
    pub(super) async fn reserve_input(&mut self) {
        if self.has_heavy_input() {
            heavy_polls::enter().await;
        } else {
            heavy_polls::leave();
            // Queueing a command waits for nothing, so a long transaction would keep the thread.
            if self.session.queue.is_some() {
                tokio::task::yield_now().await;
            }
        }
        let bytes = self.announced_bytes();
        let arrived_bytes = bytes - self.parser.awaited_bytes() + self.wire.input.len();
        let progress = arrived_bytes / REQUEST_PROGRESS_BYTES;
        if progress > std::mem::replace(&mut self.input_progress, progress) {
            self.activity.set_partial_request(false);
            if let Some(reserved) = &self.spare {
                reserved.on_progress();
            }
        }
        if bytes <= MESSAGE_BYTES_MAX
            || self.session.login.is_stranger()
            || self.spare.is_none() && arrived_bytes < PROBE_BYTES && self.hold()
        {
            self.spare = None;
            return self.wire.input.await_argument(0);
        }
        let queued = self.session.queue.as_ref().map_or(0, |queue| queue.requests.len());
        let steps = queued + self.parser.argument_count() / 2;
        let bytes = (bytes + steps * STEP_BYTES).next_multiple_of(GRAIN_BYTES);
        let reserved = self.spare.get_or_insert_with(|| {
            self.resp.front.spare.reservation(self.activity.sender_class(bytes))
        });
        reserved.shrink_to(bytes);
        let more = bytes - reserved.bytes();
        if reserved.try_grow(more).is_err() && !self.wait_for_spare(more).await {
            self.abandon_input();
        }
        self.wire.input.await_argument(self.parser.awaited_bytes());
    }

    /// Returns false if no other request has made progress for `clients.deadline_max`, or the connection closes.
    async fn wait_for_spare(&mut self, more: usize) -> bool {
        // The client is neither idle nor stalled: the node keeps it waiting.
        self.set_busy(true);
        self.activity.set_partial_request(false);
        self.session.batch_permit = None;
        let Some(reserved) = &mut self.spare else { return false };
        let _wait = self.resp.metrics.waits.begin(Resource::SpareMemory.label());
        let grow = reserved.grow_in_turn(more, self.resp.front.limits.clients.deadline_max);
        let grow = pin!(self.session.registration.client.closing.run_until_cancelled(grow));
        let grown = self.wire.write_during(grow).await;
        self.resumed = now();
        grown == Some(true)
    }

    fn abandon_input(&mut self) {
        self.resp.metrics.refused.with_label_values(&["spare_memory"]).inc();
        // A short command may be the `EXEC` that ends the transaction.
        if self.partial_bytes() > FREE_BYTES {
            self.parser.abandon();
        }
        if let Some(queue) = &mut self.session.queue {
            *queue = MultiState { dirty: true, is_abandoned: true, ..MultiState::default() };
        }
        if self.session.watches.bytes() > FREE_BYTES {
            self.session.watches.overflow();
        }
        if let Some(reserved) = &mut self.spare {
            reserved.shrink_to(self.batch_bytes);
        }
    }
}
