//! Work and memory, counted in elements, pages and bytes.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::*;
use crate::collection::element::Blob;
use crate::collection::leaf::Locator;
use crate::shard::machine::Machine;
use crate::shard::machine::tests::call_rows::{redis, timed_machine};
use crate::types::RespValue;

/// Each allocation of a page or a blob, as address and requested bytes.
fn allocations(value: &Large) -> BTreeSet<(usize, usize)> {
    let mut found = BTreeSet::new();
    for tree in subtrees(value) {
        let buffers = match &*tree.page {
            TreePage::Branch(children) => children.capacity() * size_of::<Tree>(),
            TreePage::Leaf(leaf) => {
                found.extend(leaf.blobs.iter().map(|b| (b.0.as_ptr().addr(), 16 + b.0.len())));
                leaf.data.capacity()
                    + leaf.locators.capacity() * size_of::<Locator>()
                    + leaf.blobs.capacity() * size_of::<Blob>()
            }
        };
        found.insert((Arc::as_ptr(&tree.page).addr(), 16 + size_of::<TreePage>() + buffers));
    }
    found
}

fn copied_bytes(old: &Large, new: &Large) -> usize {
    allocations(new).difference(&allocations(old)).map(|(_, bytes)| bytes).sum()
}

fn memory_percent(value: &Large) -> usize {
    let bytes: usize = allocations(value).iter().map(|(_, bytes)| bytes).sum();
    100 * bytes / value.logical_bytes() as usize
}

#[test]
fn a_write_beside_a_clone_copies_one_path_and_gives_a_short_patch() {
    for of in CollectionType::BASIC {
        // More elements than one page of a diff compares: a second page shows that shared subtrees were read.
        let len = if of == CollectionType::List { 100_000 } else { 10_000 };
        let mut value = filled(of, len, 20);
        let old = large(&value);
        add(&mut value, len, 20);
        value.remove_range(len / 2..len / 2 + 1);
        let new = large(&value);
        assert!(copied_bytes(&old, &new) < 20_000, "{of:?}");
        let patch: Vec<Bytes> = Large::diff(&old, &new, 4096).collect();
        assert!(patch.len() == 1 && patch[0].len() < 100, "{of:?}: {patch:?}");
        assert_eq!(absorb_all(old, patch.into_iter()), new);
    }
}

#[test]
fn a_write_without_a_clone_copies_nothing() {
    let mut value = filled(CollectionType::Hash, 2000, 0);
    let before = allocations(&large(&value));
    assert!(!value.hash_mut().unwrap().insert(b"5", b"w"));
    assert_eq!(allocations(&large(&value)), before);
}

#[test]
fn long_neighbours_are_neither_copied_nor_sent() {
    for of in CollectionType::BASIC {
        let mut value = filled(of, 4, 256 * 1024);
        add(&mut value, 4, 0);
        let old = large(&value);
        add(&mut value, 5, 0);
        if of == CollectionType::List {
            value.list_mut().unwrap().push_front(b"first");
            value.remove_range(2..3);
        }
        let new = large(&value);
        assert!(copied_bytes(&old, &new) < 2000, "{of:?}");
        assert!(Large::diff(&old, &new, 4096).map(|page| page.len()).sum::<usize>() < 100);
        assert!(new.pages(4096).all(|page| page.len() <= 256 * 1024 + 128));
        assert!(verify_all(&new).unwrap() >= 3, "a step ends after one long element");
    }
}

#[test]
fn logical_bytes_follow_memory_also_after_scattered_removals() {
    for of in CollectionType::BASIC {
        for bytes in [4, 20, 100, 400] {
            let mut value = filled(of, 3000, bytes);
            let full = memory_percent(&large(&value));
            for rank in 0..300 {
                value.remove_range(rank..rank + 9);
            }
            let thinned = memory_percent(&large(&value));
            let figures = format!("{of:?} of {bytes} bytes: {full}%, then {thinned}%");
            assert!((75..=110).contains(&full) && (75..=135).contains(&thinned), "{figures}");
            let trees = 1 + usize::from(of == CollectionType::SortedSet);
            assert!(subtrees(&large(&value)).len() <= trees * 20, "underfull pages merge");
        }
    }
}

#[test]
fn a_write_to_a_side_tree_or_its_clock_copies_one_path_and_gives_a_short_patch() {
    let mut value = side_trees::with_side(CollectionType::Stream, 70_000);
    let old = large(&value);
    value.side_mut().put(b"new", b"v");
    value.side_mut().remove_range(30_000..30_010);
    let new = large(&value).with_clock(|clock| clock.delayed(1));
    assert!(copied_bytes(&old, &new) < 20_000 && (75..=110).contains(&memory_percent(&new)));
    let patch: Vec<Bytes> = Large::diff(&old, &new, 4096).collect();
    assert!(patch.len() == 1 && patch[0].len() < 100, "{patch:?}");
    assert_eq!(absorb_all(old, patch.into_iter()), new);
}

/// The elements that a command unpacks or hashes.
fn visits(machine: &mut Machine, line: &str) -> usize {
    let before = VISITS.get();
    let reply = redis(machine, line);
    assert!(!matches!(reply, RespValue::Error(_)), "{line}: {reply:?}");
    VISITS.get() - before
}

/// One word for each number, separated by spaces.
fn words(count: usize, word: impl Fn(usize) -> String) -> String {
    Vec::from_iter((0..count).map(word)).join(" ")
}

#[test]
fn a_command_on_many_elements_of_a_small_value_does_not_read_it_for_each() {
    const LEN: usize = 500;
    let mut machine = timed_machine(64 << 20);
    let members = words(LEN, |n| (n * 7 % LEN).to_string());
    redis(&mut machine, &format!("hset h {}", words(LEN, |n| format!("{n} v"))));
    redis(&mut machine, &format!("zadd z {}", words(128, |n| format!("{n} {n}"))));
    let lines: [&str; 11] = [
        &format!("sadd s {members}"),
        &format!("smismember s {members}"),
        "srandmember s -500",
        "hrandfield h -500",
        "zrandmember z -500",
        "sunionstore t s",
        "sinterstore t t s",
        "zintercard 2 s t",
        "zdiff 2 s t",
        "spop t 499",
        &format!("srem s {members}"),
    ];
    for line in lines {
        let visits = visits(&mut machine, line);
        assert!((LEN..32 * LEN).contains(&visits), "{line:.20}: {visits}");
    }
}

#[test]
fn lrem_hashes_a_list_once_however_scattered_its_matches_are() {
    const LEN: usize = 1_000;
    let mut machine = timed_machine(64 << 20);
    redis(&mut machine, &format!("rpush l {}", words(LEN, |n| (n % 2).to_string())));
    let visits = visits(&mut machine, "lrem l 0 1");
    assert!((1..=LEN).contains(&visits), "{visits}");
    assert_eq!(redis(&mut machine, "llen l"), RespValue::Integer(500));
}

#[test]
fn a_question_about_a_key_reads_no_element() {
    let mut machine = timed_machine(64 << 20);
    redis(&mut machine, &format!("sadd s {}", words(500, |n| n.to_string())));
    redis(&mut machine, &format!("hset h {}", words(500, |n| format!("{n} v"))));
    redis(&mut machine, &format!("zadd z {}", words(100, |n| format!("{n} {n}"))));
    for (key, encoding) in [("s", "intset"), ("h", "listpack"), ("z", "listpack")] {
        for command in ["exists", "ttl", "type", "memory usage"] {
            assert_eq!(visits(&mut machine, &format!("{command} {key}")), 0, "{command} {key}");
        }
        let reply = redis(&mut machine, &format!("object encoding {key}"));
        assert_eq!(reply, RespValue::text(encoding));
    }
}

#[test]
fn a_renamed_tree_leaves_nothing_to_free() {
    let mut machine = timed_machine(64 << 20);
    redis(&mut machine, &format!("rpush a {}", words(1_000, |n| format!("{n:0300}"))));
    for line in ["rename a b", "renamenx b c", "copy c d", "move d 1"] {
        assert_eq!(visits(&mut machine, line), 0, "{line}");
        assert!(machine.take_garbage().is_empty(), "{line}");
    }
    redis(&mut machine, "set e v");
    redis(&mut machine, "rename e c");
    assert!(!machine.take_garbage().is_empty(), "a replaced tree is freed outside apply");
}

#[test]
fn a_stored_union_searches_for_no_member_and_equals_single_writes() {
    let mut machine = timed_machine(64 << 20);
    redis(&mut machine, &format!("sadd a {}", words(600, |n| n.to_string())));
    redis(&mut machine, &format!("sadd b {}", words(600, |n| (n + 400).to_string())));
    let before = SEARCHES.get();
    assert_eq!(redis(&mut machine, "sunionstore c a b"), RespValue::Integer(1_000));
    assert_eq!(SEARCHES.get(), before);
    for (len, bytes) in [(0, 0), (512, 0), (512, 20), (513, 0), (700, 300)] {
        let written = filled(CollectionType::Set, len, bytes);
        let members = contents(written.view()).into_iter().rev().map(|(member, _)| member);
        let built = Collection::of_members(members.collect(), SEED);
        assert_eq!(contents(built.view()), contents(written.view()));
        assert_eq!(format!("{:?}", built.view()), format!("{:?}", written.view()));
        assert_eq!(built.view().logical_bytes(), written.view().logical_bytes());
        Mirror::default().check(&built);
    }
}

#[test]
fn a_wide_range_leaves_a_sorted_set_without_a_search_for_each_member() {
    for (bytes, ranks) in [(0, 100..225), (0, 0..499), (100, 300..600), (100, 1..999)] {
        let mut swept = filled(CollectionType::SortedSet, 1_000, bytes);
        let (mut single, mut mirror) = (swept.clone(), Mirror::default());
        mirror.check(&swept);
        let before = SEARCHES.get();
        swept.remove_range(ranks.clone());
        assert_eq!(SEARCHES.get(), before, "{ranks:?}");
        for rank in ranks.rev() {
            single.remove_range(rank..rank + 1);
        }
        assert_eq!(large(&swept), large(&single));
        assert_eq!(swept.view().logical_bytes(), single.view().logical_bytes());
        mirror.check(&swept);
    }
}
