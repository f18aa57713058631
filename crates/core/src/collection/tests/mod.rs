//! Helpers, and the checks that hold for every value.

mod batches;
mod chunked;
mod costs;
mod encodings;
mod oracles;
mod record_maps;
mod side_trees;

use bytes::Bytes;

use super::tree::{Tree, TreePage};
use super::*;
use crate::types::CollectionType;

const SEED: u64 = 7;

thread_local! {
    /// Replaces `CHILDREN_MAX`, so that tests get deep trees from few elements.
    pub static FAN_OUT: std::cell::Cell<usize> = const { std::cell::Cell::new(8) };
    static VISITS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
    static SEARCHES: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Counts a search for a key in a tree.
pub fn count_search() {
    SEARCHES.set(SEARCHES.get() + 1);
}

/// Counts an element that is unpacked or hashed.
pub fn count_visit() {
    VISITS.set(VISITS.get() + 1);
}

fn large(value: &Collection) -> Large {
    let CollectionRef::Large(large) = value.view() else { panic!("the value is small") };
    large.clone()
}

/// Adds the element `number`, whose key or value has at least `bytes`.
fn add(value: &mut Collection, number: usize, bytes: usize) {
    let mut text = number.to_string().into_bytes();
    text.resize(bytes.max(text.len()), b'.');
    match value.view().collection_type() {
        CollectionType::Hash => assert!(value.hash_mut().unwrap().insert(&text, b"v")),
        CollectionType::Json | CollectionType::Bloom => {
            value.records_mut().unwrap().put(&text, b"v")
        }
        CollectionType::List => value.list_mut().unwrap().push_back(&text),
        CollectionType::Set => assert!(value.set_mut().unwrap().insert(&text)),
        CollectionType::SortedSet => {
            let score = (number * 7919 % 10_007) as f64;
            assert_eq!(value.sorted_set_mut().unwrap().insert(&text, score), None);
        }
        CollectionType::Stream => {
            let id = StreamId { ms: number as u64, seq: 1 };
            assert!(value.stream_mut().unwrap().append(id, &["f".into(), text.into()]));
        }
    }
}

fn filled(collection_type: CollectionType, len: usize, bytes: usize) -> Collection {
    let mut value = Collection::new(collection_type, SEED);
    (0..len).for_each(|number| add(&mut value, number, bytes));
    value
}

fn contents(value: CollectionRef<'_>) -> Vec<(&[u8], &[u8])> {
    value.range(0..usize::MAX).map(|element| (element.key, element.value)).collect()
}

fn absorb_all(mut base: Large, pages: impl Iterator<Item = Bytes>) -> Large {
    let mut pages = pages.peekable();
    while let Some(page) = pages.next() {
        let bytes_max = base.logical_bytes() + validate_page(&page).unwrap().growth_bytes_max;
        assert_eq!(base.absorb(&page), Ok(pages.peek().is_none()));
        assert!(base.logical_bytes() <= bytes_max);
    }
    base
}

fn rebuilt(value: &Large, seed: u64) -> Large {
    let pages = value.pages(2000).inspect(|page| assert!(page.len() <= 2000));
    absorb_all(Large::empty(CollectionType::Hash, seed), pages)
}

/// Returns the number of steps.
fn verify_all(value: &Large) -> Result<usize, DamagedPage> {
    let (mut cursor, mut steps) = (0, 1);
    while let Some(next) = value.verify(cursor, 32 * 1024)? {
        (cursor, steps) = (next, steps + 1);
    }
    Ok(steps)
}

fn subtrees(value: &Large) -> Vec<&Tree> {
    let mut found: Vec<&Tree> = value.0.scores.iter().chain([&value.0.elements]).collect();
    found.extend(value.0.side.iter().map(|side| &side.elements));
    let mut next = 0;
    while let Some(&tree) = found.get(next) {
        if let TreePage::Branch(children) = &*tree.page {
            assert!(children.iter().all(|child| child.len() > 0));
            found.extend(children);
        }
        next += 1;
    }
    found
}

/// Follows a value by patches, on a tree of another shape.
#[derive(Default)]
struct Mirror(Option<(Large, Large)>);

impl Mirror {
    fn check(&mut self, value: &Collection) {
        let new = match value.view() {
            CollectionRef::Large(new) => new,
            small @ CollectionRef::Small(bytes) => {
                let expected = (!small.is_empty()).then_some(small.collection_type());
                return assert_eq!(validate_small(bytes).ok(), expected);
            }
        };
        verify_all(new).unwrap();
        let copy = match self.0.take() {
            None => rebuilt(new, SEED),
            Some((old, copy)) => {
                assert_eq!(contents(old.view()), contents(copy.view()), "a clone has changed");
                absorb_all(copy, Large::diff(&old, new, 500))
            }
        };
        assert_eq!(contents(copy.view()), contents(new.view()));
        assert_eq!((copy.digest(), copy.logical_bytes()), (new.digest(), new.logical_bytes()));
        self.0 = Some((new.clone(), copy));
    }
}
