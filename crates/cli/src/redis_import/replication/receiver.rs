//! Speaks `PSYNC` to one master, and stores what it sends. It never waits for the cluster.

use std::convert::Infallible;
use std::fs::File;
use std::io::{self, Write as _};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use raftcache_base::runtime::clock::now;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::master_link::{MasterLink, ReplicationPoint};
use super::spool::{Spool, disk_error};
use super::{Outage, RETRY_PAUSE, is_unavailable};
use crate::exit::Error;
use crate::redis_server::connection::{RedisStream, UNEXPECTED};
use crate::redis_server::url::RedisServer;

/// Redis's default `repl-timeout`. A master sends a ping every 10 s.
const SILENCE_MAX: Duration = Duration::from_secs(60);
const ACK_INTERVAL: Duration = Duration::from_millis(250);
const SPOOL_BYTES_MAX: u64 = 16 << 30;
const READ_BYTES: usize = 256 << 10;
const LINE_BYTES_MAX: u64 = 4 << 10;

/// Reconnects until the source refuses replication, or stays away for too long.
pub(super) async fn receive(source: &RedisServer, link: &MasterLink) -> anyhow::Result<Infallible> {
    let mut outage = Outage::default();
    loop {
        let address = link.address();
        let session = async {
            let socket = BufReader::with_capacity(READ_BYTES, source.open_stream(&address).await?);
            let mut session = PsyncSession { socket, address: &address, link };
            session.synchronise().await?;
            outage.end();
            session.spool_commands().await
        };
        let failover = async {
            while link.address() == address {
                sleep(RETRY_PAUSE).await;
            }
        };
        let Err(error) = tokio::select! {
            result = session => result,
            () = failover => continue,
        };
        if !is_unavailable(&error) {
            return Err(error);
        }
        link.state.lock().problem = Some(outage.tolerate(error)?);
        sleep(RETRY_PAUSE).await;
    }
}

pub(super) fn replication_refused(address: &str, why: &str) -> Error {
    Error::Denied(format!(
        "{address} refuses replication: {why}. --follow needs PSYNC and REPLCONF, which many managed services \
         withhold. Stop the writers and run the plain import: raftcache import without --follow"
    ))
}

fn lost(why: impl ToString) -> Error {
    Error::Unavailable(why.to_string())
}

async fn in_time<T>(step: impl Future<Output = io::Result<T>>) -> Result<T, Error> {
    timeout(SILENCE_MAX, step).await.map_err(|_| lost(SILENT))?.map_err(lost)
}

const SILENT: &str = "the source is silent";
const CLOSED: &str = "the source closed the connection";

struct PsyncSession<'a> {
    socket: BufReader<RedisStream>,
    address: &'a str,
    link: &'a MasterLink,
}

impl PsyncSession<'_> {
    async fn send(&mut self, words: &[&str]) -> Result<(), Error> {
        let command = redis::cmd(words[0]).arg(&words[1..]).get_packed_command();
        in_time(self.socket.write_all(&command)).await?;
        in_time(self.socket.flush()).await
    }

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
        self.send(words).await?;
        let reply = self.line().await?;
        match reply.strip_prefix('-') {
            None => Ok(reply),
            Some(error) if PASSING.iter().any(|start| error.starts_with(start)) => {
                bail!(lost(error))
            }
            Some(error) => bail!(replication_refused(self.address, error)),
        }
    }

    async fn synchronise(&mut self) -> anyhow::Result<()> {
        self.ask(&["REPLCONF", "capa", "eof", "capa", "psync2"]).await?;
        // Valkey chooses the format by the replica's version. Redis answers with an error.
        self.send(&["REPLCONF", "version", "9.0.0"]).await?;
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
            }
            _ => bail!(replication_refused(self.address, &format!("it answers {reply}"))),
        }
        Ok(())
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

    async fn spool_commands(&mut self) -> anyhow::Result<Infallible> {
        let (mut acks, mut heard, link) = (interval(ACK_INTERVAL), now(), self.link);
        acks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ensure!(link.state.lock().received.is_some(), lost("a new snapshot is needed"));
            tokio::select! {
                bytes = self.socket.fill_buf() => {
                    let length = store(link, bytes.map_err(lost)?)?;
                    self.socket.consume(length);
                    heard = now();
                }
                _ = acks.tick() => {
                    ensure!(now() - heard < SILENCE_MAX, lost(SILENT));
                    // With the true offset, `WAIT` and `FAILOVER` would count on a replica that cannot be promoted.
                    self.send(&["REPLCONF", "ACK", "0"]).await?;
                }
            }
        }
    }
}

fn store(link: &MasterLink, bytes: &[u8]) -> anyhow::Result<usize> {
    ensure!(!bytes.is_empty(), lost(CLOSED));
    link.update(|state| {
        ensure!(
            state.spool.bytes() < SPOOL_BYTES_MAX,
            "the lag exceeds {} GiB: the source is written faster than the cluster follows",
            SPOOL_BYTES_MAX >> 30
        );
        if let Some(received) = &mut state.received {
            state.spool.push(bytes).map_err(disk_error)?;
            received.offset += bytes.len() as u64;
        }
        Ok(bytes.len())
    })
}
