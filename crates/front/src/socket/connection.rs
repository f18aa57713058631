//! A client's socket, which records its activity and enforces its time-outs.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, AsRawFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use futures_util::FutureExt as _;
use prometheus::{IntCounterVec, IntGauge};
use raftcache_base::caller::presence::ClientPresence;
use raftcache_base::caller::read_gate::ReadGate;
use raftcache_base::runtime::clock::Instant;
use raftcache_base::tls::{MaybeTls, TLS_PREFIX};
use raftcache_client::shared::cork::Corked;
use rustix::net::sockopt::socket_send_buffer_size;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::task::coop;
use tokio::time::Sleep;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::activity::{Activity, CloseReason};
use super::http2_input::Http2Input;
use super::limiter::ConnectionPermit;
use super::reading_meter::{PAUSE_US, ReadingMeter};
use super::tracking::ConnectionHandle;
use super::unread_pops::UnreadPops;
use super::wrong_transport::refuse_tls;

/// The default limit of rustls's buffer, and one more record.
const TLS_BUFFER_BYTES: usize = 80 * 1024;
/// So many written bytes show that the client reads its replies. Fewer may be the keepalives of HTTP/2.
const PROGRESS_BYTES: usize = 16 * 1024;
/// The rate of a client that holds much is checked so many times within its `Activity::patience_us`.
const RATE_CHECKS: u64 = 4;

/// A client's connection. Dropping it releases its permit.
pub struct Connection {
    socket: Corked<MaybeTls>,
    activity: Arc<Activity>,
    /// Fires when the next verdict is due.
    timer: Pin<Box<Sleep>>,
    check_us: u64,
    /// The task that both `timer` and a reclaim wake, so that its next wait for input registers with neither.
    reader: Option<Waker>,
    /// Since when the socket has taken nothing of what was to be written.
    blocked_us: Option<u64>,
    /// Bytes written since `activity` last learnt of progress.
    progress_bytes: usize,
    meter: ReadingMeter,
    /// No write was tried since the last flush.
    is_flushed: bool,
    /// Until the first byte: a stopping node waits for no first request.
    silent: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    /// Most bytes that one read returns.
    pub(super) read_bytes_max: usize,
    /// Set for gRPC and HTTP.
    pub(super) gate: Option<Arc<ReadGate>>,
    gate_ticket: Option<usize>,
    /// Set for gRPC.
    pub(super) http2: Option<Box<Http2Input>>,
    unread_pops: Option<Box<UnreadPops>>,
    open: IntGauge,
    /// Until the connection is counted: a server may read again after the end.
    closed: Option<IntCounterVec>,
    _permit: ConnectionPermit,
}

impl Connection {
    /// A connection accepted now.
    pub(super) fn new(
        socket: MaybeTls,
        activity: Arc<Activity>,
        open: IntGauge,
        closed: IntCounterVec,
        cancel: CancellationToken,
        permit: ConnectionPermit,
    ) -> Self {
        open.inc();
        // A connection just accepted is due later.
        let check_us = activity.verdict(0, None).unwrap_or(0);
        let timer = Box::pin(tokio::time::sleep_until(activity.at(check_us)));
        let silent = Some(Box::pin(cancel.cancelled_owned()));
        let blocked_us = None;
        Connection {
            socket: Corked::new(socket),
            activity,
            timer,
            check_us,
            reader: None,
            blocked_us,
            progress_bytes: 0,
            meter: ReadingMeter::default(),
            is_flushed: true,
            silent,
            read_bytes_max: usize::MAX,
            gate: None,
            gate_ticket: None,
            http2: None,
            unread_pops: None,
            open,
            closed: Some(closed),
            _permit: permit,
        }
    }

    pub fn handle(&self) -> ConnectionHandle {
        ConnectionHandle(Arc::clone(&self.activity))
    }

    /// The address that the client connected to, if the connection is still there.
    pub fn local_address(&self) -> Option<SocketAddr> {
        self.socket.as_ref().tcp()?.local_addr().ok()
    }

    /// The connection's file descriptor.
    pub fn descriptor(&self) -> i32 {
        self.socket.as_ref().tcp().map_or(-1, AsRawFd::as_raw_fd)
    }

    /// Ends the connection with a TCP reset, which leaves at once.
    pub(crate) fn reset(self) {
        if let Some(Err(error)) = self.socket.as_ref().tcp().map(|tcp| tcp.set_zero_linger()) {
            tracing::debug!(%error, "cannot reset a connection: it is closed instead");
        }
    }

    /// Whether the client has closed or half-closed its socket, also behind input that is still unread.
    pub(crate) fn has_input_ended(&self) -> bool {
        let ready =
            self.socket.as_ref().tcp().and_then(|tcp| tcp.ready(Interest::READABLE).now_or_never());
        matches!(ready, Some(Ok(ready)) if ready.is_read_closed())
    }

    /// Fails if nothing can reach the client any more. Sends nothing.
    pub(crate) fn check_not_reset(&self) -> io::Result<()> {
        match self.socket.as_ref().tcp().map(|tcp| tcp.try_write(&[])) {
            Some(Err(error)) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            _ => Ok(()),
        }
    }

    /// The client is still sending, so it has not stalled although it reads no replies.
    pub(crate) fn restart_stall_timeout(&mut self) {
        if let Some(since_us) = &mut self.blocked_us {
            *since_us = self.activity.now_us();
            self.meter.excuse(*since_us);
        }
    }

    /// The most bytes that writes have accepted, and that reach the kernel only with a flush.
    pub(crate) fn buffered_bytes_max(&self) -> usize {
        if self.socket.as_ref().is_tls() { TLS_BUFFER_BYTES } else { 0 }
    }

    /// A second handle on the socket, for `poll_room`: the first counts as writable until a write has blocked.
    pub(crate) fn watch_room(&self) -> Option<TcpStream> {
        let watch = TcpStream::from_std(self.duplicate()?);
        watch.inspect_err(|error| tracing::debug!(%error, "cannot watch a send buffer")).ok()
    }

    /// A second handle on the socket, which does not block either. `None` if the process has no descriptor left.
    pub(crate) fn duplicate(&self) -> Option<std::net::TcpStream> {
        let descriptor = self.socket.as_ref().tcp()?.as_fd().try_clone_to_owned();
        let socket = descriptor.map(std::net::TcpStream::from);
        socket.inspect_err(|error| tracing::debug!(%error, "cannot duplicate a socket")).ok()
    }

    /// Ready once the kernel calls the socket writable: on Linux, a third of its send buffer is then free. Times out as a
    /// write does.
    pub(crate) fn poll_room(
        &mut self,
        cx: &mut Context<'_>,
        watch: &TcpStream,
    ) -> Poll<io::Result<()>> {
        let room = watch.poll_write_ready(cx);
        self.written(cx, room)
    }

    /// The next reply leaves without waiting for others.
    pub(crate) fn uncork(&mut self) {
        self.socket.uncork();
    }

    #[inline]
    fn poll_socket(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if let Some(http2) = &mut self.http2 {
            return http2.poll_read(&mut self.socket, cx, buf);
        }
        if buf.remaining() <= self.read_bytes_max {
            return Pin::new(&mut self.socket).poll_read(cx, buf);
        }
        let mut part = ReadBuf::new(buf.initialize_unfilled_to(self.read_bytes_max));
        ready!(Pin::new(&mut self.socket).poll_read(cx, &mut part))?;
        let read = part.filled().len();
        buf.advance(read);
        Poll::Ready(Ok(()))
    }

    /// Ready when the connection is to be closed; otherwise the task is woken when it may be.
    fn poll_timeout(&mut self, cx: &mut Context<'_>) -> Poll<CloseReason> {
        self.reader = None;
        loop {
            ready!(self.timer.as_mut().poll(cx));
            match self.verdict(self.activity.now_us()) {
                Ok(check_us) => self.check_at(check_us),
                Err(why) => return Poll::Ready(why),
            }
        }
    }

    /// Returns why the connection must close at `now_us`, or else the time of the next check.
    fn verdict(&self, now_us: u64) -> Result<u64, CloseReason> {
        let check_us = self.activity.verdict(now_us, self.blocked_us)?;
        let Some(patience_us) = self.activity.patience_us() else { return Ok(check_us) };
        let paused_us = self.blocked_us.or_else(|| self.activity.offered_us());
        if paused_us.is_some_and(|since_us| now_us >= since_us + patience_us)
            && self.activity.replies().is_node_short()
            && self.meter.is_behind(now_us, self.unsent_bytes())
        {
            return Err(CloseReason::Stalled);
        }
        Ok(check_us.min(now_us + patience_us / RATE_CHECKS))
    }

    /// The written bytes that are surely in this node's kernel. `write_to_any_room` keeps a blocked socket full.
    fn unsent_bytes(&self) -> usize {
        let full = self.socket.as_ref().tcp().filter(|_| self.blocked_us.is_some());
        full.and_then(|tcp| socket_send_buffer_size(tcp).ok()).unwrap_or(0)
    }

    fn check_at(&mut self, check_us: u64) {
        self.check_us = check_us;
        // A timer that has fired has forgotten its task.
        self.reader = None;
        let at: Instant = self.activity.at(check_us);
        self.timer.as_mut().reset(at);
    }

    /// Schedules the next check for `check_us` at the latest.
    fn check_by(&mut self, check_us: u64) {
        if self.check_us > check_us {
            self.check_at(check_us);
        }
    }

    fn count(&mut self, why: CloseReason) {
        let Some(closed) = self.closed.take() else { return };
        closed.with_label_values(&[why.name()]).inc();
        tracing::debug!(why = why.name(), "connection closed");
    }

    /// Enforces the time-outs while a read or write would block.
    fn poll_blocked(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let why = ready!(self.poll_timeout(cx));
        self.count(why);
        match why {
            // Nothing read and no error: end of file.
            CloseReason::Handshake | CloseReason::Idle | CloseReason::Reclaimed => {
                Poll::Ready(Ok(()))
            }
            CloseReason::Stalled => Poll::Ready(Err(io::ErrorKind::TimedOut.into())),
        }
    }

    /// Enforces the time-outs and a reclaim while a read would block.
    fn poll_read_blocked(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.reader.as_ref().is_some_and(|reader| reader.will_wake(cx.waker()))
            && !self.timer.is_elapsed()
        {
            return Poll::Pending;
        }
        self.activity.wake_on_reclaim(cx.waker());
        if self.activity.is_reclaimed() {
            return Poll::Ready(Ok(()));
        }
        let polled = self.poll_blocked(cx);
        // A task that has used up its budget has not reached the timer.
        if polled.is_pending() && coop::has_budget_remaining() {
            self.reader = Some(cx.waker().clone());
        }
        polled
    }

    /// An HTTP client gives a request up by its close, and has only one at a time.
    #[inline]
    fn http_client(&self) -> Option<&ClientPresence> {
        (self.gate.is_some() && self.http2.is_none()).then(|| &*self.activity.replies().client)
    }

    #[inline]
    pub(super) fn before_write(&mut self) -> io::Result<()> {
        self.is_flushed = false;
        if let Some(client) = self.http_client() {
            client.set_in_doubt(false);
        }
        self.activity.unsent_pops.check_leases()
    }

    #[inline]
    fn after_write(
        &mut self,
        cx: &mut Context<'_>,
        mut wrote: Poll<io::Result<usize>>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if wrote.is_pending()
            && let Some(since_us) = self.blocked_us
        {
            wrote = self.write_to_any_room(since_us, parts).map(Ok);
        }
        if let Poll::Ready(Ok(bytes)) = wrote {
            self.activity.unsent_pops.on_write(bytes);
            self.progress_bytes += bytes;
            if self.progress_bytes >= PROGRESS_BYTES {
                self.on_progress();
            }
        }
        self.written(cx, wrote)
    }

    /// Ends a `PING` that was begun, so that no frame is written into it.
    #[inline]
    fn poll_ping(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(unread) = self.unread_pops.as_mut().filter(|unread| unread.is_pinging()) else {
            return Poll::Ready(Ok(()));
        };
        let socket: &mut MaybeTls = self.socket.as_mut();
        let sent = unread.poll_ping(socket, cx);
        self.written(cx, sent)
    }

    /// Confirms the pops that the client has read. Called after its input, and at an orderly close.
    #[inline]
    fn confirm_read_pops(&mut self) {
        let Some(unread) = &mut self.unread_pops else { return };
        match self.http2.as_mut().map(|http2| std::mem::take(&mut http2.has_receipt)) {
            Some(true) => unread.on_ping_answered(),
            Some(false) => {}
            None => unread.on_all_read(),
        }
    }

    /// Finds the progress of a client that is too slow to make its socket writable.
    #[cold]
    fn write_to_any_room(&mut self, since_us: u64, parts: &[io::IoSlice<'_>]) -> Poll<usize> {
        let has_paused = self.activity.now_us() > since_us + PAUSE_US;
        let first = parts.iter().find(|part| has_paused && !part.is_empty());
        let written = first.and_then(|data| self.socket.as_mut().write_if_any_room(data));
        written.map_or(Poll::Pending, Poll::Ready)
    }

    #[inline(never)]
    fn on_progress(&mut self) {
        let (bytes, now_us) = (std::mem::take(&mut self.progress_bytes), self.activity.now_us());
        let blocked_for_us = self.blocked_us.map_or(0, |since_us| now_us - since_us);
        self.meter.on_progress(now_us, bytes, blocked_for_us);
        self.activity.replies().set_pace(self.meter.pace());
        self.activity.on_progress();
        // A full window of HTTP/2 blocks no write.
        if let Some(patience_us) = self.activity.patience_us() {
            self.check_by(now_us + patience_us / RATE_CHECKS);
        }
    }

    /// Notes whether the socket takes what is written.
    fn written<T>(
        &mut self,
        cx: &mut Context<'_>,
        wrote: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if wrote.is_ready() {
            self.blocked_us = None;
            return wrote;
        }
        if self.blocked_us.is_none() {
            let now_us = self.activity.now_us();
            self.blocked_us = Some(now_us);
            // A verdict cannot be due yet, but must be before the stall has lasted too long.
            if let Ok(check_us) = self.verdict(now_us) {
                self.check_by(check_us);
            }
        }
        match ready!(self.poll_blocked(cx)) {
            Ok(()) => Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into())),
            Err(error) => Poll::Ready(Err(error)),
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.open.dec();
        self.activity.unsent_pops.on_closed();
        self.activity.replies().client.release_socket();
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if this.activity.is_reclaimed() {
            // End of file. The listener has counted it.
            return Poll::Ready(Ok(()));
        }
        if let Some(http2) = &mut this.http2 {
            ready!(http2.poll_resets_paid(cx));
        }
        if let Some(client) = this.http_client().filter(|client| client.is_in_doubt()) {
            client.lend_socket(|| this.duplicate());
        }
        let before = buf.filled().len();
        let paced = this.gate.as_ref().filter(|gate| gate.is_paced()).cloned();
        if let Some(gate) = &paced {
            let read_at = this.silent.is_none().then(|| this.activity.read_at());
            ready!(gate.poll_pass(&mut this.gate_ticket, read_at, cx));
        }
        if let Poll::Ready(read) = this.poll_socket(cx, buf) {
            if let Some(gate) = paced {
                gate.on_read(buf.filled().len() - before);
            }
            // A client may read its reply and end the connection before the next flush.
            if buf.filled().len() == before && this.is_flushed {
                this.activity.unsent_pops.on_flushed(cx.waker(), &mut this.unread_pops);
            }
            if read.is_ok() {
                this.confirm_read_pops();
            }
            if this.silent.is_some() {
                this.silent = None;
                if let MaybeTls::Plain(socket) = this.socket.as_ref()
                    && buf.filled()[before..].starts_with(&TLS_PREFIX)
                {
                    buf.set_filled(before);
                    return Poll::Ready(Err(refuse_tls(socket)));
                }
            }
            let (now_us, stall_us) = this.activity.has_read(buf.filled().len() - before);
            // It may be a request, whose answer must be taken.
            this.check_by(now_us.saturating_add(stall_us));
            return Poll::Ready(read);
        }
        if let Some(silent) = &mut this.silent
            && silent.as_mut().poll(cx).is_ready()
        {
            this.silent = None;
            return Poll::Ready(Ok(()));
        }
        this.poll_read_blocked(cx)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.before_write()?;
        ready!(self.poll_ping(cx))?;
        let wrote = Pin::new(&mut self.socket).poll_write(cx, data);
        self.after_write(cx, wrote, &[io::IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.before_write()?;
        ready!(self.poll_ping(cx))?;
        let wrote = Pin::new(&mut self.socket).poll_write_vectored(cx, parts);
        self.after_write(cx, wrote, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.activity.unsent_pops.check_leases()?;
        ready!(self.poll_ping(cx))?;
        let flushed = Pin::new(&mut self.socket).poll_flush(cx);
        if matches!(flushed, Poll::Ready(Ok(()))) {
            let this = &mut *self;
            this.is_flushed = true;
            this.activity.unsent_pops.on_flushed(cx.waker(), &mut this.unread_pops);
            // h2 flushes only between two frames.
            if this.http2.is_some() && this.unread_pops.as_mut().is_some_and(|it| it.begin_ping()) {
                return self.poll_flush(cx);
            }
        }
        // A flush of plain TCP always succeeds, so it shows no progress of the client.
        if self.socket.as_ref().is_tls() { self.written(cx, flushed) } else { flushed }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let closed = Pin::new(&mut self.socket).poll_shutdown(cx);
        // After `Connection: close`, no sign of the client can follow.
        if matches!(closed, Poll::Ready(Ok(()))) {
            self.confirm_read_pops();
        }
        self.written(cx, closed)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::Wake;
    use std::time::Duration;

    use tokio::time::sleep;

    use super::*;
    use crate::socket::tests::connect;

    const AFTER_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(11);
    const AFTER_IDLE_TIMEOUT: Duration = Duration::from_secs(601);

    struct WakeFlag(AtomicBool);

    impl Wake for WakeFlag {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    /// A task that is polled by hand.
    struct Reader {
        flag: Arc<WakeFlag>,
        waker: Waker,
    }

    impl Reader {
        fn new() -> Self {
            let flag = Arc::new(WakeFlag(AtomicBool::new(false)));
            Reader { waker: Waker::from(Arc::clone(&flag)), flag }
        }

        fn finds_end(&self, connection: &mut Connection) -> bool {
            self.flag.0.store(false, Ordering::Relaxed);
            let (mut cx, mut byte) = (Context::from_waker(&self.waker), [0]);
            let read = Pin::new(connection).poll_read(&mut cx, &mut ReadBuf::new(&mut byte));
            matches!(read, Poll::Ready(Ok(())))
        }

        fn is_woken(&self) -> bool {
            self.flag.0.load(Ordering::Relaxed)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_reclaim_and_a_time_out_wake_the_task_that_read_last() {
        for is_reclaimed in [true, false] {
            let (mut connection, _client) = connect().await;
            let (first, last) = (Reader::new(), Reader::new());
            for reader in [&first, &first, &last, &last] {
                assert!(!reader.finds_end(&mut connection));
            }
            match is_reclaimed {
                true => connection.activity.reclaim(),
                false => sleep(AFTER_HANDSHAKE_TIMEOUT).await,
            }
            assert!(last.is_woken() && last.finds_end(&mut connection), "{is_reclaimed}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_timer_that_has_fired_wakes_its_reader_again() {
        let ((mut connection, _client), reader) = (connect().await, Reader::new());
        assert!(!reader.finds_end(&mut connection));
        connection.activity.request_began();
        sleep(AFTER_HANDSHAKE_TIMEOUT).await;
        assert!(reader.is_woken() && !reader.finds_end(&mut connection));
        connection.activity.request_ended();
        sleep(AFTER_IDLE_TIMEOUT).await;
        assert!(reader.is_woken() && reader.finds_end(&mut connection));
    }

    #[tokio::test(start_paused = true)]
    async fn a_reader_that_had_used_up_its_budget_still_times_out() {
        let ((mut connection, _client), reader) = (connect().await, Reader::new());
        while coop::has_budget_remaining() {
            coop::consume_budget().await;
        }
        assert!(!reader.finds_end(&mut connection));
        tokio::task::yield_now().await;
        assert!(!reader.finds_end(&mut connection));
        sleep(AFTER_HANDSHAKE_TIMEOUT).await;
        assert!(reader.is_woken() && reader.finds_end(&mut connection));
    }
}
