//! Reads a value of the source in pages, and turns each page into the writes that rebuild it.

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use raftcache_core::types::limits::{FEED_PATCH_BYTES_MAX, VALUE_BYTES_MAX};
use redis_protocol::resp2::types::BytesFrame;

use super::source_server::{
    SourceConnection, UNEXPECTED, array, bulk, bulks, command, integer, scan_step,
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
            SourceType::String => (write_string(bulk(elements)?, start.rank)?, by_rank),
            SourceType::List => (add_all("RPUSH", &bulks(elements)?, 1), by_rank),
            SourceType::SortedSet => {
                let mut pairs = bulks(elements)?;
                pairs.chunks_mut(2).for_each(<[Bytes]>::reverse);
                (add_all("ZADD", &pairs, 2), by_rank)
            }
            SourceType::Set => {
                let (cursor, members) = scan_step(elements)?;
                (add_all("SADD", &members, 1), cursor.map(by_cursor))
            }
            SourceType::Hash => {
                let (cursor, pairs) = scan_step(elements)?;
                if self.has_field_expiry && !pairs.is_empty() {
                    let mut ask = command!["HTTL", key, "FIELDS", (pairs.len() / 2).to_string()];
                    ask.extend(pairs.iter().step_by(2).cloned());
                    if !fields_persist(&self.ask(ask).await?)? {
                        return Ok(None);
                    }
                }
                (add_all("HSET", &pairs, 2), cursor.map(by_cursor))
            }
            SourceType::Stream => {
                let info = array(info.first().context(UNEXPECTED)?)?;
                page.has_consumer_groups = field(info, "groups") != Some(&BytesFrame::Integer(0));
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

/// Checks the reply of `HTTL`, because a copied field never expires. False if a field is gone: it may have expired.
fn fields_persist(reply: &BytesFrame) -> anyhow::Result<bool> {
    let ttls: Vec<i64> = array(reply)?.iter().map(integer).collect::<Result<_, _>>()?;
    ensure!(ttls.iter().all(|ttl| *ttl < 0), "the expiry of hash fields is not supported");
    Ok(!ttls.is_empty() && ttls.iter().all(|ttl| *ttl == -1))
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
fn write_string(value: Bytes, offset: usize) -> anyhow::Result<Vec<Vec<Bytes>>> {
    if offset > 0 {
        // After a longer edit, a follower cluster would get the whole string again.
        let parts = value.chunks(FEED_PATCH_BYTES_MAX / 2);
        return Ok(parts.map(|part| command!["APPEND", part]).collect());
    }
    let is_hyperloglog = matches!(*value, [b'H', b'Y', b'L', b'L', 0 | 1, 0, 0, 0, ..]);
    ensure!(!is_hyperloglog, "HyperLogLog is not supported");
    Ok(vec![vec!["SET".into(), value]])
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

fn field<'a>(map: &'a [BytesFrame], name: &str) -> Option<&'a BytesFrame> {
    let mut pairs = map.chunks_exact(2);
    pairs.find(|pair| bulk(&pair[0]).is_ok_and(|found| found == name)).map(|pair| &pair[1])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_that_expired_after_its_read_is_not_copied() {
        let persist = |ttls: [i64; 2]| {
            fields_persist(&BytesFrame::Array(ttls.map(BytesFrame::Integer).into())).ok()
        };
        assert_eq!([[-1, -1], [-1, -2], [-2, 0]].map(persist), [Some(true), Some(false), None]);
    }
}
