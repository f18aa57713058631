//! Speaks `PSYNC` to one master, and stores what it sends. It never waits for the cluster.

use std::fs::File;
use std::io::Write as _;

use anyhow::{Context as _, bail, ensure};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::command_stream::CommandStream;
use super::master_link::{MasterLink, ReplicationPoint};
use super::master_socket::{CLOSED, READ_BYTES, in_time, lost, send};
use super::master_watch::MasterWatch;
use super::online_replica::{DEPARTURE_TIME_MAX, OnlineReplica};
use super::spool::{Spool, disk_error};
use super::{Outage, RETRY_PAUSE, is_unavailable};
use crate::exit::Error;
use crate::redis_server::connection::{RedisStream, UNEXPECTED};
use crate::redis_server::url::RedisServer;

const LINE_BYTES_MAX: u64 = 4 << 10;

/// Reconnects until `stop`, or until the source refuses replication or stays away for too long.
pub(super) async fn receive(
    source: &RedisServer,
    link: &MasterLink,
    is_cluster: bool,
    stop: &CancellationToken,
) -> anyhow::Result<()> {
    let mut receiver = StreamReceiver {
        source,
        link,
        watch: MasterWatch::new(source, link),
        commands: is_cluster.then(CommandStream::default),
        outage: Outage::default(),
    };
    while !stop.is_cancelled() {
        let address = link.address();
        let failover = async {
            while link.address() == address {
                sleep(RETRY_PAUSE).await;
            }
        };
        let overdue = async {
            stop.cancelled().await;
            sleep(DEPARTURE_TIME_MAX).await;
        };
        let result = tokio::select! {
            result = Box::pin(receiver.replicate(&address, stop)) => result,
            () = failover => continue,
            () = overdue => break,
        };
        match result {
            Ok(()) => {}
            Err(error) if is_unavailable(&error) => {
                link.state.lock().problem = Some(receiver.outage.tolerate(error)?);
                sleep(RETRY_PAUSE).await;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

struct StreamReceiver<'a> {
    source: &'a RedisServer,
    link: &'a MasterLink,
    watch: MasterWatch<'a>,
    /// See `OnlineReplica::spool`. A partial resync can begin inside a command.
    commands: Option<CommandStream>,
    outage: Outage,
}

impl StreamReceiver<'_> {
    /// Runs one connection. `Ok` if the import ended it.
    async fn replicate(&mut self, address: &str, stop: &CancellationToken) -> anyhow::Result<()> {
        let opened = stop.run_until_cancelled(Box::pin(self.open(address))).await;
        let Some(socket) = opened.transpose()?.flatten() else { return Ok(()) };
        self.outage.end();
        let (input, output) = tokio::io::split(socket);
        let replica = OnlineReplica::new(self.link);
        tokio::select! {
            failed = replica.spool(input, &mut self.commands) => match failed? {},
            result = replica.acknowledge(output, &mut self.watch, stop) => result,
        }
    }

    /// A socket at the start of the commands. `None` if the master began to shut down.
    async fn open(&mut self, address: &str) -> anyhow::Result<Option<BufReader<RedisStream>>> {
        self.watch.await_welcome().await?;
        let socket = BufReader::with_capacity(READ_BYTES, self.source.open_stream(address).await?);
        let mut session = PsyncSession { socket, address, link: self.link };
        let snapshot_offset = tokio::select! {
            result = session.synchronise() => result?,
            result = self.watch.await_shutdown() => return result.map(|()| None),
        };
        if let (Some(commands), Some(offset)) = (&mut self.commands, snapshot_offset) {
            *commands = CommandStream::at(offset);
        }
        Ok(Some(session.socket))
    }
}

pub(super) fn replication_refused(address: &str, why: &str) -> Error {
    Error::Denied(format!(
        "{address} refuses replication: {why}. --follow needs PSYNC and REPLCONF, which many managed services \
         withhold. Stop the writers and run the plain import: raftcache import without --follow"
    ))
}

struct PsyncSession<'a> {
    socket: BufReader<RedisStream>,
    address: &'a str,
    link: &'a MasterLink,
}

impl PsyncSession<'_> {
    /// Skips the empty lines with which a master keeps the link alive while it saves.
    async fn line(&mut self) -> anyhow::Result<String> {
        loop {
            let mut line = Vec::new();
            in_time((&mut self.socket).take(LINE_BYTES_MAX).read_until(b'\n', &mut line)).await?;
            ensure!(line.ends_with(b"\n"), lost(CLOSED));
            if line != b"\n" {
                return Ok(
                    String::from_utf8_lossy(line.trim_ascii()).replace(char::is_control, " ")
                );
            }
        }
    }

    async fn ask(&mut self, words: &[&str]) -> anyhow::Result<String> {
        const PASSING: [&str; 5] =
            ["LOADING", "BUSY", "NOMASTERLINK", "MASTERDOWN", "ERR max number"];
        send(&mut self.socket, words).await?;
        let reply = self.line().await?;
        match reply.strip_prefix('-') {
            None => Ok(reply),
            Some(error) if PASSING.iter().any(|start| error.starts_with(start)) => {
                bail!(lost(error))
            }
            Some(error) => bail!(replication_refused(self.address, error)),
        }
    }

    /// Returns the offset of the snapshot, if the master sent one.
    async fn synchronise(&mut self) -> anyhow::Result<Option<u64>> {
        self.ask(&["REPLCONF", "capa", "eof", "capa", "psync2"]).await?;
        // With an older replica, Valkey sends no expiring fields and skips the failover of `SHUTDOWN FAILOVER`. Redis
        // answers with an error.
        send(&mut self.socket, &["REPLCONF", "version", "9.0.0"]).await?;
        self.line().await?;
        let received = self.link.state.lock().received.clone();
        let reply = match &received {
            Some(at) => self.ask(&["PSYNC", &at.history, &(at.offset + 1).to_string()]).await?,
            None => self.ask(&["PSYNC", "?", "-1"]).await?,
        };
        self.link.state.lock().problem = None;
        match Vec::from_iter(reply.split(' '))[..] {
            ["+CONTINUE", history] => self.link.update(|state| {
                state.partial_resyncs += 1;
                if let Some(received) = &mut state.received {
                    history.clone_into(&mut received.history);
                }
            }),
            ["+FULLRESYNC", history, offset] => {
                let offset = offset.parse().context(UNEXPECTED)?;
                self.link.update(|state| {
                    (state.received, state.snapshot, state.spool) = (None, None, Spool::default());
                });
                let file = self.receive_snapshot().await?;
                self.link.update(|state| {
                    state.received = Some(ReplicationPoint { history: history.to_owned(), offset });
                    state.snapshot = Some((file, offset));
                });
                return Ok(Some(offset));
            }
            _ => bail!(replication_refused(self.address, &format!("it answers {reply}"))),
        }
        Ok(None)
    }

    /// From disk, a snapshot comes with its length. Otherwise it ends with a mark, and nothing follows before our `ACK`.
    async fn receive_snapshot(&mut self) -> anyhow::Result<File> {
        let header = self.line().await?;
        let (mark, length) = match header.strip_prefix("$EOF:") {
            Some(mark) => (mark.as_bytes(), u64::MAX),
            None => {
                let length = header.strip_prefix('$').and_then(|digits| digits.parse().ok());
                (
                    &b""[..],
                    length.with_context(|| format!("the source sends no snapshot: {header}"))?,
                )
            }
        };
        let mut file = tempfile::tempfile().map_err(disk_error)?;
        let (mut received, mut tail) = (0, Vec::new());
        while received < length && (mark.is_empty() || tail != mark) {
            let bytes = in_time(self.socket.fill_buf()).await?;
            ensure!(!bytes.is_empty(), lost(CLOSED));
            let taken = (length - received).min(bytes.len() as u64) as usize;
            file.write_all(&bytes[..taken]).map_err(disk_error)?;
            tail.extend_from_slice(&bytes[taken.saturating_sub(mark.len())..taken]);
            tail.drain(..tail.len().saturating_sub(mark.len()));
            self.socket.consume(taken);
            received += taken as u64;
            self.link.state.lock().copy_step =
                Some(format!("received {} MiB of the snapshot", received >> 20));
        }
        file.set_len(received - mark.len() as u64).map_err(disk_error)?;
        Ok(file)
    }
}
