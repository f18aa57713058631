//! Connections to the source of an import: its masters, databases and keys.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use raftcache_core::types::ids::SLOTS;
use raftcache_loadgen::lanes::resp_connection::Connection;
use redis_protocol::resp2::types::BytesFrame;

use super::source_url::RedisSource;
use crate::exit::Error;

/// Builds a command from texts and bytes.
macro_rules! command {
    ($($word:expr),+) => { vec![$(bytes::Bytes::copy_from_slice(AsRef::<[u8]>::as_ref(&$word))),+] };
}
pub(super) use command;

impl RedisSource {
    pub async fn connect(&self, address: &str, database: u32) -> anyhow::Result<SourceConnection> {
        let socket = Connection::open(address, &self.security).await.map_err(|error| {
            let problem = format!("--from: {error:#}");
            match problem.contains("refuses the user") {
                true => Error::Denied(problem),
                false => Error::Unavailable(problem),
            }
        })?;
        let (address, timeout) = (address.to_owned(), self.timeout);
        let mut connection = SourceConnection {
            socket,
            address,
            timeout,
            has_field_expiry: false,
            has_member_expiry: false,
        };
        if database != 0 {
            connection.ask(command!["SELECT", database.to_string()]).await?;
        }
        connection.has_field_expiry = connection.knows(command!["HTTL"]).await?;
        connection.has_member_expiry = connection.knows(command!["FIELDTTL"]).await?;
        Ok(connection)
    }

    /// The address of each master, with its slot ranges if the source is a cluster.
    ///
    /// # Errors
    /// Also if a scan of these servers could miss keys.
    pub async fn masters(&self) -> anyhow::Result<BTreeMap<String, BTreeSet<(i64, i64)>>> {
        let mut seed = self.connect(&self.address, 0).await?;
        if !seed.info("cluster").await?.contains("cluster_enabled:1") {
            ensure!(
                !seed.info("replication").await?.contains("master_link_status:down"),
                "the source is a replica without a link to its master, and may lack keys; \
                 name the master, or promote the replica"
            );
            return Ok([(self.address.clone(), BTreeSet::new())].into());
        }
        let mut masters = BTreeMap::<String, BTreeSet<_>>::new();
        for range in array(&seed.ask(command!["CLUSTER", "SLOTS"]).await?)? {
            let [first, last, master, ..] = array(range)? else { bail!(UNEXPECTED) };
            let [host, port, ..] = array(master)? else { bail!(UNEXPECTED) };
            let host = if *host == BytesFrame::Null { Bytes::new() } else { bulk(host)? };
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
        ensure!(served == u128::from(SLOTS), "the source serves {served} of {SLOTS} slots");
        for address in masters.keys() {
            // Only the two nodes of a migration show it, and its target may own no slot yet.
            let nodes = self.connect(address, 0).await?.text(command!["CLUSTER", "NODES"]).await?;
            ensure!(
                !nodes.contains("->-") && !nodes.contains("-<-"),
                "{address} is migrating a slot; run the import when that has ended"
            );
        }
        Ok(masters)
    }
}

/// A connection to one database of one master.
#[derive(Debug)]
pub(super) struct SourceConnection {
    socket: Connection,
    address: String,
    timeout: Duration,
    /// The server knows `HTTL`.
    pub has_field_expiry: bool,
    /// The server knows `FIELDTTL`.
    pub has_member_expiry: bool,
}

impl SourceConnection {
    /// One reply for each command, errors included.
    pub async fn pipeline(&mut self, commands: &[Vec<Bytes>]) -> Result<Vec<BytesFrame>, Error> {
        let exchange = async {
            for command in commands {
                self.socket.put(0, &Vec::from_iter(command.iter().map(Bytes::as_ref)));
            }
            self.socket.flush().await?;
            let mut replies = Vec::new();
            while !self.socket.is_idle() {
                replies.push(poll_fn(|cx| self.socket.poll(cx)).await?.1);
            }
            anyhow::Ok(replies)
        };
        let result = tokio::time::timeout(self.timeout, exchange).await;
        let result = result.context("no reply within --timeout-ms").flatten();
        result.map_err(|error| Error::Unavailable(format!("{}: {error:#}", self.address)))
    }

    /// As `pipeline`, but fails at the first error reply. Returns the last reply.
    pub async fn ask_all(&mut self, commands: &[Vec<Bytes>]) -> anyhow::Result<BytesFrame> {
        let mut replies = self.pipeline(commands).await?;
        for (command, reply) in commands.iter().zip(&replies) {
            let BytesFrame::Error(error) = reply else { continue };
            let (name, text) = (command[0].escape_ascii(), error.replace(char::is_control, " "));
            let problem = format!("{} answers {name} with {text}", self.address);
            // A missing right to a key fails only that key.
            let lacks_command = error.starts_with("NOPERM") && error.contains(" to run the ");
            ensure!(!error.starts_with("NOAUTH") && !lacks_command, Error::Denied(problem));
            bail!(problem);
        }
        replies.pop().context(UNEXPECTED)
    }

    pub async fn ask(&mut self, command: Vec<Bytes>) -> anyhow::Result<BytesFrame> {
        self.ask_all(&[command]).await
    }

    /// Whether the server has this command, even if it refuses the call.
    pub async fn knows(&mut self, command: Vec<Bytes>) -> Result<bool, Error> {
        let replies = self.pipeline(&[command]).await?;
        let BytesFrame::Error(error) = &replies[0] else { return Ok(true) };
        Ok(!error.to_lowercase().contains("unknown "))
    }

    pub async fn info(&mut self, section: &str) -> anyhow::Result<String> {
        self.text(command!["INFO", section]).await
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
pub(super) type ScanStep = (Option<Bytes>, Vec<Bytes>);

pub(super) const UNEXPECTED: &str = "the source's reply has an unexpected form";

pub(super) fn scan_step(reply: &BytesFrame) -> anyhow::Result<ScanStep> {
    let [cursor, elements] = array(reply)? else { bail!(UNEXPECTED) };
    Ok((Some(bulk(cursor)?).filter(|cursor| cursor != "0"), bulks(elements)?))
}

fn unexpected(reply: &BytesFrame) -> anyhow::Error {
    match reply {
        BytesFrame::Error(error) => anyhow::anyhow!("the source answers {error}"),
        _ => anyhow::anyhow!(UNEXPECTED),
    }
}

pub(super) fn array(reply: &BytesFrame) -> anyhow::Result<&[BytesFrame]> {
    if let BytesFrame::Array(items) = reply { Ok(items) } else { Err(unexpected(reply)) }
}

pub(super) fn integer(reply: &BytesFrame) -> anyhow::Result<i64> {
    if let BytesFrame::Integer(number) = reply { Ok(*number) } else { Err(unexpected(reply)) }
}

pub(super) fn bulk(reply: &BytesFrame) -> anyhow::Result<Bytes> {
    match reply {
        BytesFrame::BulkString(bytes) | BytesFrame::SimpleString(bytes) => Ok(bytes.clone()),
        other => Err(unexpected(other)),
    }
}

pub(super) fn field<'a>(map: &'a [BytesFrame], name: &str) -> Option<&'a BytesFrame> {
    let mut pairs = map.chunks_exact(2);
    pairs.find(|pair| bulk(&pair[0]).is_ok_and(|found| found == name)).map(|pair| &pair[1])
}

pub(super) fn bulks(reply: &BytesFrame) -> anyhow::Result<Vec<Bytes>> {
    array(reply)?.iter().map(bulk).collect()
}
