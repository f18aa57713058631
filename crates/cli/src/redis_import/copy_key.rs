//! Copies one key, whole or not at all: its value is built under a staging key of the same slot, and then renamed.

use anyhow::{bail, ensure};
use bytes::Bytes;
use raftcache_client::{self as client, CallReply, Client};
use raftcache_core::types::Database;
use raftcache_core::types::database::DATABASES;
use raftcache_core::types::ids::SLOTS;
use raftcache_core::types::limits::{KEY_BYTES_MAX, TRANSACTION_BYTES_MAX};
use raftcache_core::types::slot::slot_of;
use redis_protocol::resp2::types::BytesFrame;

use super::source_server::{SourceConnection, command};
use super::value_pages::{PageStart, REQUEST_BYTES, SourcePage, SourceType, request_bytes};
use crate::exit;

const SCRIPT: &str = include_str!("copy_key.lua");
/// Attempts to read a key that changes.
const READ_ATTEMPTS: usize = 3;
/// The staging key of an interrupted import expires.
const STAGING_TTL_MS: i64 = 10 * 60 * 1_000;

#[derive(Debug)]
pub(super) enum KeyResult {
    Copied,
    Present,
    Gone,
    /// With the reason.
    Failed(String),
}

#[derive(Debug)]
pub(super) struct KeyCopier {
    client: Client,
    replace: bool,
    /// For each slot, a number that is a hash tag of it.
    tags: Vec<u32>,
}

impl KeyCopier {
    pub fn new(client: Client, replace: bool) -> Self {
        let (mut tags, mut missing, mut number) = (vec![0; usize::from(SLOTS)], SLOTS, 0_u32);
        while missing > 0 {
            number += 1;
            let tag = &mut tags[usize::from(slot_of(number.to_string().as_bytes()).0)];
            missing -= u16::from(std::mem::replace(tag, number) == 0);
        }
        KeyCopier { client, replace, tags }
    }

    /// # Errors
    /// If the import cannot go on. A problem of this key alone is a result.
    pub async fn copy(
        &self,
        source: &mut SourceConnection,
        database: u32,
        key: &Bytes,
    ) -> anyhow::Result<KeyResult> {
        let tag = self.tags[usize::from(slot_of(key).0)];
        for _ in 0..READ_ATTEMPTS {
            let staging = format!("raftcache-import:{{{tag}}}:{:016x}", rand::random::<u64>());
            let mut copy = StagedCopy { copier: self, database, key, staging, is_staged: false };
            let result = match copy.attempt(source).await {
                Err(error) if ends_import(&error) => return Err(error),
                Err(error) => Some(KeyResult::Failed(format!("{error:#}"))),
                Ok(result) => result,
            };
            if copy.is_staged {
                copy.send(&[command!["DEL"]], None).await?;
            }
            if let Some(result) = result {
                return Ok(result);
            }
        }
        Ok(KeyResult::Failed(format!("it changed during each of {READ_ATTEMPTS} reads")))
    }
}

fn ends_import(error: &anyhow::Error) -> bool {
    const OF_ONE_KEY: [&str; 3] = ["invalid_argument", "too_large", "script_stopped"];
    let of_cluster = error.downcast_ref::<client::Error>();
    error.is::<exit::Error>()
        || of_cluster.is_some_and(|error| !OF_ONE_KEY.contains(&error.reason.as_str()))
}

/// One attempt to copy a key.
struct StagedCopy<'a> {
    copier: &'a KeyCopier,
    database: u32,
    key: &'a Bytes,
    staging: String,
    /// The staging key may exist.
    is_staged: bool,
}

impl StagedCopy<'_> {
    /// `None` if the key changed while it was read.
    async fn attempt(
        &mut self,
        source: &mut SourceConnection,
    ) -> anyhow::Result<Option<KeyResult>> {
        let key = self.key;
        ensure!(Database::new(self.database).is_some(), "the last database is {}", DATABASES - 1);
        ensure!(!key.is_empty(), "an empty key is not supported");
        ensure!(
            key.len() <= KEY_BYTES_MAX,
            "the key has {} bytes, at most {KEY_BYTES_MAX}",
            key.len()
        );
        let found = source.ask_all(&[command!["UNWATCH"], command!["TYPE", key]]).await?;
        let Some(kind) = SourceType::of(&found)? else { return Ok(Some(KeyResult::Gone)) };
        let mut start = PageStart::default();
        // A value of one page is read atomically, however often it changes.
        let Some(mut page) = source.page(key, kind, &start).await? else { return Ok(None) };
        if page.next.is_some() {
            source.ask(command!["WATCH", key]).await?;
            loop {
                let Some(read) = source.watched_page(key, kind, &start).await? else {
                    return Ok(None);
                };
                page = read;
                let Some(next) = page.next.take() else { break };
                if !self.write(&page.writes, None).await? {
                    return Ok(Some(KeyResult::Present));
                }
                start = next;
            }
            let check = [command!["MULTI"], command!["TYPE", key], command!["EXEC"]];
            if source.ask_all(&check).await? == BytesFrame::Null {
                return Ok(None);
            }
        }
        if !self.write(&page.writes, Some((kind, &page))).await? {
            return Ok(Some(KeyResult::Present));
        }
        ensure!(!page.has_consumer_groups, "its entries were copied, but not its consumer groups");
        Ok(Some(KeyResult::Copied))
    }

    /// As `send`, in requests of bounded size.
    async fn write(
        &mut self,
        writes: &[Vec<Bytes>],
        last: Option<(SourceType, &SourcePage)>,
    ) -> anyhow::Result<bool> {
        let (mut first, mut bytes) = (0, 0);
        for (at, write) in writes.iter().enumerate() {
            let size = request_bytes(write);
            bytes += size;
            if bytes > REQUEST_BYTES && at > first {
                if !self.send(&writes[first..at], None).await? {
                    return Ok(false);
                }
                (first, bytes) = (at, size);
            }
        }
        self.send(&writes[first..], last).await
    }

    /// Writes to the staging key, and renames it after the `last` page. False if the key exists and is kept.
    async fn send(
        &mut self,
        writes: &[Vec<Bytes>],
        last: Option<(SourceType, &SourcePage)>,
    ) -> anyhow::Result<bool> {
        let (ttl_ms, length_command, length) = match last {
            Some((kind, page)) => (page.ttl_ms, kind.length_command(), page.length),
            None => (STAGING_TTL_MS, "", 0),
        };
        let mut args = command!["EVAL", SCRIPT, "2", self.staging, self.key];
        args.extend(command![self.database.to_string(), self.copier.replace.to_string()]);
        args.extend(command![ttl_ms.to_string(), length_command, length.to_string()]);
        for write in writes {
            args.push((write.len() - 1).to_string().into());
            args.extend_from_slice(write);
        }
        let bytes = request_bytes(&args);
        let is_written = match Box::pin(self.copier.client.call(args)).await {
            Ok(CallReply::Integer(written)) => written == 1,
            Ok(CallReply::Error(error)) => bail!("the cluster answers {error}"),
            Ok(other) => bail!("the cluster answers {other:?}"),
            // gRPC refuses an oversized message without a reason of ours. That must not end the whole import.
            Err(error) if bytes > TRANSACTION_BYTES_MAX && error.reason == "bad_answer" => {
                bail!("an element takes {bytes} bytes: {error}")
            }
            Err(error) => return Err(error.into()),
        };
        self.is_staged = is_written && last.is_none();
        Ok(is_written)
    }
}
