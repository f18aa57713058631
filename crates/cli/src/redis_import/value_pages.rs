//! Reads a value of the source in pages, with ordinary commands.

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use raftcache_core::collection::{Collection, StreamMeta};
use raftcache_core::rdb::RdbType;
use raftcache_core::types::double::parse_double;
use raftcache_core::types::limits::FLAT_VALUE_BYTES_MAX;
use raftcache_core::types::{CollectionType, RequestLimits};
use redis::Value;

use super::consumer_groups::{SourceGroups, count, stream_id};
use super::imported_key::{ANY_SEED, ImportedValue, check_size};
use super::key_reader::{KeyRead, KeyReader};
use crate::redis_server::connection::{
    UNEXPECTED, array, bulk, bulks, command, field, integer, scan_step,
};

const PAGE_ELEMENTS: usize = 512;
const PRODUCERS_LOST: &str = "everything but the ids of its idempotent producers can be copied";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SourceType {
    String,
    Hash,
    List,
    Set,
    SortedSet,
    Stream,
}

impl SourceType {
    /// Parses the reply of `TYPE`; `None` if the key is absent.
    fn of(reply: &Value) -> anyhow::Result<Option<Self>> {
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

    fn collection_type(self) -> Option<CollectionType> {
        Some(match self {
            SourceType::String => return None,
            SourceType::Hash => CollectionType::Hash,
            SourceType::List => CollectionType::List,
            SourceType::Set => CollectionType::Set,
            SourceType::SortedSet => CollectionType::SortedSet,
            SourceType::Stream => CollectionType::Stream,
        })
    }

    /// Bytes of a string, or elements of a collection.
    fn page_length(self) -> usize {
        if self == SourceType::String { FLAT_VALUE_BYTES_MAX } else { PAGE_ELEMENTS }
    }

    fn length_command(self) -> &'static str {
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
struct PageStart {
    rank: usize,
    /// A scan's cursor, or a stream id.
    cursor: Option<Bytes>,
}

/// Some elements of a value, and facts of the whole value at the same moment.
#[derive(Debug)]
struct SourcePage {
    elements: Value,
    /// `None` for the last page.
    next: Option<PageStart>,
    deadline_ms: Option<u64>,
    length: i64,
    /// The reply of `XINFO STREAM`; empty for other types.
    info: Vec<Value>,
}

impl SourcePage {
    fn has_groups(&self) -> bool {
        matches!(field(&self.info, "groups"), Some(Value::Int(1..)))
    }

    /// The result of a read that ends with this page. `None` if elements are missing.
    fn finish(&self, value: Option<Collection>, string: Vec<u8>) -> Option<KeyRead> {
        let length = value.as_ref().map_or(string.len(), |value| value.view().len());
        // `HLEN` counts expired fields until they are reclaimed.
        let is_hash = value.as_ref().is_some_and(|value| value.view().hash().is_some());
        let has_producers = matches!(field(&self.info, "iids-tracked"), Some(Value::Int(1..)));
        let value = match value {
            Some(value) => {
                ImportedValue::Collection(value, has_producers.then(|| PRODUCERS_LOST.to_owned()))
            }
            None => ImportedValue::String(string.into()),
        };
        (is_hash || length as i64 == self.length).then_some(KeyRead::Found(value, self.deadline_ms))
    }
}

impl KeyReader {
    /// `None` if the key changed while it was read. A value of one page is read atomically, however often it changes. A
    /// longer one needs `WATCH`, and so gives `None` unless the read `is_alone` on the connection.
    pub async fn read_pages(&self, key: &Bytes, is_alone: bool) -> anyhow::Result<Option<KeyRead>> {
        let (mut connection, first) = (self.connection(), PageStart::default());
        let found = connection.ask(command!["TYPE", key]).await?;
        match &bulk(&found)?[..] {
            // Their size has no bound, so memory holds one at a time.
            b"ReJSON-RL" | b"MBbloom--" if !is_alone => return Ok(None),
            b"ReJSON-RL" => return self.read_module_value(key, RdbType::Json).await.map(Some),
            b"MBbloom--" => return self.read_module_value(key, RdbType::Bloom).await.map(Some),
            _ => {}
        }
        let Some(kind) = SourceType::of(&found)? else { return Ok(Some(KeyRead::Gone)) };
        let Some(page) = self.page(key, kind, &first, false).await? else { return Ok(None) };
        let (is_watched, has_groups) = (page.next.is_some(), page.has_groups());
        if is_watched && !is_alone {
            return Ok(None);
        }
        // The entries are read after the groups, so that no group is ahead of them.
        let mut value = match has_groups {
            true => Some(SourceGroups::read(self, key).await?),
            false => kind.collection_type().map(|of| Collection::new(of, ANY_SEED)),
        };
        if is_watched {
            connection.ask(command!["WATCH", key]).await?;
        }
        let mut read = match is_watched || has_groups {
            true => self.page(key, kind, &first, is_watched).await?,
            false => Some(page),
        };
        let mut string = Vec::new();
        // `WATCH` does not see a new group.
        while let Some(page) = read.filter(|page| page.has_groups() == has_groups) {
            if let Some(value) = &mut value {
                if !self.add_page(key, value, &page).await? {
                    break;
                }
                check_size(value.view().logical_bytes(), self.collection_bytes_max)?;
            } else {
                string.extend_from_slice(&bulk(&page.elements)?);
                check_size(string.len() as u64, RequestLimits::CEILING.value_bytes as u64)?;
            }
            read = match &page.next {
                Some(next) if is_watched => self.page(key, kind, next, true).await?,
                Some(_) => None,
                None => {
                    let check = [command!["MULTI"], command!["TYPE", key], command!["EXEC"]];
                    let has_changed = is_watched && connection.ask_all(&check).await? == Value::Nil;
                    return Ok(page.finish(value, string).filter(|_| !has_changed));
                }
            };
        }
        Ok(None)
    }

    /// Reads a page, in a transaction unless that would end a `WATCH`. `None` if the key no longer has this type.
    async fn page(
        &self,
        key: &Bytes,
        kind: SourceType,
        start: &PageStart,
        is_watched: bool,
    ) -> anyhow::Result<Option<SourcePage>> {
        let (mut connection, reads) = (self.connection(), reads(key, kind, start));
        let mut replies = if is_watched {
            connection.pipeline(&reads).await?
        } else {
            let commands = [vec![command!["MULTI"]], reads, vec![command!["EXEC"]]].concat();
            let Value::Array(replies) = connection.ask_all(&commands).await? else {
                bail!(UNEXPECTED)
            };
            replies
        };
        let [ttl, length, elements, info @ .., found] = &mut replies[..] else { bail!(UNEXPECTED) };
        let ttl_ms = integer(ttl)?;
        if SourceType::of(found)? != Some(kind) || ttl_ms < -1 {
            return Ok(None);
        }
        let (length, rank) = (integer(length)?, start.rank + kind.page_length());
        let has_more = (rank as i64) < length;
        let first_of = |reply: &Value| bulk(array(reply)?.first().context(UNEXPECTED)?);
        let by_cursor = |cursor| PageStart { rank, cursor: Some(cursor) };
        let next = match kind {
            SourceType::Hash | SourceType::Set => {
                Some(first_of(elements)?).filter(|cursor| cursor != "0").map(by_cursor)
            }
            SourceType::Stream => {
                let last =
                    array(elements)?.last().filter(|_| has_more).map(first_of).transpose()?;
                last.map(|id| by_cursor([b"(", &id[..]].concat().into()))
            }
            _ => has_more.then_some(PageStart { rank, cursor: None }),
        };
        let info = info.first().map(array).transpose()?.unwrap_or_default().to_vec();
        let (elements, deadline_ms) = (std::mem::take(elements), self.deadline_ms(ttl_ms));
        Ok(Some(SourcePage { elements, next, deadline_ms, length, info }))
    }

    /// False if the value has changed since the page was read.
    async fn add_page(
        &self,
        key: &Bytes,
        value: &mut Collection,
        page: &SourcePage,
    ) -> anyhow::Result<bool> {
        if let Some(mut list) = value.list_mut() {
            bulks(&page.elements)?.iter().for_each(|element| list.push_back(element));
        } else if let Some(mut sorted_set) = value.sorted_set_mut() {
            for pair in bulks(&page.elements)?.as_chunks::<2>().0 {
                sorted_set.insert(&pair[0], parse_double(&pair[1]).context(UNEXPECTED)?);
            }
        } else if let Some(mut set) = value.set_mut() {
            let (_, members) = scan_step(&page.elements)?;
            for member in &members {
                set.insert(member);
            }
            return self.members_persist(key, &members).await;
        } else if let Some(mut hash) = value.hash_mut() {
            let (_, pairs) = scan_step(&page.elements)?;
            let fields = Vec::from_iter(pairs.iter().step_by(2).cloned());
            let Some(ttls) = self.field_ttls(key, &fields).await? else { return Ok(false) };
            let now_ms = self.source_now_ms();
            for (pair, ttl_ms) in pairs.as_chunks::<2>().0.iter().zip(ttls) {
                hash.insert(&pair[0], &pair[1]);
                if let Some(ttl_ms) = ttl_ms {
                    hash.expire_after(&pair[0], now_ms, ttl_ms);
                }
            }
        } else if let Some(mut stream) = value.stream_mut() {
            for entry in array(&page.elements)? {
                let [id, fields] = array(entry)? else { bail!(UNEXPECTED) };
                ensure!(stream.append(stream_id(id)?, &bulks(fields)?), UNEXPECTED);
            }
            return Ok(page.next.is_some() || stream.set_meta(stream_meta(page)?));
        }
        Ok(true)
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

fn stream_meta(page: &SourcePage) -> anyhow::Result<StreamMeta> {
    let of = |name| field(&page.info, name);
    Ok(StreamMeta {
        last_id: stream_id(of("last-generated-id").context(UNEXPECTED)?)?,
        // Redis 6 has neither.
        entries_added: of("entries-added").map_or(Ok(page.length.unsigned_abs()), count)?,
        max_deleted_id: of("max-deleted-entry-id").map(stream_id).transpose()?.unwrap_or_default(),
    })
}
