//! A connection's socket with its input and output buffers.

mod pop_room;

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use raftcache_base::byte_budget::ByteBudget;
use raftcache_base::caller::delivery::Delivery;
use raftcache_base::caller::presence::ClientPresence;
use raftcache_base::reply_budget::HeldReplyBytes;
use raftcache_core::codec::resp::encode::{Output, Protocol, SLICES_MAX};
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::RespValue;
use tokio::io::{AsyncReadExt as _, AsyncWrite as _};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::input_backlog::InputBacklog;
use super::input_buffer::{InputBuffer, READ_BYTES_MAX};
use super::long_read::DepartureWatch;
use super::push_feed::PushFeed;
use super::reset_probe::ResetProbe;
use super::unwritten_pops::UnwrittenPops;
use crate::resp::clients::{Client, Clients};
use crate::resp::pipeline::reply_sink::ReplySink;
use crate::safeguards::FrontSafeguards as _;
use crate::socket::connection::Connection;

/// How much a connection is read on after the last answer.
const LINGER_BYTES_MAX: usize = 64 * 1024 * 1024;

pub(in crate::resp) struct Wire {
    socket: Connection,
    client: Arc<Client>,
    pub(super) presence: Arc<ClientPresence>,
    /// See `Clients::doubtful_reads`.
    pub(super) doubtful_reads: Arc<Semaphore>,
    /// Read and not yet parsed.
    pub(in crate::resp) input: InputBuffer,
    /// Follows `input`.
    backlog: Option<Box<InputBacklog>>,
    /// Set once the client has logged in. Without it, there is no backlog.
    pub(super) backlog_budget: Option<ByteBudget>,
    /// The parser has taken input that follows the running commands.
    pub(super) has_parsed_input: bool,
    /// Not yet written.
    pub(in crate::resp) output: Output,
    /// Charges `output` to the node's reply budget.
    held: HeldReplyBytes,
    /// Set while the connection receives pushes.
    pub(in crate::resp) pushes: Option<Arc<PushFeed>>,
    /// The start of `output` that `held` leaves out. Many connections share a long push, and it has its own budget.
    pushed_bytes: usize,
    /// A read or write failed while a command was executing: the client is gone.
    failed: Option<io::Error>,
    /// Holds the output back while it has popped elements for a client that may be gone.
    probe: Option<Box<ResetProbe>>,
    unwritten_pops: UnwrittenPops,
    /// Something was written since the last flush.
    dirty: bool,
}

/// What a wait ended with.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::resp) enum Event {
    /// More was read.
    Read,
    /// End of input.
    End,
    /// The output has drained enough for the connection to continue, or its `IdleTimer` has expired.
    Drained,
}

impl Wire {
    pub(in crate::resp) fn new(socket: Connection, client: Arc<Client>, clients: &Clients) -> Self {
        let held = socket.handle().0.replies().hold(0);
        let presence = Arc::clone(&socket.handle().0.replies().client);
        client.presence.get_or_init(|| Arc::clone(&presence));
        Wire {
            socket,
            client,
            presence,
            doubtful_reads: Arc::clone(&clients.doubtful_reads),
            input: InputBuffer::new(),
            backlog: None,
            backlog_budget: None,
            has_parsed_input: false,
            output: Output::default(),
            held,
            pushes: None,
            pushed_bytes: 0,
            failed: None,
            probe: None,
            unwritten_pops: UnwrittenPops::default(),
            dirty: false,
        }
    }

    /// Waits for input, and writes replies meanwhile. Returns no input while more than `output_bytes_max` are
    /// unwritten (backpressure).
    #[inline]
    pub(in crate::resp) fn next(
        &mut self,
        output_bytes_max: usize,
    ) -> impl Future<Output = io::Result<Event>> {
        let full = self.output.len() > output_bytes_max;
        let waited = !self.output.is_empty();
        poll_fn(move |cx| {
            let wrote = self.poll_write_pushes(cx)?;
            if full {
                let drained = wrote.is_ready() || self.output.len() <= output_bytes_max;
                return if drained {
                    Poll::Ready(Ok(Event::Drained))
                } else {
                    self.poll_backlog(cx)
                };
            }
            match self.poll_read(cx) {
                // Everything was taken: the connection is idle from now on.
                Poll::Pending if wrote.is_ready() && (waited || self.has_idled()) => {
                    Poll::Ready(Ok(Event::Drained))
                }
                read => read,
            }
        })
    }

    /// Whether the connection has kept its buffers for long enough. Pushes give a parked one new buffers.
    #[inline]
    fn has_idled(&mut self) -> bool {
        if self.input.is_released && self.output.held_bytes() > 0 {
            self.input.is_released = false;
            self.client.idle_timer.start();
        }
        self.client.idle_timer.has_expired()
    }

    /// Frees the buffers, which must be empty.
    pub(super) fn release_buffers(&mut self) {
        assert!(self.output.is_empty(), "a parked connection has written all its replies");
        self.input.is_released = true;
        self.input.shrink();
        self.output = Output::default();
        self.unwritten_pops.release_memory();
    }

    pub(super) fn socket(&self) -> &Connection {
        &self.socket
    }

    /// Polls `work`, and writes buffered replies while it waits.
    #[inline]
    fn poll_during<F: Future>(
        &mut self,
        cx: &mut Context<'_>,
        work: Pin<&mut F>,
    ) -> Poll<F::Output> {
        self.watch_client(cx);
        // Work that needs no wait costs no system call.
        if let done @ Poll::Ready(_) = work.poll(cx) {
            return done;
        }
        let has_output = !self.output.is_empty() || self.dirty;
        if (has_output || self.client.invalidations.has_any()) && self.failed.is_none() {
            // A pending write does not matter here: only `work` is awaited.
            self.failed = self.poll_write_invalidations(cx).err();
        }
        Poll::Pending
    }

    /// Fails if the client went away while something was worked on.
    #[inline]
    pub(in crate::resp) fn check(&mut self) -> io::Result<()> {
        self.failed.take().map_or(Ok(()), Err)
    }

    /// Reads once without waiting, and returns whether input came. `check` reports a failure, and the next read finds
    /// the end of the input again. The buffer does not shrink, because `detach_blocking` goes by its size.
    pub(super) fn read_now(&mut self, cx: &mut Context<'_>) -> bool {
        let room = self.input.make_room();
        let polled = self.poll_input(cx, room);
        self.input.was_filled = false;
        match polled {
            Poll::Pending | Poll::Ready(Ok(0)) => false,
            Poll::Ready(Ok(read)) => {
                self.input.on_read(read, room);
                self.client.traffic.on_read(read);
                true
            }
            Poll::Ready(Err(error)) => {
                self.failed = Some(error);
                false
            }
        }
    }

    /// Writes as much as the socket takes now.
    pub(in crate::resp) fn write_now(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        self.socket.uncork();
        self.poll_write(cx).map(drop)
    }

    /// Writes all that waits.
    pub(in crate::resp) async fn drain(&mut self) -> io::Result<()> {
        poll_fn(|cx| self.poll_drain(cx, 0)).await
    }

    /// Ready once all is written, or some and at most `bytes_max` is left.
    fn poll_drain(&mut self, cx: &mut Context<'_>, bytes_max: usize) -> Poll<io::Result<()>> {
        match self.poll_write(cx)?.is_ready() || (1..=bytes_max).contains(&self.output.len()) {
            true => Poll::Ready(Ok(())),
            false => self.poll_backlog(cx),
        }
    }

    /// Awaits `room`, which other connections must make. They may wait for this client to read its replies.
    pub(super) async fn wait_for<F: Future>(&mut self, room: F) -> io::Result<F::Output> {
        let mut room = pin!(room);
        poll_fn(|cx| {
            if self.poll_write_invalidations(cx)?.is_pending()
                && let failed @ Poll::Ready(_) = self.poll_backlog(cx)
            {
                return failed;
            }
            room.as_mut().poll(cx).map(Ok)
        })
        .await
    }

    /// Buffers input while the output is blocked. Ready only with an error.
    fn poll_backlog<T>(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        // A read would take the reset that the probe waits for.
        if let (Some(budget), None) = (&self.backlog_budget, &self.probe)
            && !is_disabled(Safeguard::InputBacklog)
        {
            let backlog = self.backlog.get_or_insert_with(|| Box::new(InputBacklog::new(budget)));
            ready!(backlog.poll_fill(cx, &mut self.socket, self.output.len()))?;
        }
        Poll::Pending
    }

    /// While the service doubts that the client is still there, takes the end of its input for giving up.
    #[inline]
    fn watch_client(&mut self, cx: &mut Context<'_>) {
        if self.presence.is_in_doubt() {
            self.presence.lend_socket(|| self.socket.duplicate());
            if self.poll_input_end(cx).is_ready() {
                self.presence.mark_left();
            }
        }
    }

    /// A close is invisible behind unread input, so this buffers as much as the kernels of both sides may hold.
    #[cold]
    fn poll_input_end(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // A probe exists only after the end of the input.
        if self.failed.is_none() && self.probe.is_none() {
            let Some(budget) = &self.backlog_budget else { return Poll::Pending };
            let backlog = self.backlog.get_or_insert_with(|| Box::new(InputBacklog::new(budget)));
            let read = poll_fn(|cx| backlog.poll_end(cx, &mut self.socket));
            // Unconstrained, or a busy task would find the socket open.
            self.failed = ready!(tokio::task::coop::unconstrained(read).poll_unpin(cx)).err();
        }
        Poll::Ready(())
    }

    pub(super) fn backlog_bytes(&self) -> usize {
        self.backlog.as_ref().map_or(0, |backlog| backlog.held_bytes())
    }

    /// Appends up to `room` bytes to the input, from the backlog or else from the socket.
    #[inline]
    fn poll_input(&mut self, cx: &mut Context<'_>, room: usize) -> Poll<io::Result<usize>> {
        if let Some(backlog) = &mut self.backlog {
            match backlog.take(&mut self.input.bytes, room) {
                0 => self.backlog = None,
                taken => return Poll::Ready(Ok(taken)),
            }
        }
        let read = pin!(self.socket.read_buf(&mut self.input.bytes)).poll(cx);
        if !self.output.is_empty() && matches!(read, Poll::Ready(Ok(1..))) {
            self.socket.restart_stall_timeout();
        }
        read
    }

    /// Writes all that waits, and tells the client that nothing follows.
    pub(in crate::resp) async fn close(&mut self) -> io::Result<()> {
        self.drain().await?;
        poll_fn(|cx| Pin::new(&mut self.socket).poll_shutdown(cx)).await
    }

    pub(super) fn into_socket(self) -> Connection {
        self.socket
    }

    /// After `close`, discards input until the client closes too, or for `timeout`. A socket that is closed with
    /// unread bytes resets the connection, and the client loses the replies that it has not read.
    pub(super) async fn linger(&mut self, timeout: Duration) {
        self.input = InputBuffer::new();
        self.backlog = None;
        let mut left = LINGER_BYTES_MAX;
        let read_on = async {
            while left > 0 && matches!(poll_fn(|cx| self.poll_read(cx)).await, Ok(Event::Read)) {
                left = left.saturating_sub(self.input.len());
                self.input.bytes.clear();
            }
        };
        // Whoever still sends then has had the time to read.
        let _ = tokio::time::timeout(timeout, read_on).await;
    }

    /// Ready when nothing waits to be written.
    #[inline]
    fn poll_write(&mut self, cx: &mut Context<'_>) -> io::Result<Poll<()>> {
        // The write that emptied the output has also released its charge, and confirmed its pops.
        if self.output.is_empty() && !self.dirty {
            return Ok(Poll::Ready(()));
        }
        self.unwritten_pops.check_leases()?;
        if self.output.contiguous().is_none() && self.pushed_bytes == 0 {
            self.held.share_output(&mut self.output);
        }
        let written = self.poll_write_output(cx);
        self.confirm_written_pops();
        self.charge();
        written
    }

    /// Appends the invalidations that wait. Returns whether there were any.
    #[inline]
    pub(super) fn put_invalidations(&mut self) -> bool {
        let has_any = self.client.invalidations.has_any();
        if has_any {
            self.render_invalidations();
        }
        has_any
    }

    #[inline(never)]
    fn render_invalidations(&mut self) {
        let (protocol, is_subscriber) = self.client.push_mode();
        let batch = self.client.invalidations.take();
        batch.render(protocol, is_subscriber, |push| self.output.put(push, protocol));
        self.charge();
    }

    /// Writes the output, and refills an empty output with invalidations. They do not wait for a slow command.
    #[inline]
    fn poll_write_invalidations(&mut self, cx: &mut Context<'_>) -> io::Result<Poll<()>> {
        let written = self.poll_write(cx)?;
        if written.is_ready() && self.put_invalidations() {
            self.poll_write(cx)
        } else {
            Ok(written)
        }
    }

    /// Writes the output, and refills an empty output with pushes. Only waits between replies use it.
    fn poll_write_pushes(&mut self, cx: &mut Context<'_>) -> io::Result<Poll<()>> {
        let written = self.poll_write_invalidations(cx)?;
        let feed = match &self.pushes {
            Some(feed) if written.is_ready() => Arc::clone(feed),
            _ => return Ok(written),
        };
        feed.queue.wake_on_push(cx.waker());
        if feed.put_some(feed.queue.waiting(), self) == 0 {
            return Ok(written);
        }
        self.pushed_bytes = self.output.len();
        let written = self.poll_write(cx)?;
        // One refill a poll, so that input is still read under a flood of pushes.
        if written.is_ready() && feed.queue.mark_written() {
            cx.waker().wake_by_ref();
        }
        Ok(written)
    }

    fn poll_write_output(&mut self, cx: &mut Context<'_>) -> io::Result<Poll<()>> {
        if let Some(probe) = &mut self.probe
            && !self.output.is_empty()
        {
            let before = self.output.len();
            let probed = probe.poll(cx, &mut self.socket, &mut self.output);
            if self.output.len() < before {
                self.on_write(before - self.output.len());
            }
            if probed?.is_pending() {
                return Ok(Poll::Pending);
            }
            (self.probe, self.dirty) = (None, true);
        }
        while !self.output.is_empty() {
            let socket = Pin::new(&mut self.socket);
            let written = if let Some(all) = self.output.contiguous() {
                socket.poll_write(cx, all)
            } else {
                let mut slices = [IoSlice::new(&[]); SLICES_MAX];
                let count = self.output.slices(&mut slices);
                socket.poll_write_vectored(cx, &slices[..count])
            };
            match written {
                Poll::Ready(Ok(0)) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(Ok(written)) => {
                    self.output.advance(written);
                    self.on_write(written);
                    self.dirty = true;
                }
                Poll::Ready(Err(error)) => return Err(error),
                Poll::Pending => return Ok(Poll::Pending),
            }
        }
        if self.dirty {
            match Pin::new(&mut self.socket).poll_flush(cx) {
                Poll::Ready(flushed) => flushed?,
                Poll::Pending => return Ok(Poll::Pending),
            }
            self.dirty = false;
        }
        Ok(Poll::Ready(()))
    }

    #[inline]
    fn on_write(&mut self, bytes: usize) {
        self.client.traffic.on_write(bytes);
        self.pushed_bytes = self.pushed_bytes.saturating_sub(bytes);
        self.unwritten_pops.on_write(bytes);
    }

    #[inline]
    fn confirm_written_pops(&mut self) {
        if !self.unwritten_pops.is_empty() && self.probe.is_none() {
            let buffered_bytes = if self.dirty { self.socket.buffered_bytes_max() } else { 0 };
            self.unwritten_pops.confirm_written(buffered_bytes);
        }
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Event>> {
        let room = self.input.make_room();
        let read = self.poll_input(cx, room);
        if read.is_pending() {
            self.input.shrink();
        }
        let read = ready!(read)?;
        if read == 0 {
            return Poll::Ready(Ok(Event::End));
        }
        self.input.on_read(read, room);
        self.client.traffic.on_read(read);
        Poll::Ready(Ok(Event::Read))
    }
}

impl ReplySink for Wire {
    #[inline]
    fn len(&self) -> usize {
        self.output.len()
    }

    #[inline]
    fn put(&mut self, value: RespValue, protocol: Protocol) {
        self.output.put(value, protocol);
    }

    fn put_push(&mut self, body: Bytes, protocol: Protocol) {
        self.output.put_push(body, protocol);
    }

    #[inline]
    fn charge(&self) {
        self.held.resize_unshared(match self.pushed_bytes {
            0 => self.output.len() + self.output.retained_bytes(),
            pushed => self.output.len() - pushed,
        });
    }

    async fn write_during<F: Future + Send>(&mut self, work: F) -> F::Output
    where
        F::Output: Send,
    {
        let mut work = pin!(work);
        poll_fn(|cx| self.poll_during(cx, work.as_mut())).await
    }

    #[inline]
    async fn unless_gone<F: Future + Send>(
        &mut self,
        mut work: Pin<&mut F>,
        is_long_read: impl Fn() -> bool + Send + Sync,
        is_last: bool,
    ) -> Option<F::Output>
    where
        F::Output: Send,
    {
        let timer = pin!(None);
        let mut watch = DepartureWatch::new(timer, is_last);
        if self.failed.is_some() && is_long_read() {
            return None;
        }
        poll_fn(|cx| {
            if let Poll::Ready(done) = self.poll_during(cx, work.as_mut()) {
                return Poll::Ready(Some(done));
            }
            if !watch.has_begun() && !is_long_read() {
                return Poll::Pending;
            }
            let is_killed = self.presence.has_left() && self.client.closing.is_cancelled();
            if self.failed.is_none() && !is_killed {
                let left = ready!(watch.poll(cx, self));
                self.failed = self.failed.take().or(left.err());
            }
            Poll::Ready(None)
        })
        .await
    }

    /// Also returns if a write fails. Buffers up to `READ_BYTES_MAX` of input meanwhile.
    async fn closed(&mut self) {
        poll_fn(|cx| {
            if let Err(error) = self.poll_write_pushes(cx) {
                self.failed = Some(error);
                return Poll::Ready(());
            }
            while self.input.len() < READ_BYTES_MAX {
                match ready!(self.poll_read(cx)) {
                    Ok(Event::End) => return Poll::Ready(()),
                    Ok(Event::Read | Event::Drained) => {}
                    Err(error) => {
                        self.failed = Some(error);
                        return Poll::Ready(());
                    }
                }
            }
            self.watch_client(cx);
            Poll::Pending
        })
        .await;
    }

    fn has_more_input(&mut self) -> bool {
        if self.has_parsed_input || !self.input.is_empty() {
            return true;
        }
        // Unconstrained, or a busy task would find the socket empty.
        let read = poll_fn(|cx| Poll::Ready(self.read_now(cx)));
        tokio::task::coop::unconstrained(read).now_or_never() == Some(true)
    }

    fn confirm_when_written(&mut self, delivery: Delivery) {
        self.unwritten_pops.add(delivery);
    }

    fn may_pop(&self) -> bool {
        self.unwritten_pops.has_room(self.output.len())
    }

    async fn wait_to_pop(&mut self, closing: &CancellationToken) {
        if self.failed.is_none() {
            let waited = closing.run_until_cancelled(self.make_room_for_pops()).await;
            self.failed = waited.and_then(Result::err);
        }
    }

    #[inline]
    fn on_replies_put(&mut self) {
        if !self.unwritten_pops.is_empty() {
            self.unwritten_pops.on_replies_put(self.output.len());
            self.confirm_written_pops();
        }
    }

    fn confirm_unless_reset(&mut self, delivery: Delivery) {
        let probe = self.probe.get_or_insert_default();
        if delivery.awaits_write() {
            self.unwritten_pops.add(delivery)
        } else {
            probe.add(delivery)
        }
    }

    async fn drain_to(&mut self, bytes_max: usize, closing: &CancellationToken) -> bool {
        if self.failed.is_some() {
            return false;
        }
        let written = poll_fn(|cx| self.poll_drain(cx, bytes_max));
        match closing.run_until_cancelled(written).await {
            Some(written) => self.failed = written.err(),
            None => return false,
        }
        self.failed.is_none()
    }
}
