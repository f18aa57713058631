//! The packed elements of one page. The layout exists in memory only, so it is no format.

use std::ops::Range;

use super::element::{Blob, Element, ValueEdit};

/// Most bytes of key and value within a leaf. A longer element comes as a blob.
pub const INLINE_BYTES_MAX: usize = 254;
pub const LEAF_ELEMENTS_MAX: usize = 64;

/// A key length that marks a blob.
const IN_BLOB: u8 = u8::MAX;
/// Buffers grow in small steps: doubling would waste a quarter of the memory.
const SPARE_LOCATORS: usize = 8;
const SPARE_BYTES_MIN: usize = 64;
/// About the locators of one cache line.
const SEARCH_STRIDE: usize = 6;

const _: () = assert!(2 * (LEAF_ELEMENTS_MAX + 1) * INLINE_BYTES_MAX <= u16::MAX as usize);

#[derive(Clone, Copy, Debug)]
#[repr(Rust, packed(4))]
pub struct Locator {
    pub order: u64,
    /// An offset in `data`, or an index in `blobs`.
    pub at: u16,
    key_len: u8,
    value_len: u8,
}

impl Locator {
    fn span(self) -> Range<usize> {
        let start = usize::from(self.at);
        start..start + usize::from(self.key_len) + usize::from(self.value_len)
    }
}

#[derive(Clone, Default, Debug)]
pub struct Leaf {
    /// In the order of the elements.
    pub locators: Vec<Locator>,
    /// In the order of the writes, with holes. So a write moves no other element.
    pub data: Vec<u8>,
    pub blobs: Vec<Blob>,
    hole_bytes: usize,
}

impl Leaf {
    /// Without spare capacity.
    pub fn of(elements: &[Element<'_>]) -> Self {
        let inline = elements.iter().filter(|element| element.blob.is_none());
        let mut leaf = Leaf {
            locators: Vec::with_capacity(elements.len()),
            data: Vec::with_capacity(inline.map(Element::payload_bytes).sum()),
            ..Leaf::default()
        };
        elements.iter().enumerate().for_each(|(index, element)| leaf.insert(index, element));
        leaf
    }

    #[inline]
    pub fn len(&self) -> usize {
        self.locators.len()
    }

    #[inline]
    pub fn get(&self, index: usize) -> Element<'_> {
        self.resolve(self.locators[index]).expect("a locator points into its leaf")
    }

    #[inline]
    fn resolve(&self, locator: Locator) -> Option<Element<'_>> {
        if locator.key_len == IN_BLOB {
            return self.blobs.get(usize::from(locator.at))?.element(locator.order);
        }
        let (key, value) = self.data.get(locator.span())?.split_at(locator.key_len.into());
        Some(Element::new(locator.order, key, value))
    }

    /// `None` if the element is inline.
    pub fn blob_mut(&mut self, index: usize) -> Option<&mut Blob> {
        let locator = self.locators[index];
        self.blobs.get_mut(usize::from(locator.at)).filter(|_| locator.key_len == IN_BLOB)
    }

    /// False if damaged memory would make `get` panic.
    pub fn is_readable(&self) -> bool {
        self.locators.iter().all(|locator| self.resolve(*locator).is_some())
    }

    pub fn search(&self, order: u64, key: &[u8]) -> Result<usize, usize> {
        // These loads do not depend on each other, so their cache misses overlap. Those of a binary search do not.
        let (mut below, mut not_above) = (0_usize, 0);
        for chunk in self.locators.chunks(SEARCH_STRIDE) {
            let first = chunk[0].order;
            below += usize::from(first < order);
            not_above += usize::from(first <= order);
        }
        let start = below.saturating_sub(1) * SEARCH_STRIDE;
        let candidates = &self.locators[start..self.len().min(not_above * SEARCH_STRIDE)];
        let found = candidates.binary_search_by(|locator| {
            let (own, by_key) = (locator.order, || self.resolve(*locator).map(|own| own.key));
            own.cmp(&order).then_with(|| by_key().cmp(&Some(key)))
        });
        found.map(|index| start + index).map_err(|index| start + index)
    }

    /// Finds an element by its `order` alone, and so reads no inline key.
    #[inline]
    pub fn first_with_order(&self, order: u64) -> Option<Element<'_>> {
        let index = self.locators.partition_point(|locator| locator.order < order);
        (self.locators.get(index)?.order == order).then(|| self.get(index))
    }

    pub fn insert(&mut self, index: usize, element: &Element<'_>) {
        let Element { order, key, value, blob } = *element;
        let (at, key_len, value_len) = if let Some(blob) = blob {
            reserve_step(&mut self.blobs);
            self.blobs.push(blob.clone());
            (self.blobs.len() - 1, IN_BLOB, 0)
        } else {
            let bytes = element.payload_bytes();
            assert!(bytes <= INLINE_BYTES_MAX, "a long element comes as a blob");
            if self.data.capacity() - self.data.len() < bytes {
                self.repack(bytes + (self.live_bytes() / 8).max(SPARE_BYTES_MIN));
            }
            let at = self.data.len();
            self.data.extend_from_slice(key);
            self.data.extend_from_slice(value);
            (at, key.len() as u8, value.len() as u8)
        };
        reserve_step(&mut self.locators);
        self.locators.insert(index, Locator { order, at: at as u16, key_len, value_len });
    }

    pub fn replace(&mut self, index: usize, element: &Element<'_>) {
        let old = &mut self.locators[index];
        let lengths = (usize::from(old.key_len), usize::from(old.value_len));
        if element.blob.is_none() && lengths == (element.key.len(), element.value.len()) {
            old.order = element.order;
            let (key, value) = self.data[old.span()].split_at_mut(lengths.0);
            key.copy_from_slice(element.key);
            value.copy_from_slice(element.value);
        } else {
            self.remove(index..index + 1);
            self.insert(index, element);
        }
    }

    pub fn edit_value(&mut self, index: usize, edit: ValueEdit<'_>) -> bool {
        let locator = self.locators[index];
        match locator.key_len {
            IN_BLOB => self.blobs[usize::from(locator.at)].edit_value(edit),
            key_len => edit(&mut self.data[locator.span()][usize::from(key_len)..]),
        }
    }

    pub fn remove(&mut self, indices: Range<usize>) {
        for index in indices.clone() {
            let locator = self.locators[index];
            if locator.key_len != IN_BLOB {
                self.hole_bytes += locator.span().len();
                continue;
            }
            self.blobs.swap_remove(locator.at.into());
            let moved = self.blobs.len() as u16;
            for other in &mut self.locators {
                if other.key_len == IN_BLOB && other.at == moved {
                    other.at = locator.at;
                }
            }
        }
        self.locators.drain(indices);
        if self.data.capacity() > self.live_bytes() * 3 / 2 + 4 * SPARE_BYTES_MIN {
            self.repack(0);
        }
        if self.locators.capacity() > self.len() * 3 / 2 + SPARE_LOCATORS {
            self.shrink_lists();
        }
    }

    /// Moves elements to a new leaf. Neither leaf keeps spare capacity.
    pub fn extract(&mut self, indices: Range<usize>) -> Leaf {
        let mut extracted = Leaf::default();
        extracted.extend(self, indices.clone());
        self.remove(indices);
        if self.data.capacity() > self.live_bytes() {
            self.repack(0);
        }
        if self.locators.capacity() > self.len() {
            self.shrink_lists();
        }
        extracted
    }

    pub fn extend(&mut self, other: &Leaf, indices: Range<usize>) {
        let inline = other.locators[indices.clone()].iter().filter(|l| l.key_len != IN_BLOB);
        self.repack(inline.map(|locator| locator.span().len()).sum());
        self.locators.reserve_exact(indices.len());
        for index in indices {
            self.insert(self.len(), &other.get(index));
        }
    }

    fn live_bytes(&self) -> usize {
        self.data.len() - self.hole_bytes
    }

    /// Copies, because an allocator may shrink a block in place and free nothing.
    fn shrink_lists(&mut self) {
        self.locators = self.locators.to_vec();
        let mut blobs = Vec::with_capacity(self.blobs.len());
        blobs.append(&mut self.blobs);
        self.blobs = blobs;
    }

    /// Closes the holes.
    fn repack(&mut self, spare_bytes: usize) {
        let mut data = Vec::with_capacity(self.live_bytes() + spare_bytes);
        if self.hole_bytes == 0 {
            data.extend_from_slice(&self.data);
        } else {
            for locator in self.locators.iter_mut().filter(|l| l.key_len != IN_BLOB) {
                let span = locator.span();
                locator.at = data.len() as u16;
                data.extend_from_slice(&self.data[span]);
            }
        }
        (self.data, self.hole_bytes) = (data, 0);
    }
}

fn reserve_step<T>(items: &mut Vec<T>) {
    if items.len() == items.capacity() {
        items.reserve_exact(SPARE_LOCATORS);
    }
}
