//! Connections to a Redis server: its masters, databases and keys.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use raftcache_base::runtime::task::spawn;
use raftcache_core::types::commands::SourcePolicy;
use raftcache_core::types::ids::SLOTS;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Pipeline, RedisConnectionInfo, Value};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;

use super::tls::tls_problem;
use super::url::RedisServer;
use crate::cluster_clock;
use crate::exit::Error;

const NO_REPLY: &str = "no reply within --timeout-ms";
const CLOSED: &str = "it closed the connection without a reply; it may need TLS, \
    or be a proxy without a server or a raftcache Sentinel without a quorum";
const GREETING_BYTES_MAX: usize = 4096;
/// The codes of errors that pass by themselves.
const TEMPORARY: [&str; 5] = ["LOADING", "BUSY", "MASTERDOWN", "CLUSTERDOWN", "TRYAGAIN"];

pub(crate) trait RedisSocket: AsyncRead + AsyncWrite + Unpin + Send {}
impl<S: AsyncRead + AsyncWrite + Unpin + Send> RedisSocket for S {}
pub(crate) type RedisStream = Box<dyn RedisSocket>;

#[derive(Debug, thiserror::Error)]
#[error("the slots of the Redis cluster moved meanwhile; run the command again")]
pub(crate) struct SlotsMoved;

/// With the server's address.
#[derive(Debug, thiserror::Error)]
#[error("{0} restarted, and may have lost keys; check it, and run the command again")]
pub(crate) struct ServerRestarted(pub String);

/// Builds a command from texts and bytes.
macro_rules! command {
    ($($word:expr),+) => { vec![$(bytes::Bytes::copy_from_slice(AsRef::<[u8]>::as_ref(&$word))),+] };
}
pub(crate) use command;

impl RedisServer {
    /// A socket after TLS and `AUTH`, with no reply outstanding.
    pub async fn open_stream(&self, address: &str) -> anyhow::Result<RedisStream> {
        let about = |problem: &str| format!("{}: {address}: {problem}", self.flag);
        let opened = tokio::time::timeout(self.timeout, Box::pin(self.greet(address))).await;
        let opened = opened.map_err(|_| Error::Unavailable(about(NO_REPLY)))?;
        let (stream, reply) = opened.map_err(|error| match tls_problem(&error, self.flag) {
            Some(problem) => Error::Denied(about(&problem)),
            None if error.kind() == io::ErrorKind::UnexpectedEof => {
                Error::Unavailable(about(CLOSED))
            }
            None => Error::Unavailable(about(&error.to_string())),
        })?;
        let Some(error) = reply.strip_prefix('-') else {
            ensure!(reply.starts_with('+'), Error::Unavailable(about("it is no Redis server")));
            return Ok(stream);
        };
        ensure!(!error.starts_with("ERR max number of clients"), Error::Unavailable(about(error)));
        // The reply to an unknown command quotes its arguments.
        let error = error.split(", with args").next().unwrap_or_default();
        let is_refused = self.login.credentials().is_some() || error.starts_with("DENIED");
        ensure!(!is_refused, Error::Denied(about(&format!("it refuses the user: {error}"))));
        Ok(stream)
    }

    /// Returns the reply to `AUTH`, or else to `PING`: in TLS 1.3, only a read shows a refused client certificate.
    async fn greet(&self, address: &str) -> io::Result<(RedisStream, String)> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let mut stream: RedisStream = match &self.tls {
            None => Box::new(socket),
            Some(config) => {
                let host = address.rsplit_once(':').unwrap_or_default().0.trim_matches(['[', ']']);
                let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
                Box::new(TlsConnector::from(Arc::clone(config)).connect(name, socket).await?)
            }
        };
        let greeting = match self.login.credentials() {
            Some((user, password)) => {
                redis::cmd("AUTH").arg(user).arg(password).get_packed_command()
            }
            None => redis::cmd("PING").get_packed_command(),
        };
        stream.write_all(&greeting).await?;
        stream.flush().await?;
        let mut line = Vec::new();
        while !line.ends_with(b"\n") && line.len() < GREETING_BYTES_MAX {
            line.push(stream.read_u8().await?);
        }
        Ok((stream, String::from_utf8_lossy(&line).trim_end().replace(char::is_control, " ")))
    }

    pub async fn connect(&self, address: &str, database: u32) -> anyhow::Result<RedisConnection> {
        let stream = self.open_stream(address).await?;
        let info = RedisConnectionInfo::default().set_skip_set_lib_name();
        let config = AsyncConnectionConfig::new().set_response_timeout(None);
        let opened = Box::pin(MultiplexedConnection::new_with_config(&info, stream, config)).await;
        let (socket, driver) =
            opened.map_err(|error| Error::Unavailable(format!("{address}: {error}")))?;
        let mut connection = RedisConnection {
            socket,
            _driver: Arc::new(AbortOnDropHandle::new(spawn("redis connection", driver))),
            address: address.into(),
            timeout: self.timeout,
        };
        if database != 0 {
            connection.ask(command!["SELECT", database.to_string()]).await?;
        }
        Ok(connection)
    }

    /// The strings that all these masters may evict.
    pub async fn policy(
        &self,
        masters: impl Iterator<Item = &String>,
    ) -> anyhow::Result<SourcePolicy> {
        let mut policy = SourcePolicy::AllKeys;
        for address in masters {
            let info = self.connect(address, 0).await?.info("memory").await?;
            policy = policy.min(SourcePolicy::of_info(&info));
        }
        Ok(policy)
    }

    /// The address of each master, with its slot ranges if the server is part of a cluster.
    ///
    /// # Errors
    /// Also if a scan of these servers could miss keys.
    pub async fn masters(&self) -> anyhow::Result<BTreeMap<String, BTreeSet<(i64, i64)>>> {
        if let Some(sentinels) = &self.sentinels {
            let named = Box::pin(sentinels.master()).await?.address;
            ensure!(
                named == self.address,
                "{named} has replaced the master {}; run the command again",
                self.address
            );
        }
        let mut seed = self.connect(&self.address, 0).await?;
        if !seed.info("cluster").await?.contains("cluster_enabled:1") {
            ensure!(
                !seed.info("replication").await?.contains("master_link_status:down"),
                "the server is a replica without a link to its master, and may lack keys; \
                 name the master, or promote the replica"
            );
            return Ok([(self.address.clone(), BTreeSet::new())].into());
        }
        let mut masters = BTreeMap::<String, BTreeSet<_>>::new();
        for range in array(&seed.ask(command!["CLUSTER", "SLOTS"]).await?)? {
            let [first, last, master, ..] = array(range)? else { bail!(UNEXPECTED) };
            let [host, port, ..] = array(master)? else { bail!(UNEXPECTED) };
            let host = if *host == Value::Nil { Bytes::new() } else { bulk(host)? };
            let host = match String::from_utf8_lossy(&host).as_ref() {
                // The node does not know its own address.
                "" => self.address.rsplit_once(':').unwrap_or_default().0.to_owned(),
                ipv6 if ipv6.contains(':') => format!("[{ipv6}]"),
                host => host.to_owned(),
            };
            let slots = masters.entry(format!("{host}:{}", integer(port)?)).or_default();
            slots.insert((integer(first)?, integer(last)?));
        }
        let ranges = masters.values().flatten();
        let served: u128 = ranges.map(|(first, last)| u128::from(last.abs_diff(*first)) + 1).sum();
        ensure!(served == u128::from(SLOTS), "the cluster serves {served} of {SLOTS} slots");
        for address in masters.keys() {
            // Only the two nodes of a migration show it, and its target may own no slot yet.
            let nodes = self.connect(address, 0).await?.text(command!["CLUSTER", "NODES"]).await?;
            ensure!(
                !nodes.contains("->-") && !nodes.contains("-<-"),
                "{address} is migrating a slot; run the command when that has ended"
            );
        }
        Ok(masters)
    }
}

/// A connection to one database of one master. It never reconnects. Clones share the socket, and their pipelines do not mix.
#[derive(Clone, Debug)]
pub(crate) struct RedisConnection {
    socket: MultiplexedConnection,
    _driver: Arc<AbortOnDropHandle<Option<()>>>,
    address: Arc<str>,
    /// For one pipeline.
    pub timeout: Duration,
}

impl RedisConnection {
    /// One reply for each command, errors included.
    ///
    /// # Errors
    /// `Unavailable` if the link is lost, or the server cannot serve at the moment.
    pub async fn send(&mut self, commands: &Pipeline) -> Result<Vec<Value>, Error> {
        if commands.is_empty() {
            return Ok(Vec::new());
        }
        let unavailable =
            |problem: &str| Error::Unavailable(format!("{}: {problem}", self.address));
        let exchange = self.socket.send_packed_commands(commands, 0, commands.len());
        let replies = tokio::time::timeout(self.timeout, exchange).await;
        let replies = replies.map_err(|_| unavailable(NO_REPLY))?;
        let replies = replies.map_err(|error| unavailable(&error.to_string()))?;
        let is_temporary = |reply: &&Value| matches!(reply, Value::ServerError(error) if TEMPORARY.contains(&error.code()));
        match replies.iter().find(is_temporary).and_then(error_text) {
            Some(error) => Err(unavailable(&error)),
            None => Ok(replies),
        }
    }

    /// Sends commands in one pipeline. Returns one reply for each, errors included. Fails as `send` does.
    pub async fn pipeline(&mut self, commands: &[Vec<Bytes>]) -> Result<Vec<Value>, Error> {
        let mut pipeline = Pipeline::new();
        for command in commands {
            pipeline.add_command(redis::Cmd::new());
            for word in command {
                pipeline.arg(&word[..]);
            }
        }
        self.send(&pipeline).await
    }

    /// Sends commands in one pipeline, and returns the last reply. Fails with the first error reply, if there is one.
    pub async fn ask_all(&mut self, commands: &[Vec<Bytes>]) -> anyhow::Result<Value> {
        let mut replies = self.pipeline(commands).await?;
        for (command, reply) in commands.iter().zip(&replies) {
            self.check(&command[0], reply)?;
        }
        replies.pop().context(UNEXPECTED)
    }

    /// Fails if the reply to the command `name` is an error.
    pub fn check(&self, name: &[u8], reply: &Value) -> anyhow::Result<()> {
        let Some(error) = error_text(reply) else { return Ok(()) };
        ensure!(!error.starts_with("MOVED ") && !error.starts_with("ASK "), SlotsMoved);
        let problem = format!("{} answers {} with {error}", self.address, name.escape_ascii());
        ensure!(
            !error.starts_with("NOAUTH") && !is_forbidden_command(reply),
            Error::Denied(problem)
        );
        bail!(problem)
    }

    pub async fn ask(&mut self, command: Vec<Bytes>) -> anyhow::Result<Value> {
        self.ask_all(&[command]).await
    }

    /// Whether the server has this command, even if it refuses the call.
    pub async fn knows(&mut self, command: Vec<Bytes>) -> Result<bool, Error> {
        Ok(!is_unknown_command(&self.pipeline(&[command]).await?[0]))
    }

    pub async fn info(&mut self, section: &str) -> anyhow::Result<String> {
        self.text(command!["INFO", section]).await
    }

    /// Identifies the server's process, if the server tells it. A cursor of `SCAN` is valid in only one process.
    pub async fn run_id(&mut self) -> Result<Option<String>, Error> {
        let info =
            bulk(&self.pipeline(&[command!["INFO", "server"]]).await?[0]).unwrap_or_default();
        let info = String::from_utf8_lossy(&info);
        Ok(info.lines().find_map(|line| line.strip_prefix("run_id:")).map(str::to_owned))
    }

    /// The server's clock minus the cluster's; a slow reply lowers it. `None` if the server refuses `TIME`.
    pub async fn clock_offset_ms(&mut self) -> Result<Option<i64>, Error> {
        let time = self.pipeline(&[command!["TIME"]]).await?.remove(0);
        Ok(redis::from_redis_value::<(i64, i64)>(time).ok().map(|(seconds, micros)| {
            let server_ms = seconds.saturating_mul(1_000).saturating_add(micros / 1_000);
            server_ms.saturating_sub_unsigned(cluster_clock::now_ms())
        }))
    }

    async fn text(&mut self, command: Vec<Bytes>) -> anyhow::Result<String> {
        let text = bulk(&self.ask(command).await?)?;
        Ok(String::from_utf8_lossy(&text).into_owned())
    }

    /// The databases with their numbers of keys. Database `only`, or else 0, is listed even without keys: a server
    /// that loads its data, or has no such database, then refuses the scan.
    pub async fn databases(&mut self, only: Option<u32>) -> anyhow::Result<BTreeMap<u32, u64>> {
        let of_line = |line: &str| -> Option<(u32, u64)> {
            let (number, counts) = line.strip_prefix("db")?.split_once(":keys=")?;
            Some((number.parse().ok()?, counts.split(',').next()?.parse().ok()?))
        };
        let mut databases = BTreeMap::from([(only.unwrap_or(0), 0)]);
        databases.extend(self.info("keyspace").await?.lines().filter_map(of_line));
        databases.retain(|database, _| only.is_none_or(|only| only == *database));
        Ok(databases)
    }

    pub async fn scan(&mut self, cursor: &Bytes, pattern: &str) -> anyhow::Result<ScanStep> {
        scan_step(&self.ask(command!["SCAN", cursor, "MATCH", pattern, "COUNT", "1000"]).await?)
    }
}

/// The next cursor, unless the scan has ended, and the elements.
pub(crate) type ScanStep = (Option<Bytes>, Vec<Bytes>);

pub(crate) const UNEXPECTED: &str = "the server's reply has an unexpected form";

pub(crate) fn scan_step(reply: &Value) -> anyhow::Result<ScanStep> {
    let [cursor, elements] = array(reply)? else { bail!(UNEXPECTED) };
    Ok((Some(bulk(cursor)?).filter(|cursor| cursor != "0"), bulks(elements)?))
}

/// `None` unless the reply is an error.
pub(crate) fn error_text(reply: &Value) -> Option<String> {
    let Value::ServerError(error) = reply else { return None };
    Some(
        format!("{} {}", error.code(), error.details().unwrap_or(""))
            .replace(char::is_control, " "),
    )
}

pub(crate) fn is_unknown_command(reply: &Value) -> bool {
    error_text(reply).is_some_and(|error| {
        error.to_lowercase().contains("unknown ") && !error.starts_with("NOPERM")
    })
}

/// A missing right to a key does not count: it fails only that key.
fn is_forbidden_command(reply: &Value) -> bool {
    error_text(reply)
        .is_some_and(|error| error.starts_with("NOPERM") && error.contains(" to run the "))
}

pub(crate) fn lacks_command(reply: &Value) -> bool {
    is_unknown_command(reply) || is_forbidden_command(reply)
}

fn unexpected(reply: &Value) -> anyhow::Error {
    match error_text(reply) {
        Some(error) => anyhow::anyhow!("the server answers {error}"),
        None => anyhow::anyhow!(UNEXPECTED),
    }
}

pub(crate) fn array(reply: &Value) -> anyhow::Result<&[Value]> {
    if let Value::Array(items) = reply { Ok(items) } else { Err(unexpected(reply)) }
}

pub(crate) fn integer(reply: &Value) -> anyhow::Result<i64> {
    if let Value::Int(number) = reply { Ok(*number) } else { Err(unexpected(reply)) }
}

pub(crate) fn bulk(reply: &Value) -> anyhow::Result<Bytes> {
    match reply {
        Value::BulkString(bytes) => Ok(Bytes::copy_from_slice(bytes)),
        Value::SimpleString(text) => Ok(text.clone().into()),
        Value::Okay => Ok("OK".into()),
        other => Err(unexpected(other)),
    }
}

pub(crate) fn field<'a>(map: &'a [Value], name: &str) -> Option<&'a Value> {
    let mut pairs = map.as_chunks::<2>().0.iter();
    pairs.find(|pair| bulk(&pair[0]).is_ok_and(|found| found == name)).map(|pair| &pair[1])
}

pub(crate) fn bulks(reply: &Value) -> anyhow::Result<Vec<Bytes>> {
    array(reply)?.iter().map(bulk).collect()
}
