//! Reads the keys of one database. Small values come by pipelined `DUMP`. Large ones come in pages, because `DUMP` blocks
//! the source, and so do all values of a source that refuses it.

use std::cell::Cell;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use futures_util::future::try_join_all;
use raftcache_core::rdb::{EncodedValue, ValueSize};
use raftcache_core::types::{CollectionType, RequestLimits};
use redis::{Pipeline, Value};

use super::RETRY_TIME_MAX;
use super::field_ttls::FieldTtlCommand;
use super::imported_key::ImportedValue;
use crate::cluster_clock;
use crate::exit;
use crate::redis_server::connection::{
    RedisConnection, SlotsMoved, UNEXPECTED, command, integer, lacks_command,
};

/// The source's memory for the keys of one pipeline of `DUMP`s.
const DUMP_BYTES_MAX: i64 = 4 << 20;
/// Keys whose first pages are read at the same time.
const PAGED_KEYS_MAX: usize = 32;
/// Attempts to read a key that changes.
const READ_ATTEMPTS: usize = 3;
/// Two `PTTL`s around a `DUMP` that differ by more belong to different deadlines.
const TTL_DRIFT_MS_MAX: i64 = 100;

#[derive(Debug)]
pub(super) enum KeyRead {
    /// With its deadline by the source's clock.
    Found(ImportedValue, Option<u64>),
    Gone,
    /// With the reason.
    Failed(String),
}

/// How some keys are read. Each way passes the keys that it cannot read to the next.
#[derive(Clone, Copy, Debug)]
pub(super) enum ReadWay {
    Dump,
    OnePage,
    /// One key at a time, under `WATCH`.
    ManyPages,
}

impl ReadWay {
    /// The reads for the keys that this way has left.
    pub fn next(self, keys: &[Bytes]) -> impl Iterator<Item = (ReadWay, Vec<Bytes>)> {
        let (way, count) = match self {
            ReadWay::Dump => (ReadWay::OnePage, PAGED_KEYS_MAX),
            ReadWay::OnePage | ReadWay::ManyPages => (ReadWay::ManyPages, 1),
        };
        keys.chunks(count).map(move |keys| (way, keys.to_vec()))
    }
}

#[derive(Debug)]
pub(super) struct KeyReader {
    connection: RedisConnection,
    /// The source's clock minus the cluster's.
    pub clock_offset_ms: i64,
    /// Logical bytes of the largest collection that is read.
    pub collection_bytes_max: u64,
    /// The source knows Dragonfly's `FIELDTTL`.
    pub has_member_expiry: bool,
    pub field_ttl_command: Cell<FieldTtlCommand>,
    can_dump: Cell<bool>,
    /// The source answers `TIME` and `PEXPIRETIME`.
    has_deadlines: Cell<bool>,
}

impl KeyReader {
    pub async fn new(
        mut connection: RedisConnection,
        collection_bytes_max: u64,
    ) -> anyhow::Result<Self> {
        let offset_ms = connection.clock_offset_ms().await?;
        Ok(KeyReader {
            has_member_expiry: connection.knows(command!["FIELDTTL"]).await?,
            connection,
            clock_offset_ms: offset_ms.unwrap_or(0),
            collection_bytes_max,
            field_ttl_command: Cell::new(FieldTtlCommand::Hpttl),
            can_dump: Cell::new(true),
            has_deadlines: Cell::new(offset_ms.is_some()),
        })
    }

    pub fn connection(&self) -> RedisConnection {
        self.connection.clone()
    }

    pub fn source_now_ms(&self) -> u64 {
        cluster_clock::now_ms().saturating_add_signed(self.clock_offset_ms)
    }

    /// The deadline for a reply of `PTTL`.
    pub fn deadline_ms(&self, ttl_ms: i64) -> Option<u64> {
        u64::try_from(ttl_ms).ok().map(|ms| self.source_now_ms().saturating_add(ms))
    }

    /// Splits the keys into reads of bounded size.
    pub async fn plan(&self, keys: &[Bytes]) -> anyhow::Result<Vec<(ReadWay, Vec<Bytes>)>> {
        if !self.can_dump.get() {
            return Ok(ReadWay::Dump.next(keys).collect());
        }
        let mut asks = Pipeline::new();
        for key in keys {
            asks.cmd("MEMORY").arg("USAGE").arg(&key[..]);
        }
        let sizes = self.connection().send(&asks).await?;
        self.can_dump.set(!sizes.iter().any(lacks_command));
        let (mut reads, mut dumped, mut bytes, mut others) =
            (Vec::new(), Vec::new(), 0, Vec::new());
        for (key, size) in keys.iter().cloned().zip(sizes) {
            let Value::Int(size @ 0..=DUMP_BYTES_MAX) = size else {
                others.push(key);
                continue;
            };
            bytes += size;
            if bytes > DUMP_BYTES_MAX {
                reads.push((ReadWay::Dump, std::mem::take(&mut dumped)));
                bytes = size;
            }
            dumped.push(key);
        }
        reads.push((ReadWay::Dump, dumped));
        reads.extend(ReadWay::Dump.next(&others));
        Ok(reads)
    }

    /// One item for each key; `None` if it needs the next way.
    ///
    /// # Errors
    /// If the import cannot go on. A problem of one key is an item.
    pub async fn read(&self, way: ReadWay, keys: &[Bytes]) -> anyhow::Result<Vec<Option<KeyRead>>> {
        if matches!(way, ReadWay::Dump) {
            return self.dump_all(keys).await;
        }
        try_join_all(keys.iter().map(|key| async move {
            let read = match way {
                ReadWay::ManyPages => self.read_large(key).await.map(Some),
                _ => self.read_pages(key, false).await,
            };
            match read {
                Err(error) if !error.is::<exit::Error>() && !error.is::<SlotsMoved>() => {
                    Ok(Some(KeyRead::Failed(format!("{error:#}"))))
                }
                other => other,
            }
        }))
        .await
    }

    /// Reads keys with `DUMP`. A deadline that is equal before and after a `DUMP` belongs to the dumped value.
    /// A transaction for each key would cost more.
    async fn dump_all(&self, keys: &[Bytes]) -> anyhow::Result<Vec<Option<KeyRead>>> {
        let (mut asks, is_absolute) = (Pipeline::new(), self.has_deadlines.get());
        let expiry = if is_absolute { "PEXPIRETIME" } else { "PTTL" };
        for key in keys {
            asks.cmd(expiry).arg(&key[..]).cmd("DUMP").arg(&key[..]).cmd(expiry).arg(&key[..]);
        }
        let mut replies = self.connection().send(&asks).await?;
        if let [before, payload, ..] = &replies[..] {
            self.has_deadlines.set(is_absolute && !lacks_command(before));
            self.can_dump.set(!lacks_command(payload));
        }
        let read = |replies: &mut [Value; 3]| {
            let [Value::Int(before), Value::BulkString(payload), Value::Int(after)] = replies
            else {
                return None;
            };
            let deadline_ms = match (*before, *after) {
                (-1, -1) => None,
                (before @ 0.., after) if is_absolute && before == after => {
                    Some(after.cast_unsigned())
                }
                (before @ 0.., after @ 0..)
                    if !is_absolute && (before - after).abs() <= TTL_DRIFT_MS_MAX =>
                {
                    self.deadline_ms(before)
                }
                _ => return None,
            };
            self.found_in(std::mem::take(payload).into(), deadline_ms)
        };
        Ok(replies.as_chunks_mut::<3>().0.iter_mut().map(read).collect())
    }

    /// `None` if only ordinary commands show the whole value.
    fn found_in(&self, payload: Bytes, deadline_ms: Option<u64>) -> Option<KeyRead> {
        let encoded =
            EncodedValue::unmeasured(&payload, RequestLimits::CEILING.value_bytes).ok()?;
        let EncodedValue { layout, bytes, .. } = encoded;
        let of = layout.collection_type();
        // Dragonfly's payloads are not known to carry the TTLs of members in every version.
        if self.has_member_expiry && matches!(of, Some(CollectionType::Hash | CollectionType::Set))
        {
            return None;
        }
        // The reader refuses a stream with idempotent producers, and a document in a later encoding.
        if self.has_member_expiry
            || matches!(of, Some(CollectionType::Stream | CollectionType::Json))
        {
            encoded.measure(&mut ValueSize::default()).ok()?;
        }
        Some(KeyRead::Found(ImportedValue::Encoded(layout, payload.slice_ref(bytes)), deadline_ms))
    }

    /// A key that keeps changing is read by `DUMP` at last. The fields of a hash expire even without writers.
    async fn read_large(&self, key: &Bytes) -> anyhow::Result<KeyRead> {
        let mut connection = self.connection();
        for _ in 0..READ_ATTEMPTS {
            let read = self.read_pages(key, true).await;
            connection.ask(command!["UNWATCH"]).await?;
            if let Some(read) = read? {
                return Ok(read);
            }
        }
        let changed =
            || format!("it changed during each of {READ_ATTEMPTS} reads, and DUMP cannot copy it");
        self.dump_one(key).await?.with_context(changed)
    }

    /// Reads a key of any size atomically. `None` if the source refuses `DUMP`, or its payload cannot be used.
    pub async fn dump_one(&self, key: &Bytes) -> anyhow::Result<Option<KeyRead>> {
        let mut connection = self.connection();
        connection.timeout = connection.timeout.max(RETRY_TIME_MAX);
        let reads =
            [command!["MULTI"], command!["PTTL", key], command!["DUMP", key], command!["EXEC"]];
        let Some(Value::Array(mut replies)) = connection.pipeline(&reads).await?.pop() else {
            return Ok(None);
        };
        let [ttl_ms, payload] = &mut replies[..] else { bail!(UNEXPECTED) };
        Ok(match std::mem::take(payload) {
            Value::Nil => Some(KeyRead::Gone),
            Value::BulkString(payload) => {
                self.found_in(payload.into(), self.deadline_ms(integer(ttl_ms)?))
            }
            _ => None,
        })
    }
}
