//! Stores a master's stream, and acknowledges only what the master cannot do without (ADR 0028).
//!
//! Claiming an old version would avoid the acknowledgement of `CLUSTER SETSLOT`. But Valkey then skips the failover at
//! its shutdown, and cannot send expiring fields.

use std::cell::Cell;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::ensure;
use raftcache_base::runtime::clock::now;
use raftcache_core::redis::parse::is;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::sync::Notify;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::command_stream::CommandStream;
use super::master_link::MasterLink;
use super::master_socket::{CLOSED, READ_BYTES, in_time, lost, send};
use super::master_watch::{MasterWatch, WATCH_INTERVAL};
use super::spool::disk_error;

const SPOOL_BYTES_MAX: u64 = 16 << 30;
/// The first pause while the master waits for the import. Each further one is twice as long.
const URGENT_PAUSE: Duration = Duration::from_millis(2);
/// How long a departure waits for the rest of the stream. `CLUSTER SETSLOT` waits as long by default.
pub(super) const DEPARTURE_TIME_MAX: Duration = Duration::from_secs(2);

/// One connection, from the end of its snapshot or partial resync.
pub(super) struct OnlineReplica<'a> {
    link: &'a MasterLink,
    /// The end of the last `CLUSTER SETSLOT`, which Valkey runs only after every replica has acknowledged it.
    awaited_offset: Cell<u64>,
    is_awaited: Notify,
}

impl<'a> OnlineReplica<'a> {
    pub fn new(link: &'a MasterLink) -> Self {
        OnlineReplica { link, awaited_offset: Cell::new(0), is_awaited: Notify::new() }
    }

    /// `commands` continues the stream of a cluster's master, and is `None` for a single server.
    pub async fn spool(
        &self,
        mut socket: impl AsyncRead + Unpin,
        commands: &mut Option<CommandStream>,
    ) -> anyhow::Result<Infallible> {
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let length = in_time(socket.read(&mut buffer)).await?;
            ensure!(length > 0, lost(CLOSED));
            self.store(&buffer[..length])?;
            if let Some(commands) = commands {
                commands.input.extend_from_slice(&buffer[..length]);
                self.find_awaited(commands)?;
            }
        }
    }

    fn store(&self, bytes: &[u8]) -> anyhow::Result<()> {
        self.link.update(|state| {
            ensure!(
                state.spool.bytes() < SPOOL_BYTES_MAX,
                "the lag exceeds {} GiB: the source is written faster than the cluster follows",
                SPOOL_BYTES_MAX >> 30
            );
            if let Some(received) = &mut state.received {
                state.spool.push(bytes).map_err(disk_error)?;
                received.offset += bytes.len() as u64;
            }
            Ok(())
        })
    }

    fn find_awaited(&self, commands: &mut CommandStream) -> anyhow::Result<()> {
        while let Some(args) = commands.next_command()? {
            if matches!(&args[..], [name, sub, ..] if is(name, "cluster") && is(sub, "setslot")) {
                self.awaited_offset.set(commands.offset);
                self.is_awaited.notify_one();
            }
        }
        Ok(())
    }

    /// Keeps the link alive. Returns when it is time to disconnect: at `stop`, or because the master is better off alone.
    pub async fn acknowledge(
        &self,
        mut socket: impl AsyncWrite + Unpin,
        watch: &mut MasterWatch<'_>,
        stop: &CancellationToken,
    ) -> anyhow::Result<()> {
        // With the true offset, `WAIT` and `FAILOVER` would count on a replica that cannot be promoted.
        let mut acknowledged = 0;
        let mut departure = None;
        let mut pause = URGENT_PAUSE;
        loop {
            let is_stopping = stop.is_cancelled();
            let report = watch.report().await?;
            let awaited = self.awaited_offset.get();
            // `WAIT` counts this acknowledgement too, so the real replicas go first.
            if report.as_ref().is_some_and(|report| report.replicated_offset >= awaited) {
                acknowledged = awaited;
            }
            send(&mut socket, &["REPLCONF", "ACK", &acknowledged.to_string()]).await?;
            let received = self.link.state.lock().received.as_ref().map(|at| at.offset);
            let received = received.ok_or_else(|| lost("a new snapshot is needed"))?;
            let is_owing = acknowledged < self.awaited_offset.get();
            if is_stopping || report.as_ref().is_some_and(|report| report.absence.is_some()) {
                let offset = report.map_or(0, |report| report.offset);
                departure.get_or_insert((offset, now() + DEPARTURE_TIME_MAX));
            }
            match departure {
                Some((offset, _)) if received >= offset && !is_owing => return Ok(()),
                Some((_, deadline)) if now() >= deadline => return Ok(()),
                None if !is_owing => pause = WATCH_INTERVAL,
                Some(_) if !is_owing => pause = URGENT_PAUSE,
                _ => pause = (2 * pause).min(WATCH_INTERVAL),
            }
            tokio::select! {
                () = sleep(pause) => {}
                () = self.is_awaited.notified() => pause = URGENT_PAUSE,
                () = stop.cancelled(), if !is_stopping => pause = URGENT_PAUSE,
            }
        }
    }
}
