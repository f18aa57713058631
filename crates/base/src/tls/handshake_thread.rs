//! The thread on which one port accepts connections and runs their handshakes.
//!
//! It polls all handshakes of the port, so a silent socket delays no other. Sockets and timers belong to the node's
//! runtime from the start; only the polling, and so the cryptography, happens here.

use std::io;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::runtime::task::inherit;

/// Established connections that wait for the server.
const QUEUE_MAX: usize = 64;

/// Dropping it ends the thread, with the handshakes in progress.
#[derive(Debug)]
pub struct HandshakeThread {
    /// Both are `Some` until the drop.
    work: Option<SyncSender<BoxFuture<'static, ()>>>,
    thread: Option<JoinHandle<()>>,
    cancel: CancellationToken,
}

impl HandshakeThread {
    /// Starts an idle thread for the current runtime. On Linux its nice value is higher by `nice`.
    pub fn start(nice: i32) -> io::Result<Self> {
        let (work, inbox) = sync_channel::<BoxFuture<'static, ()>>(1);
        let (runtime, cancel) = (Handle::current(), CancellationToken::new());
        let cancelled = cancel.clone();
        let thread = std::thread::Builder::new().name("handshakes".to_owned()).spawn(inherit(
            move || {
                // Elsewhere the value belongs to the whole process.
                if cfg!(target_os = "linux")
                    && let Err(error) = rustix::process::nice(nice)
                {
                    tracing::warn!(%error, "cannot lower the priority of handshakes");
                }
                if let Ok(work) = inbox.recv() {
                    runtime.block_on(cancelled.run_until_cancelled(work));
                }
            },
        ))?;
        Ok(HandshakeThread { work: Some(work), thread: Some(thread), cancel })
    }

    /// The items of `connections`, which is polled on the thread.
    pub fn run<T: Send + 'static>(
        self,
        mut connections: BoxStream<'static, T>,
    ) -> BoxStream<'static, T> {
        let (sender, mut receiver) = mpsc::channel(QUEUE_MAX);
        let forward = async move {
            while let Some(connection) = connections.next().await
                && sender.send(connection).await.is_ok()
            {}
        };
        let is_sent = self.work.as_ref().is_some_and(|work| work.send(forward.boxed()).is_ok());
        assert!(is_sent, "the thread waits for its work");
        stream::poll_fn(move |cx| {
            let _owned_by_the_stream = &self;
            receiver.poll_recv(cx)
        })
        .boxed()
    }
}

impl Drop for HandshakeThread {
    fn drop(&mut self) {
        self.cancel.cancel();
        self.work = None;
        // Blocks for one poll at most; the port is closed afterwards. The panic hook has logged a panic.
        drop(self.thread.take().map(JoinHandle::join));
    }
}
