//! "Published" values come from <https://redis.io/docs/latest/commands/bf.scandump/>, and from `tests/flow/test_overall.py`
//! in <https://github.com/RedisBloom/RedisBloom>.

use super::*;
use crate::collection::Collection;
use crate::types::CollectionType;

/// The manual's dump after `BF.RESERVE bf 0.1 10` and `BF.ADD bf item1`.
pub(crate) const PUBLISHED_HEADER: &[u8] = b"\x01\0\0\0\0\0\0\0\x01\0\0\0\x05\0\0\0\x02\0\0\0\
    \x08\0\0\0\0\0\0\0@\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x9a\x99\x99\x99\x99\x99\xa9?J\xf7\xd4\x9e\xde\xf0\x18@\
    \x05\0\0\0\n\0\0\0\0\0\0\0\0";
pub(crate) const PUBLISHED_BITS: &[u8] = b"\x01\x08\0\x80\0\x04 \0";

fn open(value: &Collection) -> BloomFilter<'_> {
    BloomFilter::open(value.view().records().unwrap()).unwrap()
}

/// Adds numbered items, seven to a command, and checks the predicted growth.
fn filled(chain: &FilterChain, prefix: &str, items: u64) -> Collection {
    let mut value = Collection::new(CollectionType::Bloom, 7);
    FilterChanges::create(chain).apply(&mut value);
    for numbers in Vec::from_iter(0..items).chunks(7) {
        let mut insertion = Insertion::of(open(&value), 7);
        for n in numbers {
            insertion.add(format!("{prefix}{n}").as_bytes(), &mut 0).unwrap();
        }
        let changes = insertion.finish();
        let predicted = match changes.growth(value.view().records().unwrap()) {
            (0, _) => value.view().logical_bytes(),
            (records, bytes) => value.view().bytes_after_max(records, bytes),
        };
        changes.apply(&mut value);
        assert!(value.view().logical_bytes() <= predicted);
    }
    assert!(value.view().logical_bytes() <= open(&value).chain().unwrap().logical_bytes());
    value
}

/// From `test_debug` and `test_expansion`. An item that is a false positive is not counted, so these depend on the hash.
#[test]
fn false_positives_and_links_are_the_published_ones() {
    let links = |rate, capacity, expansion, items| {
        let value = filled(&FilterChain::reserve(rate, capacity, expansion).unwrap(), "", items);
        let chain = open(&value).chain().unwrap();
        Vec::from_iter(chain.links().iter().map(|link| (link.bits, link.hashes, link.items)))
    };
    assert_eq!(
        links(0.01, 10, 2, 100),
        [(128, 8, 10), (256, 9, 20), (576, 10, 40), (1280, 11, 29)]
    );
    assert_eq!(
        links(0.001, 100, 2, 4000),
        [
            (1600, 11, 100),
            (3456, 12, 200),
            (7488, 13, 400),
            (16128, 14, 800),
            (34560, 15, 1600),
            (73728, 16, 897)
        ]
    );
    assert_eq!([1, 2, 4].map(|expansion| links(0.01, 4, expansion, 100).len()), [23, 5, 4]);
}

/// From `test_insert` and `test_issue178`.
#[test]
fn large_sizes_are_the_published_ones() {
    assert_eq!(FilterChain::reserve(0.001, 50_000, 2).unwrap().bytes(), 98_880);
    assert_eq!(
        FilterChain::reserve(0.000_001, 300_000_000, 2).unwrap().bytes(),
        1_132_420_232 - 96
    );
}

/// If a platform or a version of `libm` changes these, replicas differ (INV-3).
#[test]
fn sizing_and_records_are_golden() {
    let mut sizing = sha1_smol::Sha1::new();
    for n in 4..2_000 {
        sizing
            .update(&FilterChain::reserve(1.0 / (n * n) as f64, n * 1_000, 2).unwrap().to_header());
    }
    let value = filled(&FilterChain::reserve(0.01, 100, 2).unwrap(), "a longer item ", 1_000);
    let mut records = sha1_smol::Sha1::new();
    sorted_records(&value).iter().for_each(|(key, value)| records.update(&[*key, *value].concat()));
    assert_eq!(
        [sizing, records].map(|sum| sum.digest().to_string()[..8].to_owned()),
        ["8f3b5c7c", "48b7afad"]
    );
}

fn sorted_records(value: &Collection) -> Vec<(&[u8], &[u8])> {
    let mut records = Vec::from_iter(value.view().records().unwrap().iter());
    records.sort_unstable();
    records
}

#[test]
fn the_error_rate_holds_at_ten_times_the_first_capacity() {
    for (rate, capacity, trials) in
        [(0.1, 1_000, 20_000), (0.01, 100, 50_000), (0.01, 1_000, 50_000), (0.001, 1_000, 400_000)]
    {
        let value =
            filled(&FilterChain::reserve(rate, capacity, 2).unwrap(), "item:", 10 * capacity);
        let filter = open(&value);
        let has = |item: String| filter.contains(item.as_bytes()).unwrap();
        assert!((0..10 * capacity).all(|n| has(format!("item:{n}"))));
        let measured =
            (0..trials).filter(|n| has(format!("absent:{n}"))).count() as f64 / f64::from(trials);
        println!("asked {rate}, capacity {capacity}: {measured}");
        assert!(rate / 2.0 < measured && measured <= rate, "{measured} for {rate}");
    }
}

#[test]
fn a_built_filter_has_the_records_of_its_source() {
    for (capacity, items) in [(10, 0), (10, 900), (100_000, 20)] {
        let value = filled(&FilterChain::reserve(0.01, capacity, 2).unwrap(), "", items);
        let chain = open(&value).chain().unwrap();
        let mut all = Vec::new();
        open(&value).read(0..chain.bytes(), &mut all).unwrap();
        let mut rest = &all[..];
        let bits = Vec::from_iter(
            chain.links().iter().map(|link| rest.split_off(..link.bytes() as usize).unwrap()),
        );
        assert_eq!(sorted_records(&build(&chain, &bits, 9).unwrap()), sorted_records(&value));
        assert_eq!(build(&chain, &bits[1..], 9).err(), Some(Error::Damaged));
    }
}

#[test]
fn an_add_gives_a_small_patch() {
    use crate::collection::{CollectionRef, Large};
    let mut value = filled(&FilterChain::reserve(0.01, 1_000_000, 2).unwrap(), "", 2_000);
    let tree = |value: &Collection| match value.view() {
        CollectionRef::Large(tree) => tree.clone(),
        CollectionRef::Small(_) => panic!("still small"),
    };
    let before = tree(&value);
    let mut insertion = Insertion::of(open(&value), 7);
    assert_eq!(insertion.add(b"new", &mut 0), Ok(true));
    insertion.finish().apply(&mut value);
    let bytes: usize = Large::diff(&before, &tree(&value), 1 << 20).map(|page| page.len()).sum();
    assert!((240..2_048).contains(&bytes), "{bytes}");
}

#[test]
fn blocks_are_written_in_the_order_of_the_tree() {
    let value = filled(&FilterChain::reserve(0.01, 100_000, 2).unwrap(), "", 50);
    let keys = value.view().records().unwrap().iter().filter_map(|(key, _)| key.try_into().ok());
    let first_bit = |key| u64::from(u32::from_le_bytes(key)) * filter::BLOCK_BYTES as u64 * 8;
    let order = Vec::from_iter(keys.map(|key| changes::word_key(first_bit(key), 7)));
    assert!(order.len() > 200 && order.is_sorted());
}

#[test]
fn scaling_ends_at_each_limit() {
    for (rate, expansion, links) in [(0.01, 1, LINKS_MAX), (0.01, 32_768, 3), (2e-323, 1, 2)] {
        let first = FilterChain::reserve(rate, 1, expansion).ok();
        let last =
            std::iter::successors(first, |chain| chain.clone().scaled().ok()).last().unwrap();
        assert_eq!(last.links().len(), links);
        assert_eq!(FilterChain::from_header(&last.to_header()).as_ref(), Ok(&last));
        assert_eq!(last.scaled(), Err(Error::CannotScale));
    }
}

#[test]
fn damaged_records_give_errors() {
    let value = filled(&FilterChain::reserve(0.1, 2, 1).unwrap(), "", 4);
    let use_all = |key: &[u8], record: &[u8]| {
        let mut damaged = value.view().to_collection(7);
        damaged.records_mut().unwrap().put(key, record);
        let records = damaged.view().records().unwrap();
        let loaded = FilterChanges::load(records, 0, b"1").map(drop);
        let filter = BloomFilter::open(records)?;
        let read = filter.chain().and_then(|_| filter.read(0..8, &mut Vec::new()));
        let mut insertion = Insertion::of(filter, 7);
        insertion.add(b"new", &mut 0)?;
        insertion.finish().apply(&mut damaged);
        read.and(loaded)
    };
    for (key, record) in sorted_records(&value) {
        assert_eq!(use_all(key, record), Ok(()));
        for at in 0..record.len() {
            assert_eq!(use_all(key, &record[..at]), Err(Error::Damaged));
            for byte in [0, 0x7f, 0xff] {
                let result = use_all(key, &[&record[..at], &[byte], &record[at + 1..]].concat());
                // Any count and any bits are valid.
                assert!(result.is_ok() || key == b"h", "{key:?} at {at}");
            }
        }
    }
}
