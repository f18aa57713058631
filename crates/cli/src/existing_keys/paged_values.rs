//! Reads a collection in pages, from memory or from the cluster. So each rule that compares pages serves both.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};

use anyhow::{Context as _, bail};
use bytes::Bytes;
use raftcache_client::CallReply;
use raftcache_client::CallReply::{Array, Integer, Value};
use raftcache_core::bloom::{self, BloomFilter, FilterChain, HEADER_ITERATOR};
use raftcache_core::collection::{CollectionRef, GroupRef, StreamId, StreamRef};
use raftcache_core::types::CollectionType;
use raftcache_core::types::double::DoubleText;

use super::saved_value::{PAGE_BYTES, SavedElement};
use super::script_runner::{Refused, ScriptRunner, UNEXPECTED, items};
use crate::cluster_clock;
use crate::redis_server::connection::command;

/// `{last id, {name, last delivered id, pending entries, names of the consumers} for each group}`.
const STREAM_STATE: &str = "
local function field(map, name)
  for at = 1, #map, 2 do if map[at] == name then return map[at + 1] end end
end
local state = {field(redis.call('xinfo', 'stream', KEYS[1]), 'last-generated-id')}
for _, group in ipairs(redis.call('xinfo', 'groups', KEYS[1])) do
  local name, consumers = field(group, 'name'), {}
  for i, consumer in ipairs(redis.call('xinfo', 'consumers', KEYS[1], name)) do consumers[i] = field(consumer, 'name') end
  state[#state + 1] = {name, field(group, 'last-delivered-id'), field(group, 'pending'), consumers}
end
return state";

/// Each method needs a collection of its type. A page has at least one item unless none is left, and may have fewer than
/// were asked for.
#[derive(Clone, Copy)]
pub(crate) enum PagedValue<'a> {
    /// Its methods never wait.
    InMemory(CollectionRef<'a>),
    /// A key of the cluster. Each page is a request.
    Remote(&'a ScriptRunner, &'a Bytes),
}

#[derive(PartialEq)]
pub(super) enum StreamRow {
    /// The fields and their values.
    Entry(Vec<Bytes>),
    Pending {
        owner: Bytes,
        deliveries: u64,
    },
}

pub(super) struct GroupState {
    pub last_id: StreamId,
    pub has_pending: bool,
    pub consumers: BTreeSet<Bytes>,
}

impl PagedValue<'_> {
    /// Elements of a list, from this rank on.
    pub(super) async fn list_page(self, rank: usize, count: usize) -> anyhow::Result<Vec<Bytes>> {
        match self {
            Self::InMemory(value) => {
                let list = value.list().unwrap_or_default();
                let ranks = rank.min(list.len())..list.len().min(rank + count);
                Ok(list.range(ranks).map(Bytes::copy_from_slice).collect())
            }
            Self::Remote(scripts, key) => {
                let read = command!["LRANGE", rank.to_string(), (rank + count - 1).to_string()];
                strings(scripts.read_page(key, read).await?)
            }
        }
    }

    /// The counterparts of some elements, the first of which has this rank: a list's elements of the same ranks, or else the
    /// `SavedElement::value` of the same names.
    pub(super) async fn counterparts(
        self,
        of: CollectionType,
        rank: usize,
        elements: &[SavedElement],
    ) -> anyhow::Result<Vec<Option<Bytes>>> {
        let mut read = match of {
            CollectionType::List => {
                let page = self.list_page(rank, elements.len()).await?;
                return Ok(page.into_iter().map(Some).collect());
            }
            CollectionType::Set => command!["SMISMEMBER"],
            CollectionType::SortedSet => command!["ZMSCORE"],
            _ => command!["HMGET"],
        };
        match self {
            Self::InMemory(value) => {
                let now_ms = cluster_clock::now_ms();
                Ok(elements.iter().map(|element| value_of(value, &element.name, now_ms)).collect())
            }
            Self::Remote(scripts, key) => {
                read.extend(elements.iter().map(|element| element.name.clone()));
                let found = scripts.read_page(key, read).await?.into_iter();
                Ok(Vec::from_iter(found.map(|reply| match reply {
                    Value(value) => Some(value),
                    member => (member == Integer(1)).then(Bytes::new),
                })))
            }
        }
    }

    /// The entries of a stream from this id on, or the pending entries of its `group`.
    pub(super) async fn stream_page(
        self,
        group: Option<&Bytes>,
        first: StreamId,
        count: usize,
    ) -> anyhow::Result<Vec<(StreamId, StreamRow)>> {
        match self {
            Self::InMemory(value) => {
                let stream = value.stream().unwrap_or_default();
                Ok(match group.and_then(|name| stream.group(name)) {
                    Some(group) => pending_page(group, first, count),
                    None => entry_page(stream, first, count),
                })
            }
            Self::Remote(scripts, key) => {
                let read = match group {
                    Some(name) => {
                        command!["XPENDING", name, first.to_string(), "+", count.to_string()]
                    }
                    None => command!["XRANGE", first.to_string(), "+", "COUNT", count.to_string()],
                };
                scripts.read_page(key, read).await?.into_iter().map(parse_row).collect()
            }
        }
    }

    /// The last id of a stream, and its groups by name.
    pub(super) async fn stream_state(
        self,
    ) -> anyhow::Result<(StreamId, BTreeMap<Bytes, GroupState>)> {
        match self {
            Self::InMemory(value) => {
                let stream = value.stream().unwrap_or_default();
                Ok((stream.meta().last_id, stream.groups().map(group_state).collect()))
            }
            Self::Remote(scripts, key) => {
                let state = scripts.read(STREAM_STATE, std::slice::from_ref(key), Vec::new());
                let state = items(state.await?)?;
                let [Value(last_id), groups @ ..] = &state[..] else { bail!(UNEXPECTED) };
                Ok((parse_id(last_id)?, groups.iter().map(parse_group).collect::<Result<_, _>>()?))
            }
        }
    }

    pub(super) async fn filter_chain(self) -> anyhow::Result<FilterChain> {
        let chain = match self {
            Self::InMemory(value) => open_filter(value)?.chain(),
            Self::Remote(scripts, key) => {
                FilterChain::from_header(&dump_chunk(scripts, key, 0).await?)
            }
        };
        Ok(chain.map_err(refused)?)
    }

    /// The bits of a `FilterChain::chunk_at`.
    pub(super) async fn filter_bits(self, chunk: Range<u64>) -> anyhow::Result<Bytes> {
        match self {
            Self::InMemory(value) => {
                let mut bits = Vec::new();
                open_filter(value)?.read(chunk, &mut bits).map_err(refused)?;
                Ok(bits.into())
            }
            Self::Remote(scripts, key) => {
                dump_chunk(scripts, key, HEADER_ITERATOR + chunk.start.cast_signed()).await
            }
        }
    }
}

/// The `SavedElement::value` of a field or a member.
fn value_of(value: CollectionRef<'_>, name: &[u8], now_ms: u64) -> Option<Bytes> {
    if let Some(hash) = value.hash() {
        return hash.live_at(now_ms).get(name).map(Bytes::copy_from_slice);
    }
    if let Some(sorted_set) = value.sorted_set() {
        return Some(Bytes::copy_from_slice(DoubleText::new(sorted_set.score(name)?).as_bytes()));
    }
    value.set()?.contains(name).then(Bytes::new)
}

fn entry_page(stream: StreamRef<'_>, first: StreamId, count: usize) -> Vec<(StreamId, StreamRow)> {
    let (mut page, mut bytes) = (Vec::new(), 0);
    let ranks = stream.ranks_by_id(Bound::Included(first), Bound::Unbounded);
    for (id, fields) in stream.range(ranks).take(count) {
        bytes += fields.clone().map(|field| field.len() + size_of::<CallReply>()).sum::<usize>();
        page.push((id, StreamRow::Entry(fields.map(Bytes::copy_from_slice).collect())));
        if bytes >= PAGE_BYTES {
            break;
        }
    }
    page
}

fn pending_page(group: GroupRef<'_>, first: StreamId, count: usize) -> Vec<(StreamId, StreamRow)> {
    Vec::from_iter(group.pending(first..=StreamId::MAX).take(count).map(|entry| {
        let owner = Bytes::copy_from_slice(group.consumer_name(entry.consumer));
        (entry.id, StreamRow::Pending { owner, deliveries: entry.deliveries })
    }))
}

fn group_state(group: GroupRef<'_>) -> (Bytes, GroupState) {
    let state = GroupState {
        last_id: group.position.last_id,
        has_pending: group.pending(StreamId::ALL).next().is_some(),
        consumers: group
            .consumers()
            .map(|consumer| Bytes::copy_from_slice(consumer.name))
            .collect(),
    };
    (Bytes::copy_from_slice(group.name), state)
}

fn parse_row(reply: CallReply) -> anyhow::Result<(StreamId, StreamRow)> {
    match &mut items(reply)?[..] {
        [Value(id), Array(fields)] => {
            Ok((parse_id(id)?, StreamRow::Entry(strings(std::mem::take(fields))?)))
        }
        [Value(id), Value(owner), _idle, Integer(deliveries)] => {
            let (owner, deliveries) = (owner.clone(), deliveries.cast_unsigned());
            Ok((parse_id(id)?, StreamRow::Pending { owner, deliveries }))
        }
        _ => bail!(UNEXPECTED),
    }
}

fn parse_group(reply: &CallReply) -> anyhow::Result<(Bytes, GroupState)> {
    let Array(row) = reply else { bail!(UNEXPECTED) };
    let [Value(name), Value(last_id), Integer(pending), Array(consumers)] = &row[..] else {
        bail!(UNEXPECTED)
    };
    let (last_id, consumers) = (parse_id(last_id)?, strings(consumers.clone())?);
    Ok((name.clone(), GroupState { last_id, has_pending: *pending > 0, consumers }))
}

fn parse_id(text: &[u8]) -> anyhow::Result<StreamId> {
    let (ms, seq) = str::from_utf8(text)?.split_once('-').context(UNEXPECTED)?;
    Ok(StreamId { ms: ms.parse()?, seq: seq.parse()? })
}

fn strings<T: FromIterator<Bytes>>(replies: Vec<CallReply>) -> anyhow::Result<T> {
    let string = |reply| if let Value(string) = reply { Some(string) } else { None };
    replies.into_iter().map(string).collect::<Option<T>>().context(UNEXPECTED)
}

fn refused(error: bloom::Error) -> Refused {
    Refused(error.to_string())
}

fn open_filter(value: CollectionRef<'_>) -> anyhow::Result<BloomFilter<'_>> {
    Ok(BloomFilter::open(value.records().context("a filter has records")?).map_err(refused)?)
}

async fn dump_chunk(scripts: &ScriptRunner, key: &Bytes, iterator: i64) -> anyhow::Result<Bytes> {
    let reply = scripts.read_key(key, command!["BF.SCANDUMP", iterator.to_string()]).await?;
    let Value(chunk) = items(reply)?.pop().context(UNEXPECTED)? else { bail!(UNEXPECTED) };
    Ok(chunk)
}
