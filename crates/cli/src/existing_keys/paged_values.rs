//! Compares a stream or a filter of the cluster page by page, by the rules of `value_comparer`.

use anyhow::{Context as _, bail};
use bytes::Bytes;
use raftcache_client::CallReply;
use raftcache_client::CallReply::{Array, Integer, Value};
use raftcache_core::bloom::{BloomFilter, FilterChain, HEADER_ITERATOR};
use raftcache_core::collection::{GroupRef, RecordsRef, StreamId, StreamRef};

use super::saved_value::{PAGE_BYTES, PAGE_ELEMENTS};
use super::script_runner::{Refused, ScriptRunner, UNEXPECTED, items};
use super::value_comparer::{BITS_DIFFER, ONLY_IN_CLUSTER, filter_chains, named, unequal};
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

fn value(bytes: &[u8]) -> CallReply {
    Value(Bytes::copy_from_slice(bytes))
}

/// The entries of one page from this rank on, as `XRANGE` gives them.
fn entry_page(stream: StreamRef<'_>, start: usize) -> Vec<(StreamId, CallReply)> {
    let (mut page, mut bytes) = (Vec::new(), 0);
    for (id, fields) in stream.range(start..stream.len()).take(PAGE_ELEMENTS) {
        bytes += fields.clone().map(|field| field.len() + size_of::<CallReply>()).sum::<usize>();
        let fields = Array(fields.map(value).collect());
        page.push((id, Array(vec![Value(id.to_string().into()), fields])));
        if bytes >= PAGE_BYTES {
            break;
        }
    }
    page
}

/// Returns the first difference from a stream of the same length.
pub(super) async fn compare_stream(
    scripts: &ScriptRunner,
    key: &Bytes,
    stream: StreamRef<'_>,
) -> anyhow::Result<Option<String>> {
    let mut start = 0;
    while start < stream.len() {
        let page = entry_page(stream, start);
        let read = command!["XRANGE", page[0].0.to_string(), "+", "COUNT", page.len().to_string()];
        let found = scripts.read_page(key, read).await?;
        let compared = found.len().clamp(1, page.len());
        if let Some(at) = (0..compared).find(|at| found.get(*at) != Some(&page[*at].1)) {
            return Ok(Some(format!("entry {} differs", page[at].0)));
        }
        start += compared;
    }
    let state = items(scripts.read(STREAM_STATE, std::slice::from_ref(key), Vec::new()).await?)?;
    let [Value(last_id), groups @ ..] = &state[..] else { bail!(UNEXPECTED) };
    let difference = unequal_id("the last id", stream.meta().last_id, last_id)
        .or_else(|| unequal("the number of groups", stream.groups().len(), groups.len()));
    if difference.is_some() {
        return Ok(difference);
    }
    for row in groups {
        let Array(row) = row else { bail!(UNEXPECTED) };
        let [Value(name), state @ ..] = &row[..] else { bail!(UNEXPECTED) };
        let Some(group) = stream.group(name) else {
            return Ok(Some(format!("{} {ONLY_IN_CLUSTER}", named("group", name))));
        };
        let difference = match compare_group(group, state)? {
            None => compare_pending(scripts, key, group).await?,
            difference => difference,
        };
        if let Some(difference) = difference {
            return Ok(Some(format!("{}: {difference}", named("group", name))));
        }
    }
    Ok(None)
}

fn unequal_id(what: &str, saved: StreamId, live: &[u8]) -> Option<String> {
    unequal(what, saved.to_string(), String::from_utf8_lossy(live).into_owned())
}

fn compare_group(group: GroupRef<'_>, state: &[CallReply]) -> anyhow::Result<Option<String>> {
    let [Value(last_id), Integer(pending), Array(consumers)] = state else { bail!(UNEXPECTED) };
    let saved_pending = group.pending(StreamId::ALL).len() as i64;
    let surplus = consumers.iter().find_map(|consumer| match consumer {
        Value(name) if !name.is_empty() && group.consumer(name).is_none() => Some(name),
        _ => None,
    });
    Ok(unequal_id("the last delivered id", group.position.last_id, last_id)
        .or_else(|| unequal("the number of pending entries", saved_pending, *pending))
        .or_else(|| Some(format!("{} {ONLY_IN_CLUSTER}", named("consumer", surplus?)))))
}

/// For a group with as many pending entries.
async fn compare_pending(
    scripts: &ScriptRunner,
    key: &Bytes,
    group: GroupRef<'_>,
) -> anyhow::Result<Option<String>> {
    let (mut next, mut found) = (group.pending(StreamId::ALL).next(), Vec::new().into_iter());
    while let Some(entry) = next {
        let id = entry.id.to_string();
        if found.len() == 0 {
            let read = command!["XPENDING", group.name, id, "+", PAGE_ELEMENTS.to_string()];
            found = scripts.read_page(key, read).await?.into_iter();
        }
        let row = found.next().map(items).transpose()?.unwrap_or_default();
        let is_equal = matches!(&row[..], [Value(live_id), Value(owner), _idle, Integer(deliveries)]
            if live_id[..] == *id.as_bytes()
                && owner[..] == *group.consumer_name(entry.consumer)
                && deliveries.cast_unsigned() == entry.deliveries);
        if !is_equal {
            return Ok(Some(format!("pending entry {id} differs")));
        }
        next = entry.id.successor().and_then(|after| group.pending(after..=StreamId::MAX).next());
    }
    Ok(None)
}

/// Returns the first difference.
pub(super) async fn compare_filter(
    scripts: &ScriptRunner,
    key: &Bytes,
    records: RecordsRef<'_>,
) -> anyhow::Result<Option<String>> {
    let refused = |error: raftcache_core::bloom::Error| Refused(error.to_string());
    let filter = BloomFilter::open(records).map_err(refused)?;
    let chain = filter.chain().map_err(refused)?;
    let live = FilterChain::from_header(&dump_chunk(scripts, key, 0).await?).map_err(refused)?;
    if let Some(difference) = filter_chains(&chain, &live) {
        return Ok(Some(difference));
    }
    let mut offset = 0;
    while let Some(range) = chain.chunk_at(offset) {
        let live = dump_chunk(scripts, key, HEADER_ITERATOR + offset.cast_signed()).await?;
        let mut bits = Vec::new();
        offset = range.end;
        filter.read(range, &mut bits).map_err(refused)?;
        if bits[..] != live[..] {
            return Ok(Some(BITS_DIFFER.to_owned()));
        }
    }
    Ok(None)
}

async fn dump_chunk(scripts: &ScriptRunner, key: &Bytes, iterator: i64) -> anyhow::Result<Bytes> {
    let reply = scripts.read_key(key, command!["BF.SCANDUMP", iterator.to_string()]).await?;
    let Value(chunk) = items(reply)?.pop().context(UNEXPECTED)? else { bail!(UNEXPECTED) };
    Ok(chunk)
}
