//! Encodes a value as a payload of `RESTORE`, or as the commands that build it.

use std::convert::Infallible;
use std::iter::{from_fn, once, successors};

use bytes::Bytes;
use raftcache_core::bloom::{BloomFilter, HEADER_ITERATOR};
use raftcache_core::collection::{RecordsRef, StreamRef, StringValue};
use raftcache_core::rdb::{self, RdbClock, RdbDialect, RdbWriter, document_text};
use raftcache_core::types::CollectionType;
use raftcache_core::types::double::DoubleText;
use raftcache_json::{Kind, Node, Unlimited};

use crate::cluster_snapshot::SnapshotKey;
use crate::redis_server::connection::command;

/// A command or a pipeline ends at either limit. The bytes are the least that `proto-max-bulk-len` can be.
const PAGE_WORDS: usize = 8_192;
const PAGE_BYTES: usize = 1 << 20;
/// The nested arrays and objects that RedisJSON holds.
const REDIS_DEPTH_MAX: usize = 127;

type RedisCommands<'a> = Box<dyn Iterator<Item = Vec<Bytes>> + 'a>;

/// The key's type, if a server needs a module for it.
pub(super) fn module_type(key: &SnapshotKey) -> Option<CollectionType> {
    Some(key.entry.view().collection()?.collection_type()).filter(|of| of.is_record_map())
}

/// Whether the key is a document that RedisJSON refuses. Call it after `payload`, which reports a damaged document.
pub(super) fn is_too_deep_for_redis(key: &SnapshotKey) -> bool {
    let value = key.entry.view().collection();
    let document = value.filter(|value| value.collection_type() == CollectionType::Json);
    document.and_then(|value| value.records()).is_some_and(|records| {
        Node::root(&records, &Unlimited).is_ok_and(|root| is_deeper(root, REDIS_DEPTH_MAX))
    })
}

fn is_deeper(node: Node<'_>, levels: usize) -> bool {
    matches!(node.kind(), Kind::Array | Kind::Object)
        && (levels == 0 || node.children(0).flatten().any(|child| is_deeper(child, levels - 1)))
}

/// About the size of the key's payload. A filter does not store the bits that no item has reached.
pub(super) fn payload_bytes(key: &SnapshotKey) -> u64 {
    let value = key.entry.view().collection();
    let filter = value.filter(|value| value.collection_type() == CollectionType::Bloom);
    // `payload` reports a filter that cannot be read.
    let chain = filter.and_then(|value| BloomFilter::open(value.records()?).ok()?.chain().ok());
    chain.map_or(key.plain_bytes(), |chain| chain.bytes())
}

/// `None` for a stream that has no form that all versions read.
pub(super) fn payload(
    key: &SnapshotKey,
    dialect: RdbDialect,
) -> Result<Option<Vec<u8>>, rdb::Error> {
    let entry = key.entry.view();
    let mut writer = RdbWriter::<rdb::Error>::new(&|_| Ok(())).with_dialect(dialect);
    let layout = match entry.collection() {
        Some(collection) => writer.collection(collection, key.clock),
        None => writer.string(&entry.string_value()),
    }?;
    Ok((!writer.has_ambiguous_size()).then(|| writer.into_payload(layout)))
}

/// Whether this dialect leaves out TTLs of the key's fields.
pub(super) fn loses_field_ttls(key: &SnapshotKey, dialect: RdbDialect) -> bool {
    let deadlines = key.entry.view().field_deadlines().filter(|_| dialect == RdbDialect::Portable);
    deadlines.and_then(|all| all.first_after(key.clock.log_time_ms)).is_some()
}

/// Gathers commands into pipelines, or the words of elements into commands.
pub(super) fn pages(
    mut items: impl Iterator<Item = Vec<Bytes>>,
) -> impl Iterator<Item = Vec<Vec<Bytes>>> {
    from_fn(move || {
        let (mut page, mut words, mut bytes) = (Vec::new(), 0, 0);
        while words < PAGE_WORDS
            && bytes < PAGE_BYTES
            && let Some(item) = items.next()
        {
            words += item.len();
            bytes += item.iter().map(Bytes::len).sum::<usize>();
            page.push(item);
        }
        (!page.is_empty()).then_some(page)
    })
}

/// The commands that build a value, without its TTLs.
pub(super) struct ValueCommands<'a> {
    pub commands: RedisCommands<'a>,
    /// Answers `length` if the value is whole.
    pub length_command: &'static str,
    pub length: usize,
}

impl<'a> ValueCommands<'a> {
    /// The key `name` must be absent.
    pub fn new(key: &'a SnapshotKey, name: &'a [u8]) -> Result<Self, rdb::Error> {
        let entry = key.entry.view();
        let Some(value) = entry.collection() else {
            let commands = appends(entry.string_value(), name);
            return Ok(ValueCommands {
                commands,
                length_command: "STRLEN",
                length: entry.value_len(),
            });
        };
        // A document takes one command, and the chunks of a filter fail without their key.
        let mut length = if value.records().is_some() { 1 } else { value.len() };
        let (length_command, commands) = match value.collection_type() {
            CollectionType::List => {
                let elements = value.list().unwrap_or_default().iter();
                ("LLEN", additions("RPUSH", name, elements.map(|element| command![element])))
            }
            CollectionType::Set => {
                let members = value.set().unwrap_or_default().iter();
                ("SCARD", additions("SADD", name, members.map(|member| command![member])))
            }
            CollectionType::SortedSet => {
                let members = value.sorted_set().unwrap_or_default().iter();
                let pairs = members
                    .map(|(member, score)| command![DoubleText::new(score).as_bytes(), member]);
                ("ZCARD", additions("ZADD", name, pairs))
            }
            CollectionType::Hash => {
                let live = value.hash().unwrap_or_default().live_at(key.clock.log_time_ms);
                length = live.len();
                (
                    "HLEN",
                    additions("HSET", name, live.iter().map(|(field, text)| command![field, text])),
                )
            }
            CollectionType::Stream => {
                ("XLEN", stream(value.stream().unwrap_or_default(), key.clock, name))
            }
            CollectionType::Json => {
                ("EXISTS", document(value.records().unwrap_or_default(), name)?)
            }
            CollectionType::Bloom => ("EXISTS", filter(value.records().unwrap_or_default(), name)?),
        };
        Ok(ValueCommands { commands, length_command, length })
    }
}

fn document(records: RecordsRef<'_>, name: &[u8]) -> Result<RedisCommands<'static>, rdb::Error> {
    let mut set = command!["JSON.SET", name, "$"];
    set.push(document_text::<rdb::Error>(records, &|_| Ok(()))?.into());
    Ok(Box::new(once(set)))
}

/// Loads the chunks that `BF.SCANDUMP` would return, and holds one at a time.
fn filter<'a>(records: RecordsRef<'a>, name: &'a [u8]) -> Result<RedisCommands<'a>, rdb::Error> {
    let filter = BloomFilter::open(records)?;
    let chain = filter.chain()?;
    // A damaged filter fails before its first command is written.
    filter.check_blocks()?;
    let header = command!["BF.LOADCHUNK", name, HEADER_ITERATOR.to_string(), chain.to_header()];
    let ranges = successors(chain.chunk_at(0), move |last| chain.chunk_at(last.end));
    let chunks = ranges.map(move |range| {
        let iterator = HEADER_ITERATOR + range.end as i64;
        let mut bits = Vec::with_capacity((range.end - range.start) as usize);
        filter.read(range, &mut bits).expect("the blocks are checked, and the range is in a link");
        command!["BF.LOADCHUNK", name, iterator.to_string(), bits]
    });
    Ok(Box::new(once(header).chain(chunks)))
}

fn appends(string: StringValue, name: &[u8]) -> RedisCommands<'_> {
    Box::new((0..string.len().max(1)).step_by(PAGE_BYTES).map(move |start| {
        command!["APPEND", name, Vec::from_iter(string.slices(start..start + PAGE_BYTES)).concat()]
    }))
}

fn additions<'a>(
    verb: &'a str,
    name: &'a [u8],
    elements: impl Iterator<Item = Vec<Bytes>> + 'a,
) -> RedisCommands<'a> {
    Box::new(pages(elements).map(move |page| {
        let mut add = command![verb, name];
        add.extend(page.into_iter().flatten());
        add
    }))
}

fn stream<'a>(stream: StreamRef<'a>, clock: RdbClock, name: &'a [u8]) -> RedisCommands<'a> {
    // No other command sets a consumer's idle time, or makes a deleted entry pending.
    let mut writer = RdbWriter::<Infallible>::new(&|_| Ok(()));
    let Ok(layout) = writer.groups_only(stream, clock);
    let groups = command!["RESTORE", name, "0", writer.into_payload(layout), "REPLACE"];
    let entries = stream.iter().map(move |(id, pairs)| {
        let mut add = command!["XADD", name, id.to_string()];
        add.extend(pairs.map(Bytes::copy_from_slice));
        add
    });
    let meta = stream.meta();
    let mut counters = command!["XSETID", name, meta.last_id.to_string()];
    counters.extend(command!["ENTRIESADDED", meta.entries_added.to_string()]);
    counters.extend(command!["MAXDELETEDID", meta.max_deleted_id.to_string()]);
    let positions = stream.groups().map(move |group| {
        let last_id = group.position.last_id.to_string();
        let read = group.position.entries_read.map_or(-1, i128::from).to_string();
        command!["XGROUP", "SETID", name, group.name, last_id, "ENTRIESREAD", read]
    });
    Box::new(once(groups).chain(entries).chain([counters]).chain(positions))
}

/// The commands that set the TTLs of a hash's fields. Any other value has none.
pub(super) fn field_ttl_commands<'a>(key: &'a SnapshotKey, name: &'a [u8]) -> RedisCommands<'a> {
    let hash = key.entry.view().collection().and_then(|value| value.hash()).unwrap_or_default();
    let live = hash.live_at(key.clock.log_time_ms);
    Box::new(live.iter().filter_map(move |(field, _)| {
        let at_ms = key.clock.wall_ms.saturating_add(live.ttl_ms(field)?);
        Some(command!["HPEXPIREAT", name, at_ms.to_string(), "FIELDS", "1", field])
    }))
}

/// The command that gives the key `name` the TTL of `key`.
pub(super) fn ttl_command(key: &SnapshotKey, name: &[u8]) -> Vec<Bytes> {
    match key.expire_at_ms() {
        Some(at_ms) => command!["PEXPIREAT", name, at_ms.to_string()],
        None => command!["PERSIST", name],
    }
}
