//! Work and memory, counted in pages and bytes.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::*;
use crate::collection::element::Blob;
use crate::collection::leaf::Locator;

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
