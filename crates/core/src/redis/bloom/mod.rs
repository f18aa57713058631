//! Bloom filters: the `BF.*` commands of Redis 8, over [`crate::bloom`].

mod settings;
#[cfg(test)]
mod tests;

use bytes::Bytes;

use self::settings::{parse_insert, parse_reserve};
use super::call::{Db, View};
use super::cause::{Cause, causes};
use super::parse::{is, parse_i64, wrong_arity};
use super::row::access::{INSERT, LENGTH, READ, UPDATE};
use super::row::{ChangeProof, Row};
use crate::bloom::{
    BloomFilter, Error, FilterChain, FilterChanges, FilterSettings, HEADER_ITERATOR, Insertion,
};
use crate::collection::{CollectionRef, RecordsRef};
use crate::types::CallEffect::Writes;
use crate::types::CollectionType::Bloom;
use crate::types::{Level, RespValue};

const GROUP: &str = "bloom";
/// `BF.INFO` adds the sizes of Redis's structures to the bytes of the bits.
const INFO_CHAIN_BYTES: u64 = 32;
const INFO_LINK_BYTES: u64 = 64;
/// Scratch memory for the answer to one item.
const ANSWER_BYTES: usize = 48;
/// More items can add more blocks than an ordinary entry may allocate, and would then be hashed twice. A rule of level 5.
const ORDINARY_ITEMS_MAX: usize = 1280;

causes! {
    BF_RESERVE = 140, [("bf.reserve", b'd')], Del;
    BF_ADD = 141, [("bf.add", b'd')], Del;
    BF_LOADCHUNK = 142, [("bf.loadchunk", b'd')], Del;
}

#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
    Row::write("bf.reserve", -4, 740, Level::FOUR, reserve).flags(&["write", "denyoom", "fast"]).key(&[INSERT])
        .about(GROUP, "Create an empty Bloom filter").effect(Writes).cause(Cause::BF_RESERVE).proof(ChangeProof::Status)
        .note("Checks the [full size](modules.md#memory-of-a-filter), but takes the memory as items arrive. Refuses unknown options."),
    Row::write("bf.add", 3, 741, Level::FOUR, add).flags(&["write", "denyoom"]).key(&[INSERT])
        .about(GROUP, "Add an item to a Bloom filter").effect(Writes).cause(Cause::BF_ADD)
        .grows_by(usual_growth).proof(ChangeProof::Positive),
    Row::write("bf.madd", -3, 742, Level::FOUR, madd).flags(&["write", "denyoom"]).key(&[INSERT])
        .about(GROUP, "Add items to a Bloom filter").effect(Writes).cause(Cause::BF_ADD)
        .grows_by(usual_growth).note("Adds no item if a scaling filter cannot grow."),
    Row::write("bf.insert", -4, 743, Level::FOUR, insert).flags(&["write", "denyoom"]).key(&[INSERT])
        .about(GROUP, "Add items to a Bloom filter, with settings for a new one").effect(Writes).cause(Cause::BF_ADD)
        .grows_by(usual_growth).note("Adds no item if a scaling filter cannot grow. Options cannot be abbreviated."),
    Row::read("bf.exists", 3, 744, Level::FOUR, exists).flags(&["readonly", "fast"]).key(&[READ])
        .about(GROUP, "Test whether a Bloom filter may have an item"),
    Row::read("bf.mexists", -3, 745, Level::FOUR, mexists).flags(&["readonly", "fast"]).key(&[READ])
        .about(GROUP, "Test which items a Bloom filter may have"),
    Row::read("bf.card", 2, 746, Level::FOUR, card).flags(&["readonly", "fast"]).key(&[LENGTH])
        .about(GROUP, "Return the number of items that a Bloom filter took as new"),
    Row::read("bf.info", -2, 747, Level::FOUR, info).flags(&["readonly", "fast"]).key(&[READ])
        .about(GROUP, "Return the parameters of a Bloom filter"),
    Row::read("bf.scandump", 3, 748, Level::FOUR, scandump).flags(&["readonly"]).key(&[READ])
        .about(GROUP, "Return the next chunk of a Bloom filter").note("A chunk has at most 512 KiB."),
    Row::write("bf.loadchunk", 4, 749, Level::FOUR, loadchunk).flags(&["write", "denyoom"]).key(&[UPDATE])
        .about(GROUP, "Restore a chunk of a Bloom filter").effect(Writes).cause(Cause::BF_LOADCHUNK)
        .note("Takes the chunks [in order](modules.md#copy-a-filter), and clears no bit. The filter is unusable until the last one."),
];

/// Each hash of an item may add a block. This covers an error rate of 0.00001 in a command of 600 items, and the default
/// rate in one of `ORDINARY_ITEMS_MAX`. A command that adds more runs a second time, as a long entry.
fn usual_growth(args: &[Bytes]) -> u64 {
    6 * 1024 * args.len().min(600) as u64
}

#[cold]
fn failure(error: Error) -> RespValue {
    RespValue::error(format!("ERR {error}"))
}

fn not_found() -> RespValue {
    RespValue::error("ERR not found")
}

fn bad_data() -> RespValue {
    RespValue::error("ERR received bad data")
}

fn records<'a>(view: &'a dyn View, key: &[u8]) -> Result<Option<RecordsRef<'a>>, RespValue> {
    Ok(view.collection(key, Bloom)?.and_then(CollectionRef::records))
}

fn open<'a>(view: &dyn View, records: RecordsRef<'a>) -> Result<BloomFilter<'a>, RespValue> {
    let filter = BloomFilter::open(records).map_err(failure)?;
    view.charge_scan(0, filter.header_bytes())?;
    Ok(filter)
}

fn new_chain(settings: FilterSettings) -> Result<FilterChain, RespValue> {
    FilterChain::with_settings(settings)
        .map_err(|_| RespValue::error("ERR could not create filter"))
}

/// Checks all limits, then writes.
fn commit(db: &mut dyn Db, key: &[u8], changes: &FilterChanges<'_>) -> Result<(), RespValue> {
    if changes.is_empty() {
        db.touch(key);
        return Ok(());
    }
    if let Some(bytes) = changes.logical_bytes_max() {
        db.check_collection_bytes(key, bytes)?;
    }
    let held = records(db, key)?.or(CollectionRef::empty(Bloom).records()).unwrap_or_default();
    if let (count @ 1.., bytes) = changes.growth(held) {
        db.charge_lookups(count, bytes)?;
        db.reserve(key, held.collection().bytes_after_max(count, bytes), bytes)?;
    }
    db.update(key, Bloom, &mut |filter| {
        changes.apply(filter);
        true
    })
}

fn reserve(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let settings = parse_reserve(args)?;
    if records(db, &keys[0])?.is_some() {
        return Err(RespValue::error("ERR item exists"));
    }
    commit(db, &keys[0], &FilterChanges::create(&new_chain(settings)?))?;
    Ok(RespValue::OK)
}

/// Passes on the answer for each item. The first item that a non-scaling filter cannot take gets an error, and is the last.
fn add_items(
    db: &mut dyn Db,
    key: &[u8],
    settings: Option<FilterSettings>,
    items: &[Bytes],
    answer: &mut dyn FnMut(RespValue),
) -> Result<(), RespValue> {
    if items.len() > ORDINARY_ITEMS_MAX && db.shard_level().has_long_filter_adds() {
        db.require_long()?;
    }
    let view: &dyn View = db;
    let mut insertion = match records(view, key)? {
        Some(records) => Insertion::of(open(view, records)?, view.seed()),
        None => Insertion::of_new(&new_chain(settings.ok_or_else(not_found)?)?, view.seed()),
    };
    for item in items {
        let mut probes = 0;
        let charged = insertion.scratch_bytes();
        let result = insertion.add(item, &mut probes);
        view.charge_lookups(probes, 0)?;
        view.charge_scratch(insertion.scratch_bytes() - charged)?;
        match result {
            Ok(is_new) => answer(RespValue::Bool(is_new)),
            Err(Error::Full) => {
                answer(failure(Error::Full));
                break;
            }
            // Many clients overlook an error inside an array.
            Err(error) => return Err(failure(error)),
        }
    }
    let changes = insertion.finish();
    commit(db, key, &changes)
}

fn answers_for(view: &dyn View, items: &[Bytes]) -> Result<Vec<RespValue>, RespValue> {
    view.charge_reply(items.len(), 0)?;
    view.charge_scratch(items.len() * ANSWER_BYTES)?;
    Ok(Vec::with_capacity(items.len()))
}

fn add(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let mut reply = RespValue::Null;
    add_items(db, &keys[0], Some(FilterSettings::DEFAULT), args, &mut |answer| reply = answer)?;
    Ok(reply)
}

fn madd(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let mut answers = answers_for(db, args)?;
    add_items(db, &keys[0], Some(FilterSettings::DEFAULT), args, &mut |it| answers.push(it))?;
    Ok(RespValue::Array(answers))
}

fn insert(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let (settings, items) = parse_insert(args)?;
    let mut answers = answers_for(db, items)?;
    add_items(db, &keys[0], settings, items, &mut |it| answers.push(it))?;
    Ok(RespValue::Array(answers))
}

/// The filter that a look-up searches. A key of another type has no items, as in Redis.
fn searched<'a>(view: &'a dyn View, key: &[u8]) -> Result<Option<BloomFilter<'a>>, RespValue> {
    records(view, key).unwrap_or(None).map(|records| open(view, records)).transpose()
}

fn test_item(
    view: &dyn View,
    filter: Option<BloomFilter<'_>>,
    item: &[u8],
) -> Result<RespValue, RespValue> {
    let mut probes = 0;
    let found = filter.map_or(Ok(false), |filter| filter.probe(item, &mut probes));
    view.charge_lookups(probes, 0)?;
    found.map(RespValue::Bool).map_err(failure)
}

fn exists(view: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    test_item(view, searched(view, &keys[0])?, &args[0])
}

fn mexists(view: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let filter = searched(view, &keys[0])?;
    let mut answers = answers_for(view, args)?;
    for item in args {
        answers.push(test_item(view, filter, item)?);
    }
    Ok(RespValue::Array(answers))
}

fn chain_of(view: &dyn View, key: &[u8]) -> Result<Option<FilterChain>, RespValue> {
    records(view, key)?.map(|records| open(view, records)?.chain().map_err(failure)).transpose()
}

fn card(view: &dyn View, keys: &[Bytes], _: &[Bytes]) -> Result<RespValue, RespValue> {
    Ok(RespValue::Integer(chain_of(view, &keys[0])?.map_or(0, |chain| chain.items() as i64)))
}

fn info(view: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    if args.len() > 1 {
        return Err(wrong_arity("bf.info"));
    }
    let chain = chain_of(view, &keys[0])?.ok_or_else(not_found)?;
    let links = chain.links().len() as u64;
    let fields = [
        ("capacity", "Capacity", Some(chain.capacity())),
        ("size", "Size", Some(INFO_CHAIN_BYTES + links * INFO_LINK_BYTES + chain.bytes())),
        ("filters", "Number of filters", Some(links)),
        ("items", "Number of items inserted", Some(chain.items())),
        ("expansion", "Expansion rate", chain.is_scaling().then_some(chain.expansion().into())),
    ];
    let asked = fields.into_iter().filter(|(option, ..)| args.iter().all(|arg| is(arg, option)));
    let pairs = Vec::from_iter(asked.map(|(_, label, number)| {
        (RespValue::Simple(label), number.map_or(RespValue::Null, |n| RespValue::Integer(n as i64)))
    }));
    match &pairs[..] {
        [] => Err(RespValue::error("Invalid information value")),
        [(_, value)] => {
            Ok(RespValue::by_protocol(RespValue::Array(vec![value.clone()]), RespValue::Map(pairs)))
        }
        _ => Ok(RespValue::Map(pairs)),
    }
}

fn scandump(view: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let filter = open(view, records(view, &keys[0])?.ok_or_else(not_found)?)?;
    let iterator =
        parse_i64(&args[0]).map_err(|_| RespValue::error("Second argument must be numeric"))?;
    let chain = filter.chain().map_err(failure)?;
    let reply = |next, data| Ok(RespValue::Array(vec![RespValue::Integer(next), data]));
    if iterator == 0 {
        return reply(HEADER_ITERATOR, view.bulk(&chain.to_header())?);
    }
    let Some(range) = offset_of(iterator).and_then(|offset| chain.chunk_at(offset)) else {
        return reply(0, RespValue::Bulk(Bytes::new()));
    };
    let length = range.end - range.start;
    view.charge_reply(2, length as usize)?;
    let mut chunk = Vec::with_capacity(length as usize);
    filter.read(range, &mut chunk).map_err(failure)?;
    reply(iterator + length as i64, RespValue::Bulk(chunk.into()))
}

fn offset_of(iterator: i64) -> Option<u64> {
    iterator.checked_sub(HEADER_ITERATOR)?.try_into().ok()
}

fn loadchunk(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let iterator =
        parse_i64(&args[0]).map_err(|_| RespValue::error("ERR Second argument must be numeric"))?;
    let data = &args[1];
    let changes = match records(db, &keys[0])? {
        None if iterator == HEADER_ITERATOR => match FilterChain::from_header(data) {
            Ok(chain) => FilterChanges::begin_load(&chain),
            Err(Error::Damaged) => return Err(bad_data()),
            Err(error) => return Err(failure(error)),
        },
        None => return Err(not_found()),
        Some(_) if iterator < HEADER_ITERATOR.max(data.len() as i64) => return Err(bad_data()),
        Some(records) => {
            db.charge_scan(0, FilterChanges::load_work_bytes(records))?;
            let offset = offset_of(iterator - data.len() as i64).ok_or(Error::NoLink);
            offset.and_then(|offset| FilterChanges::load(records, offset, data)).map_err(failure)?
        }
    };
    commit(db, &keys[0], &changes)?;
    Ok(RespValue::OK)
}
