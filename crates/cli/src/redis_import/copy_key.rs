//! Copies one key, whole or not at all: its value is built under a staging key of the same slot, and then renamed.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use raftcache_client::{self as client, CallReply, Client};
use raftcache_core::types::database::DATABASES;
use raftcache_core::types::ids::SLOTS;
use raftcache_core::types::limits::{DEADLINE_MS_MAX, KEY_BYTES_MAX, TRANSACTION_BYTES_MAX};
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{Database, Level};
use redis_protocol::resp2::types::BytesFrame;

use super::consumer_groups::SourceGroups;
use super::source_server::{SourceConnection, UNEXPECTED, array, bulk, command, integer};
use super::value_pages::{PageStart, REQUEST_BYTES, SourcePage, SourceType, request_bytes};
use crate::exit;

const SCRIPT: &str = include_str!("copy_key.lua");
const WALL_MS_SCRIPT: &str =
    "local time = redis.call('TIME') return time[1] * 1000 + time[2] / 1000";
pub(super) const NEEDS_UPGRADE: &str = "need level 3 (raftcache upgrade finish)";
/// Attempts to read a key that changes.
const READ_ATTEMPTS: usize = 3;
/// The staging key of an interrupted import expires.
const STAGING_TTL_MS: i64 = 10 * 60 * 1_000;

#[derive(PartialEq, Eq, Debug)]
pub(super) enum KeyResult {
    Copied,
    Present,
    Gone,
    /// With the reason.
    Failed(String),
}

#[derive(Debug)]
pub(super) struct KeyCopier {
    pub client: Client,
    pub replace: bool,
    pub has_level_three: bool,
    /// For each slot, a number that is a hash tag of it.
    tags: Vec<u32>,
}

impl KeyCopier {
    pub fn new(client: Client, replace: bool, level: Level) -> Self {
        let (mut tags, mut missing, mut number) = (vec![0; usize::from(SLOTS)], SLOTS, 0_u32);
        while missing > 0 {
            number += 1;
            let tag = &mut tags[usize::from(slot_of(number.to_string().as_bytes()).0)];
            missing -= u16::from(std::mem::replace(tag, number) == 0);
        }
        KeyCopier { client, replace, has_level_three: level >= Level::THREE, tags }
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
        for attempt in 0..=READ_ATTEMPTS {
            let staging = format!("raftcache-import:{{{tag}}}:{:016x}", rand::random::<u64>());
            let mut copy = StagedCopy {
                copier: self,
                database,
                key,
                staging,
                is_staged: false,
                has_field_ttls: false,
            };
            let result = if attempt < READ_ATTEMPTS {
                copy.attempt(source).await
            } else {
                copy.dump_hash(source).await
            };
            let result = match result {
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
        Ok(KeyResult::Failed(format!(
            "it changed during each of {READ_ATTEMPTS} reads, or its copy was evicted"
        )))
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
    /// The staging key has been written.
    is_staged: bool,
    /// Fields of the staging key may have expired, so its length proves nothing.
    has_field_ttls: bool,
}

/// How the last request checks the staging key, before it renames it.
#[derive(Clone, Copy)]
struct CopyEnd {
    ttl_ms: i64,
    length_command: &'static str,
    length: i64,
}

impl CopyEnd {
    fn of_any_length(ttl_ms: i64) -> Self {
        CopyEnd { ttl_ms, length_command: "EXISTS", length: 1 }
    }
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
        // A value of one page is read atomically, however often it changes.
        let Some(page) = source.page(key, kind, &PageStart::default()).await? else {
            return Ok(None);
        };
        let SourcePage { has_consumer_groups, has_producers, .. } = page;
        let result = match has_consumer_groups && self.copier.has_level_three {
            true => self.copy_with_groups(source).await?,
            false => self.copy_pages(source, kind, page).await?,
        };
        // Also for a key that is kept: it may come from an earlier run.
        if result.is_some() {
            ensure!(
                !has_consumer_groups || self.copier.has_level_three,
                "only its entries can be copied: consumer groups {NEEDS_UPGRADE}"
            );
            ensure!(
                !has_producers,
                "everything but the ids of its idempotent producers can be copied"
            );
        }
        Ok(result)
    }

    /// The entries are read after the groups, so that no group is ahead of them.
    async fn copy_with_groups(
        &mut self,
        source: &mut SourceConnection,
    ) -> anyhow::Result<Option<KeyResult>> {
        if self.send(&[], None).await? == Some(KeyResult::Present) {
            return Ok(Some(KeyResult::Present));
        }
        let groups = SourceGroups::read(source, self.key).await?;
        let wall_ms =
            call(&self.copier.client, command!["EVAL", WALL_MS_SCRIPT, "1", self.staging]).await?;
        self.restore(groups.into_payload(wall_ms.try_into()?))
            .await
            .context("its consumer groups")?;
        match source.page(self.key, SourceType::Stream, &PageStart::default()).await? {
            Some(page) => self.copy_pages(source, SourceType::Stream, page).await,
            None => Ok(None),
        }
    }

    /// Copies the value whose first page was read.
    async fn copy_pages(
        &mut self,
        source: &mut SourceConnection,
        kind: SourceType,
        mut page: SourcePage,
    ) -> anyhow::Result<Option<KeyResult>> {
        let (key, mut start, had_groups) =
            (self.key, PageStart::default(), page.has_consumer_groups);
        if page.next.is_some() {
            source.ask(command!["WATCH", key]).await?;
            loop {
                let Some(read) = source.watched_page(key, kind, &start).await? else {
                    return Ok(None);
                };
                page = read;
                let Some(next) = page.next.clone() else { break };
                match self.write(kind, &page).await? {
                    Some(KeyResult::Copied) => start = next,
                    other => return Ok(other),
                }
            }
            let check = [command!["MULTI"], command!["TYPE", key], command!["EXEC"]];
            // `WATCH` does not see a new group.
            if source.ask_all(&check).await? == BytesFrame::Null
                || page.has_consumer_groups != had_groups
            {
                return Ok(None);
            }
        }
        self.write(kind, &page).await
    }

    /// The last resort for a hash, whose fields expire even after all writers have stopped. `DUMP` reads it at once, but
    /// blocks the source meanwhile.
    async fn dump_hash(
        &mut self,
        source: &mut SourceConnection,
    ) -> anyhow::Result<Option<KeyResult>> {
        let key = self.key;
        let found = source.ask_all(&[command!["UNWATCH"], command!["TYPE", key]]).await?;
        let Some(kind) = SourceType::of(&found)? else { return Ok(Some(KeyResult::Gone)) };
        if kind != SourceType::Hash || !source.has_field_expiry || !self.copier.has_level_three {
            return Ok(None);
        }
        let reads =
            [command!["MULTI"], command!["PTTL", key], command!["DUMP", key], command!["EXEC"]];
        let replies = source.pipeline(&reads).await?;
        let read = array(replies.last().context(UNEXPECTED)?);
        let [ttl_ms, payload] = read.context("it changed during each read, and DUMP failed")?
        else {
            bail!(UNEXPECTED)
        };
        if *payload == BytesFrame::Null {
            return Ok(Some(KeyResult::Gone));
        }
        self.restore(bulk(payload)?).await?;
        self.send(&[], Some(CopyEnd::of_any_length(integer(ttl_ms)?))).await
    }

    /// Creates the staging key. A large value takes longer than a script may run, and a plain call has only database 0.
    async fn restore(&mut self, payload: Bytes) -> anyhow::Result<()> {
        let client = self.copier.client.within(Duration::from_millis(DEADLINE_MS_MAX));
        call(&client, command!["RESTORE", self.staging, STAGING_TTL_MS.to_string(), payload])
            .await?;
        self.is_staged = true;
        if self.database != 0 {
            call(&client, command!["MOVE", self.staging, self.database.to_string()]).await?;
        }
        Ok(())
    }

    /// Sends a page in requests of bounded size.
    async fn write(
        &mut self,
        kind: SourceType,
        page: &SourcePage,
    ) -> anyhow::Result<Option<KeyResult>> {
        if !self.copier.has_level_three {
            ensure!(!page.is_hyperloglog, "HyperLogLogs {NEEDS_UPGRADE}");
            ensure!(!page.has_field_ttls, "the TTLs of hash fields {NEEDS_UPGRADE}");
        }
        self.has_field_ttls |= page.has_field_ttls;
        let (mut first, mut bytes) = (0, 0);
        for (at, write) in page.writes.iter().enumerate() {
            let size = request_bytes(write);
            bytes += size;
            if bytes > REQUEST_BYTES && at > first {
                match self.send(&page.writes[first..at], None).await? {
                    Some(KeyResult::Copied) => (first, bytes) = (at, size),
                    other => return Ok(other),
                }
            }
        }
        let end = match self.has_field_ttls {
            true => CopyEnd::of_any_length(page.ttl_ms),
            false => CopyEnd {
                ttl_ms: page.ttl_ms,
                length_command: kind.length_command(),
                length: page.length,
            },
        };
        self.send(&page.writes[first..], page.next.is_none().then_some(end)).await
    }

    /// Writes to the staging key, and renames it at the `end`. `None` if it is incomplete.
    async fn send(
        &mut self,
        writes: &[Vec<Bytes>],
        end: Option<CopyEnd>,
    ) -> anyhow::Result<Option<KeyResult>> {
        let CopyEnd { ttl_ms, length_command, length } =
            end.unwrap_or(CopyEnd { ttl_ms: STAGING_TTL_MS, length_command: "", length: 0 });
        let mut args = command!["EVAL", SCRIPT, "2", self.staging, self.key];
        args.extend(command![self.database.to_string(), self.copier.replace.to_string()]);
        args.extend(command![ttl_ms.to_string(), length_command, length.to_string()]);
        args.push(self.is_staged.to_string().into());
        for write in writes {
            args.push((write.len() - 1).to_string().into());
            args.extend_from_slice(write);
        }
        let outcome = call(&self.copier.client, args).await?;
        // A page of a scan can be empty.
        self.is_staged = outcome == 1 && end.is_none() && (self.is_staged || !writes.is_empty());
        Ok(match outcome {
            1 => Some(KeyResult::Copied),
            0 => Some(KeyResult::Present),
            _ => None,
        })
    }
}

/// Runs a command that answers with a number, or with `OK` for 1.
async fn call(client: &Client, args: Vec<Bytes>) -> anyhow::Result<i64> {
    let bytes = request_bytes(&args);
    match Box::pin(client.call(args)).await {
        Ok(CallReply::Integer(number)) => Ok(number),
        Ok(CallReply::Status(_)) => Ok(1),
        Ok(CallReply::Error(error)) => bail!("the cluster answers {error}"),
        Ok(other) => bail!("the cluster answers {other:?}"),
        // gRPC refuses an oversized message without a reason of ours. That must not end the whole import.
        Err(error) if bytes > TRANSACTION_BYTES_MAX && error.reason == "bad_answer" => {
            bail!("an element takes {bytes} bytes: {error}")
        }
        Err(error) => Err(error.into()),
    }
}
