//! Reads a value of the source in pages, and turns each page into the writes that rebuild it.

use anyhow::{Context as _, bail};
use bytes::Bytes;
use raftcache_core::types::limits::{FEED_PATCH_BYTES_MAX, VALUE_BYTES_MAX};
use redis_protocol::resp2::types::BytesFrame;

use super::source_server::{
    SourceConnection, UNEXPECTED, array, bulk, bulks, command, field, integer, scan_step,
};

const PAGE_ELEMENTS: usize = 512;
/// Bytes of the writes in one request to the cluster, unless a single element has more.
pub(super) const REQUEST_BYTES: usize = 64 * 1024;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SourceType {
    String,
    Hash,
    List,
    Set,
    SortedSet,
    Stream,
}

impl SourceType {
    /// Parses the reply of `TYPE`; `None` if the key is absent.
    pub fn of(reply: &BytesFrame) -> anyhow::Result<Option<Self>> {
        Ok(Some(match bulk(reply)?.as_ref() {
            b"none" => return Ok(None),
            b"string" => SourceType::String,
            b"hash" => SourceType::Hash,
            b"list" => SourceType::List,
            b"set" => SourceType::Set,
            b"zset" => SourceType::SortedSet,
            b"stream" => SourceType::Stream,
            other => bail!("the type {} is not supported", other.escape_ascii()),
        }))
    }

    /// Bytes of a string, or elements of a collection.
    fn page_length(self) -> usize {
        if self == SourceType::String { VALUE_BYTES_MAX } else { PAGE_ELEMENTS }
    }

    pub fn length_command(self) -> &'static str {
        match self {
            SourceType::String => "STRLEN",
            SourceType::Hash => "HLEN",
            SourceType::List => "LLEN",
            SourceType::Set => "SCARD",
            SourceType::SortedSet => "ZCARD",
            SourceType::Stream => "XLEN",
        }
    }
}

/// Where a page starts.
#[derive(Clone, Debug, Default)]
pub(super) struct PageStart {
    rank: usize,
    /// A scan's cursor, or a stream id.
    cursor: Option<Bytes>,
}

/// Some elements of a value, and facts of the whole value at the same moment.
#[derive(Debug, Default)]
pub(super) struct SourcePage {
    /// Commands without their key.
    pub writes: Vec<Vec<Bytes>>,
    /// `None` for the last page.
    pub next: Option<PageStart>,
    /// -1 if the key does not expire.
    pub ttl_ms: i64,
    pub length: i64,
    pub has_consumer_groups: bool,
    /// The stream remembers ids of `XADD IDMP`.
    pub has_producers: bool,
    /// Some of this page's fields expire.
    pub has_field_ttls: bool,
    pub is_hyperloglog: bool,
}

impl SourceConnection {
    /// Reads a page in one transaction. `None` if the key no longer has this type, or has lost a field since.
    pub async fn page(
        &mut self,
        key: &Bytes,
        kind: SourceType,
        start: &PageStart,
    ) -> anyhow::Result<Option<SourcePage>> {
        let commands = [vec![command!["MULTI"]], reads(key, kind, start), vec![command!["EXEC"]]];
        let replies = self.ask_all(&commands.concat()).await?;
        self.parse_page(key, kind, start, array(&replies)?).await
    }

    /// As `page`, but outside a transaction, which would end the caller's `WATCH`.
    pub async fn watched_page(
        &mut self,
        key: &Bytes,
        kind: SourceType,
        start: &PageStart,
    ) -> anyhow::Result<Option<SourcePage>> {
        let replies = self.pipeline(&reads(key, kind, start)).await?;
        self.parse_page(key, kind, start, &replies).await
    }

    async fn parse_page(
        &mut self,
        key: &Bytes,
        kind: SourceType,
        start: &PageStart,
        replies: &[BytesFrame],
    ) -> anyhow::Result<Option<SourcePage>> {
        let [ttl, length, elements, info @ .., found] = replies else { bail!(UNEXPECTED) };
        let ttl_ms = integer(ttl)?;
        if SourceType::of(found)? != Some(kind) || ttl_ms < -1 {
            return Ok(None);
        }
        let mut page = SourcePage { ttl_ms, length: integer(length)?, ..SourcePage::default() };
        let rank = start.rank + kind.page_length();
        let by_rank = ((rank as i64) < page.length).then_some(PageStart { rank, cursor: None });
        let by_cursor = |cursor| PageStart { rank, cursor: Some(cursor) };
        (page.writes, page.next) = match kind {
            SourceType::String => {
                let value = bulk(elements)?;
                page.is_hyperloglog = start.rank == 0
                    && matches!(*value, [b'H', b'Y', b'L', b'L', 0 | 1, 0, 0, 0, ..]);
                (write_string(value, start.rank), by_rank)
            }
            SourceType::List => (add_all("RPUSH", &bulks(elements)?, 1), by_rank),
            SourceType::SortedSet => {
                let mut pairs = bulks(elements)?;
                pairs.chunks_mut(2).for_each(<[Bytes]>::reverse);
                (add_all("ZADD", &pairs, 2), by_rank)
            }
            SourceType::Set => {
                let (cursor, members) = scan_step(elements)?;
                if !self.members_persist(key, &members).await? {
                    return Ok(None);
                }
                (add_all("SADD", &members, 1), cursor.map(by_cursor))
            }
            SourceType::Hash => {
                let (cursor, pairs) = scan_step(elements)?;
                let fields = Vec::from_iter(pairs.iter().step_by(2).cloned());
                let Some(expiries) = self.field_expiries(key, &fields).await? else {
                    return Ok(None);
                };
                page.has_field_ttls = !expiries.is_empty();
                ([add_all("HSET", &pairs, 2), expiries].concat(), cursor.map(by_cursor))
            }
            SourceType::Stream => {
                let info = array(info.first().context(UNEXPECTED)?)?;
                page.has_consumer_groups = field(info, "groups") != Some(&BytesFrame::Integer(0));
                page.has_producers =
                    matches!(field(info, "iids-tracked"), Some(BytesFrame::Integer(1..)));
                let mut writes = add_entries(array(elements)?)?;
                let last = writes.last().filter(|_| by_rank.is_some());
                let next = last.map(|add| by_cursor([b"(", &add[1][..]].concat().into()));
                if next.is_none() {
                    writes.extend(finish_stream(info, page.length)?);
                }
                (writes, next)
            }
        };
        Ok(Some(page))
    }
}

fn reads(key: &Bytes, kind: SourceType, start: &PageStart) -> Vec<Vec<Bytes>> {
    let (first, last) = (start.rank.to_string(), (start.rank + kind.page_length() - 1).to_string());
    let (cursor, count) = (start.cursor.as_deref().unwrap_or(b"0"), PAGE_ELEMENTS.to_string());
    let elements = match kind {
        SourceType::String => command!["GETRANGE", key, first, last],
        SourceType::Hash => command!["HSCAN", key, cursor, "COUNT", count],
        SourceType::List => command!["LRANGE", key, first, last],
        SourceType::Set => command!["SSCAN", key, cursor, "COUNT", count],
        SourceType::SortedSet => command!["ZRANGE", key, first, last, "WITHSCORES"],
        SourceType::Stream => command!["XRANGE", key, cursor, "+", "COUNT", count],
    };
    let mut reads = vec![command!["PTTL", key], command![kind.length_command(), key], elements];
    reads.extend((kind == SourceType::Stream).then(|| command!["XINFO", "STREAM", key]));
    reads.push(command!["TYPE", key]);
    reads
}

/// The writes for the bytes of a string from `offset` on.
fn write_string(value: Bytes, offset: usize) -> Vec<Vec<Bytes>> {
    if offset > 0 {
        // After a longer edit, a follower cluster would get the whole string again.
        let parts = value.chunks(FEED_PATCH_BYTES_MAX / 2);
        return parts.map(|part| command!["APPEND", part]).collect();
    }
    vec![vec!["SET".into(), value]]
}

/// Bytes that some arguments take in a request, with their framing.
pub(super) fn request_bytes(args: &[Bytes]) -> usize {
    args.iter().map(|arg| arg.len() + 16).sum()
}

/// Commands that add elements of `width` arguments each.
fn add_all(name: &str, args: &[Bytes], width: usize) -> Vec<Vec<Bytes>> {
    let (mut writes, mut bytes) = (Vec::new(), 0);
    for element in args.chunks(width) {
        bytes += request_bytes(element);
        match writes.last_mut() {
            Some(write) if bytes <= REQUEST_BYTES => Vec::extend_from_slice(write, element),
            _ => {
                writes.push([&command![name][..], element].concat());
                bytes = request_bytes(element);
            }
        }
    }
    writes
}

fn add_entries(entries: &[BytesFrame]) -> anyhow::Result<Vec<Vec<Bytes>>> {
    let add = |entry| {
        let [id, fields] = array(entry)? else { bail!(UNEXPECTED) };
        Ok([command!["XADD", bulk(id)?], bulks(fields)?].concat())
    };
    entries.iter().map(add).collect()
}

/// Commands that create a stream if it is empty, and keep it from issuing an id again.
fn finish_stream(info: &[BytesFrame], length: i64) -> anyhow::Result<Vec<Vec<Bytes>>> {
    let last_id = bulk(field(info, "last-generated-id").context(UNEXPECTED)?)?;
    let mut set_id = command!["XSETID", last_id];
    // Redis 6 has neither.
    if let Some((added, deleted)) =
        field(info, "entries-added").zip(field(info, "max-deleted-entry-id"))
    {
        let added = integer(added)?.to_string();
        set_id.extend(command!["ENTRIESADDED", added, "MAXDELETEDID", bulk(deleted)?]);
    }
    let create = (length == 0).then(|| command!["XADD", "MAXLEN", "0", "0-1", "", ""]);
    Ok(create.into_iter().chain([set_id]).collect())
}
