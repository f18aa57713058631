//! Builds a value from all its elements at once: one sort, and no search. The result equals that of single writes.

use super::element::{Blob, Element};
use super::forms::{Collection, Form};
use super::large::Trees;
use super::side_tree::{COUNTED_AS, side_order};
use super::small;
use super::tree::{Tree, TreeCursor};
use crate::types::CollectionType;

/// Keys and values as in `element`, in the order of their writes.
#[derive(Default, Debug)]
pub struct ElementBatch {
    data: Vec<u8>,
    places: Vec<BatchPlace>,
}

#[derive(Clone, Copy, Debug)]
struct BatchPlace {
    order: u64,
    at: usize,
    key_len: u32,
    value_len: u32,
}

impl BatchPlace {
    #[inline]
    fn element(self, data: &[u8]) -> Element<'_> {
        let (key, rest) = data[self.at..].split_at(self.key_len as usize);
        Element::new(self.order, key, &rest[..self.value_len as usize])
    }
}

impl ElementBatch {
    /// Key and value are each below 4 GiB. A score is not NaN.
    pub fn push(&mut self, key: &[u8], value: &[u8]) {
        let (order, at) = (self.places.len() as u64, self.data.len());
        self.places.push(BatchPlace {
            order,
            at,
            key_len: key.len() as u32,
            value_len: value.len() as u32,
        });
        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
    }

    fn elements(&self) -> impl Iterator<Item = Element<'_>> + Clone {
        self.places.iter().map(|place| place.element(&self.data))
    }

    /// `None` if the elements need the large form.
    fn to_small(&self, of: CollectionType) -> Option<Vec<u8>> {
        let mut elements = small::fits(of, self.places.len(), self.data.len())
            .then(|| Vec::from_iter(self.elements()))?;
        match of {
            CollectionType::Set => {
                elements.sort_unstable_by(|a, b| small::compare_members(a.key, b.key))
            }
            CollectionType::SortedSet => elements.sort_unstable_by(small::compare_scored),
            CollectionType::Hash
            | CollectionType::List
            | CollectionType::Stream
            | CollectionType::Json
            | CollectionType::Bloom => {}
        }
        // The header, and two lengths of two bytes for each element.
        let mut bytes = Vec::with_capacity(self.data.len() + 4 * (1 + elements.len()));
        bytes.extend_from_slice(small::empty(of));
        let fits = elements.iter().all(|element| {
            let end = bytes.len();
            small::put(&mut bytes, end..end, element.key, element.value)
        });
        fits.then_some(bytes)
    }

    /// Sorts as a tree does. `None` if two keys are equal.
    fn sort(&mut self, order_of: &dyn Fn(&[u8]) -> u64) -> Option<()> {
        let data = &self.data[..];
        self.places.iter_mut().for_each(|place| place.order = order_of(place.element(data).key));
        // Stable sorts keep and merge the runs in which pending entries arrive.
        self.places.sort_by_key(|place| place.order);
        let key = |place: &BatchPlace| place.element(data).key;
        for tied in
            self.places.chunk_by_mut(|a, b| a.order == b.order).filter(|tied| tied.len() > 1)
        {
            tied.sort_by_key(key);
            tied.is_sorted_by(|a, b| key(a) < key(b)).then_some(())?;
        }
        Some(())
    }
}

/// A tree of elements that come in the order of their ranks.
fn tree_of<'a>(
    elements: impl Iterator<Item = Element<'a>> + Clone,
    trees: &Trees,
    counted_as: CollectionType,
) -> Tree {
    let numbered = elements.enumerate();
    let blobs: Vec<(usize, Blob)> = numbered
        .clone()
        .filter_map(|(rank, element)| Some((rank, trees.blob_for(element.key, element.value)?)))
        .collect();
    let mut next = blobs.iter().peekable();
    let elements = numbered.map(|(rank, Element { order, key, value, .. })| {
        let blob = next.next_if(|long| long.0 == rank).map(|long| &long.1);
        Element { order, key, value, blob }
    });
    Tree::from_sorted(elements, counted_as)
}

fn index_of_scores(members: &Tree) -> Tree {
    let mut cursor = TreeCursor::new(members);
    let mut scored = Vec::with_capacity(members.len());
    scored.extend((0..members.len()).filter_map(|rank| Some(cursor.get(rank)?.by_score())));
    scored.sort_unstable_by(|a, b| a.order.cmp(&b.order).then_with(|| a.key.cmp(b.key)));
    Tree::from_sorted(scored.into_iter(), CollectionType::SortedSet)
}

/// Builds the trees from `sorted`, which is scratch memory and is freed before the index of scores takes more.
fn build<S>(
    trees: &mut Trees,
    of: CollectionType,
    sorted: S,
    tree: impl FnOnce(&S, &Trees) -> Tree,
) {
    trees.elements = tree(&sorted, trees);
    drop(sorted);
    trees.scores = (of == CollectionType::SortedSet).then(|| index_of_scores(&trees.elements));
}

impl Collection {
    /// Gives an empty collection its distinct members in the large form.
    fn fill_large<'a, V: AsRef<[u8]> + Ord>(
        &mut self,
        members: impl Iterator<Item = (&'a [u8], V)>,
    ) {
        let of = self.view().collection_type();
        let trees = self.edit_large();
        let mut sorted =
            Vec::from_iter(members.map(|(key, value)| (trees.order_of(key), key, value)));
        sorted.sort_unstable();
        debug_assert!(sorted.is_sorted_by(|a, b| (a.0, a.1) < (b.0, b.1)), "a member repeats");
        build(trees, of, sorted, |sorted, trees| {
            let elements =
                sorted.iter().map(|(order, key, value)| Element::new(*order, key, value.as_ref()));
            tree_of(elements, trees, of)
        });
    }

    /// A set of distinct members. Unlike a batch, it copies them only into the value.
    pub fn of_members(members: Vec<&[u8]>, seed: u64) -> Self {
        let mut set = Collection::new(CollectionType::Set, seed);
        match small::fits(CollectionType::Set, members.len(), 0) {
            true => set.set_mut().expect("it is a set").insert_all(members.into_iter()),
            false => set.fill_large(members.into_iter().map(|member| (member, [0_u8; 0]))),
        }
        set
    }

    /// A sorted set of distinct members. No score is NaN.
    pub fn of_scored(members: Vec<(&[u8], f64)>, seed: u64) -> Self {
        let mut set = Collection::new(CollectionType::SortedSet, seed);
        if small::fits(CollectionType::SortedSet, members.len(), 0) {
            for (member, score) in members {
                set.sorted_set_mut().expect("it is a sorted set").insert(member, score);
            }
        } else {
            set.fill_large(
                members.into_iter().map(|(member, score)| (member, score.to_le_bytes())),
            );
        }
        set
    }

    /// Gives an empty collection its elements. A stream then needs its metadata. `None` if a key repeats outside a list;
    /// the value must then be dropped.
    pub fn fill(&mut self, mut batch: ElementBatch) -> Option<()> {
        assert!(self.view().is_empty(), "a batch holds all elements");
        let of = self.view().collection_type();
        if let Form::Small(packed) = &mut self.form
            && let Some(bytes) = batch.to_small(of)
        {
            (*packed, self.is_changed) = (bytes, true);
            return (of == CollectionType::List
                || small::has_unique_keys(batch.elements().collect()))
            .then_some(());
        }
        let trees = self.edit_large();
        match of {
            CollectionType::List => trees.next_serial = batch.places.len() as u64,
            _ => batch.sort(&|key| trees.order_of(key))?,
        }
        build(trees, of, batch, |batch, trees| tree_of(batch.elements(), trees, of));
        Some(())
    }

    /// Adds records to the side tree, which is built again. `None` if a key repeats.
    pub fn extend_side(&mut self, mut batch: ElementBatch) -> Option<()> {
        if !batch.places.is_empty() {
            self.view().side().range(0..usize::MAX).for_each(|(key, value)| batch.push(key, value));
            batch.sort(&side_order)?;
            let trees = self.edit_large();
            trees.edit_side().elements = tree_of(batch.elements(), trees, COUNTED_AS);
        }
        Some(())
    }
}
