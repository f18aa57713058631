//! Commands over the whole keyspace.

use bytes::Bytes;
use raftcache_common::slot::{SLOTS, Slot};

use super::other_answer;
use crate::ask::{Answer, Ask};
use crate::calls::{Client, Task};
use crate::error::Error;
use crate::requests::{Consistency, ScanOptions};
use crate::{messages, pb};

/// A random slot: any node can fan the request out, so this spreads the load.
pub(crate) fn anywhere() -> Slot {
    Slot(rand::random_range(0..SLOTS))
}

impl Task {
    /// A keyspace request, for any node. It loads every shard, so it is never hedged.
    pub(super) fn of_all_keys(ask: Ask, write: bool) -> Task {
        Task { write, any: true, ..Task::write(ask, anywhere()) }
    }
}

/// A scan of all keys, page by page.
#[derive(Clone, Debug)]
pub struct Scan {
    client: Client,
    options: ScanOptions,
    cursor: u64,
    ended: bool,
}

impl Scan {
    /// The next page of keys; `None` at the end. A page may be empty although more follow. After an error, call again
    /// for the same page.
    ///
    /// # Errors
    /// Fails as [`Client::get`] does.
    pub async fn page(&mut self) -> Result<Option<Vec<Bytes>>, Error> {
        if self.ended {
            return Ok(None);
        }
        let (consistency, max_staleness) = messages::consistency(self.options.consistency);
        let pattern = self.options.pattern.clone();
        let ask = Ask::Scan(pb::ScanRequest {
            cursor: self.cursor,
            count: self.options.count,
            pattern_form: pattern.map(pb::scan_request::PatternForm::PatternBytes),
            consistency,
            max_staleness,
        });
        let read = |answer, _: &_| match answer {
            Answer::Scan(reply) => Ok(reply),
            _ => other_answer("a scan"),
        };
        let page = self.client.run(Task::of_all_keys(ask, false), read).await?;
        (self.cursor, self.ended) = (page.cursor, page.cursor == 0);
        Ok(Some(page.keys))
    }

    /// Collects all remaining keys in memory.
    ///
    /// # Errors
    /// Fails as [`Scan::page`] does. The keys collected so far are lost.
    pub async fn all(mut self) -> Result<Vec<Bytes>, Error> {
        let mut keys = Vec::new();
        while let Some(page) = self.page().await? {
            keys.extend(page);
        }
        Ok(keys)
    }
}

impl Client {
    /// Starts a scan. It returns every key that exists from the first page to the last. A key may appear twice after a
    /// slot migration.
    pub fn scan(&self, options: ScanOptions) -> Scan {
        Scan { client: self.clone(), options, cursor: 0, ended: false }
    }

    /// Counts the unexpired keys. A linearizable count is of one point in time, unless the node's `resp.cross_shard` is `per-shard`.
    ///
    /// # Errors
    /// Fails as [`Client::get`] does.
    pub async fn size(&self, consistency: Consistency) -> Result<u64, Error> {
        let (consistency, max_staleness) = messages::consistency(consistency);
        let ask = Ask::Size(pb::SizeRequest { consistency, max_staleness });
        let read = |answer, _: &_| match answer {
            Answer::Size(reply) => Ok(reply.keys),
            _ => other_answer("a question for the size"),
        };
        self.run(Task::of_all_keys(ask, false), read).await
    }

    /// Removes every key, including locks. Atomic unless the node's `resp.cross_shard` is `per-shard`.
    ///
    /// # Errors
    /// Fails as [`Client::set`] does. With `per-shard`, some shards may be empty then and others not.
    pub async fn flush(&self) -> Result<(), Error> {
        let ticket = self.ticket()?;
        let ask = Ask::Flush(pb::FlushRequest { request_id: Some(ticket.id()) });
        let read = |answer, _: &_| match answer {
            Answer::Flush(pb::FlushResponse {}) => Ok(()),
            _ => other_answer("a flush"),
        };
        self.run(Task::of_all_keys(ask, true), read).await
    }
}
