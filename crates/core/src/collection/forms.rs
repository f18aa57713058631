//! A collection in either form, borrowed or owned, and the operations that the types have in common.

use std::ops::{Bound, Range};

use super::element::{Element, clamp};
use super::large::{EMPTY_BYTES, Large, Trees};
use super::small::{self, Unpacker};
use super::summary::logical_bytes;
use super::tree::{Tree, TreeCursor};
use crate::types::CollectionType;

/// Redis's default for the longest element of a listpack. Only the name of the encoding depends on it.
const LISTPACK_ELEMENT_BYTES_MAX: usize = 64;
/// Spare capacity of a copy of small bytes, so that a typical write does not allocate again.
const WRITE_SPARE_BYTES: usize = 128;
/// So many searches of small bytes cost more than an index of them.
const INDEXED_READS_MIN: usize = 4;
/// Every number with at most so many characters fits an `i64`.
const SHORT_INTEGER_BYTES_MAX: usize = 18;

#[derive(Clone, Copy, Debug)]
pub enum CollectionRef<'a> {
    /// Bytes that a `Collection` made, or that passed `validate_small`.
    Small(&'a [u8]),
    Large(&'a Large),
}

impl Large {
    pub fn view(&self) -> CollectionRef<'_> {
        CollectionRef::Large(self)
    }
}

impl<'a> CollectionRef<'a> {
    /// Stands for an absent key.
    pub fn empty(collection_type: CollectionType) -> CollectionRef<'static> {
        CollectionRef::Small(small::empty(collection_type))
    }

    #[inline]
    pub fn collection_type(self) -> CollectionType {
        match self {
            Self::Small(bytes) => small::type_of(bytes),
            Self::Large(large) => large.collection_type(),
        }
    }

    #[inline]
    pub fn len(self) -> usize {
        match self {
            Self::Small(bytes) => small::len(bytes),
            Self::Large(large) => large.len(),
        }
    }

    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// Whether a key may hold it. As in Redis, only a stream exists without elements.
    pub fn is_storable(self) -> bool {
        if matches!(self, Self::Large(large) if large.0.fragments.is_some()) {
            return false;
        }
        if let Self::Large(large) = self
            && let Some(meta) = large.0.string
        {
            return large.0.has_full_chunks(meta);
        }
        !self.is_empty() || self.collection_type() == CollectionType::Stream
    }

    /// The size that counts against limits, without the key.
    pub fn logical_bytes(self) -> u64 {
        match self {
            Self::Small(bytes) => bytes.len() as u64,
            Self::Large(large) => large.logical_bytes(),
        }
    }

    /// An upper bound of `logical_bytes` after a write that adds or replaces `elements`. `payload_bytes` is the sum of
    /// their fields, values and members, without scores and ids. In a stream, each field counts as an element.
    pub fn bytes_after_max(self, elements: usize, payload_bytes: usize) -> u64 {
        // Far above every limit, and far from overflow.
        let [elements, payload] = [elements, payload_bytes].map(|n| (n as u64).min(1 << 48));
        let collection_type = self.collection_type();
        let payload = match collection_type {
            CollectionType::SortedSet => payload + 8 * elements,
            // The id, the count and two lengths.
            CollectionType::Stream => payload + 32 * elements,
            _ => payload,
        };
        if let Self::Large(large) = self {
            return large.logical_bytes() + logical_bytes(collection_type, elements, payload);
        }
        let len = self.len() as u64 + elements;
        let packed = self.logical_bytes() + payload + 4 * elements;
        if small::fits(collection_type, len as usize, packed as usize) {
            return packed;
        }
        EMPTY_BYTES + logical_bytes(collection_type, len, self.logical_bytes() + payload)
    }

    /// The reply of `OBJECT ENCODING`: the nearest encoding of Redis 7.0.
    pub fn encoding(self) -> &'static str {
        let is_small_with = |test: fn(Element<'_>) -> bool| {
            matches!(self, Self::Small(_)) && self.range(0..self.len()).all(test)
        };
        match self.collection_type() {
            CollectionType::Hash | CollectionType::SortedSet if is_small_with(is_short) => {
                "listpack"
            }
            CollectionType::Set if is_small_with(is_integer) => "intset",
            CollectionType::Hash | CollectionType::Set => "hashtable",
            CollectionType::SortedSet => "skiplist",
            CollectionType::List => "quicklist",
            CollectionType::Stream => "stream",
            CollectionType::Json | CollectionType::Bloom => "raw",
        }
    }

    /// Copies small bytes, and shares the pages of a large value.
    pub fn to_collection(self, seed: u64) -> Collection {
        let form = match self {
            Self::Large(large) => Form::Large(large.clone()),
            Self::Small(bytes) => {
                let mut copy = Vec::with_capacity(bytes.len() + WRITE_SPARE_BYTES);
                copy.extend_from_slice(bytes);
                Form::Small(copy)
            }
        };
        Collection::from_form(form, seed)
    }

    pub(super) fn get(self, key: &[u8]) -> Option<Element<'a>> {
        match self {
            Self::Small(bytes) => small::find_key(bytes, key).1,
            Self::Large(large) => large.0.find(key).1,
        }
    }

    pub(super) fn at(self, rank: usize) -> Option<Element<'a>> {
        match self {
            Self::Small(bytes) => Unpacker::starting_at(bytes, rank).next(),
            Self::Large(large) => TreeCursor::new(large.0.ranked()).get(rank),
        }
    }

    /// Prepares for about so many reads.
    pub(super) fn indexed(self, reads: usize) -> IndexedRef<'a> {
        match self {
            Self::Small(bytes) if reads >= INDEXED_READS_MIN => {
                IndexedRef::Small(bytes, small::offsets(bytes))
            }
            _ => IndexedRef::Plain(self),
        }
    }

    pub(super) fn range(self, ranks: Range<usize>) -> RankRange<'a> {
        let ranks = clamp(ranks, self.len());
        let source = match self {
            Self::Small(bytes) => {
                RangeSource::Small(Unpacker::starting_at(bytes, ranks.start), Vec::new())
            }
            Self::Large(large) => RangeSource::Large(TreeCursor::new(large.0.ranked())),
        };
        RankRange { ranks, source }
    }

    pub(super) fn ranks_between<T>(
        self,
        min: Bound<T>,
        max: Bound<T>,
        count_below: impl Fn(T, bool) -> usize,
    ) -> Range<usize> {
        ranks_between(self.len(), min, max, count_below)
    }

    pub(super) fn scan(self, cursor: u64, count: usize) -> (u64, RankRange<'a>) {
        let Self::Large(large) = self else { return (0, self.range(0..self.len())) };
        let (next, ranks) = large.0.scan(cursor, count);
        (next, RankRange::of_tree(&large.0.elements, ranks))
    }
}

/// A value that one command reads many times. Without an index, each read of small bytes starts at their front.
pub(super) enum IndexedRef<'a> {
    /// With the offset of each element: 1 KiB at most.
    Small(&'a [u8], Vec<u16>),
    Plain(CollectionRef<'a>),
}

impl<'a> IndexedRef<'a> {
    pub(super) fn at(&self, rank: usize) -> Option<Element<'a>> {
        match *self {
            Self::Small(bytes, ref offsets) => {
                Unpacker::at_offset(bytes, usize::from(*offsets.get(rank)?)).next()
            }
            Self::Plain(value) => value.at(rank),
        }
    }
}

/// `count_below` gives the number of elements below a bound, with or without those that equal it.
pub fn ranks_between<T>(
    len: usize,
    min: Bound<T>,
    max: Bound<T>,
    count_below: impl Fn(T, bool) -> usize,
) -> Range<usize> {
    let start = match min {
        Bound::Included(min) => count_below(min, false),
        Bound::Excluded(min) => count_below(min, true),
        Bound::Unbounded => 0,
    };
    let end = match max {
        Bound::Included(max) => count_below(max, true),
        Bound::Excluded(max) => count_below(max, false),
        Bound::Unbounded => len,
    };
    start..end.max(start)
}

fn is_short(element: Element<'_>) -> bool {
    element.key.len().max(element.value.len()) <= LISTPACK_ELEMENT_BYTES_MAX
}

fn is_integer(element: Element<'_>) -> bool {
    let key = element.key;
    matches!(key, [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..])
        && match key.len() {
            // Below level 5, `EXISTS` and `TTL` come here for each member.
            ..=SHORT_INTEGER_BYTES_MAX => key[1..].iter().all(u8::is_ascii_digit),
            _ => std::str::from_utf8(key).is_ok_and(|text| text.parse::<i64>().is_ok()),
        }
}

/// Elements in ascending order. To skip some, narrow the range of ranks: that does not read them.
pub trait ElementIter<T>: DoubleEndedIterator<Item = T> + ExactSizeIterator + Clone {}

impl<T, I: DoubleEndedIterator<Item = T> + ExactSizeIterator + Clone> ElementIter<T> for I {}

#[derive(Clone)]
pub struct RankRange<'a> {
    ranks: Range<usize>,
    source: RangeSource<'a>,
}

#[derive(Clone)]
enum RangeSource<'a> {
    /// Packed bytes can only be read forward, so the first `next_back` lists the elements.
    Small(Unpacker<'a>, Vec<Element<'a>>),
    Large(TreeCursor<'a>),
}

impl<'a> RankRange<'a> {
    pub fn of_tree(tree: &'a Tree, ranks: Range<usize>) -> Self {
        RankRange {
            ranks: clamp(ranks, tree.len()),
            source: RangeSource::Large(TreeCursor::new(tree)),
        }
    }
}

impl<'a> Iterator for RankRange<'a> {
    type Item = Element<'a>;

    #[inline]
    fn next(&mut self) -> Option<Element<'a>> {
        let rank = self.ranks.next()?;
        match &mut self.source {
            RangeSource::Small(unpacker, _) => unpacker.next(),
            RangeSource::Large(cursor) => cursor.get(rank),
        }
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.ranks.size_hint()
    }
}

impl DoubleEndedIterator for RankRange<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        let rank = self.ranks.next_back()?;
        match &mut self.source {
            RangeSource::Small(unpacker, _) if self.ranks.is_empty() => unpacker.next(),
            RangeSource::Small(unpacker, listed) => {
                if listed.is_empty() {
                    listed.reserve_exact(self.ranks.len() + 1);
                    listed.extend(unpacker.clone().take(self.ranks.len() + 1));
                }
                listed.pop()
            }
            RangeSource::Large(cursor) => cursor.get(rank),
        }
    }
}

impl ExactSizeIterator for RankRange<'_> {}

/// How a collection is stored. The form is replicated state: a value becomes large with the first write that does not
/// fit, and stays large. A stream is always large.
#[derive(Clone, Debug)]
pub enum Form {
    Small(Vec<u8>),
    Large(Large),
}

/// A collection that is open for writes.
#[derive(Clone, Debug)]
pub struct Collection {
    pub(super) form: Form,
    seed: u64,
    pub(super) is_changed: bool,
}

impl Collection {
    /// `seed` is the cluster's. It orders the large form.
    pub fn new(collection_type: CollectionType, seed: u64) -> Self {
        CollectionRef::empty(collection_type).to_collection(seed)
    }

    /// Move a large value in: while a clone of it exists, a write copies its path.
    pub fn from_form(form: Form, seed: u64) -> Self {
        let form = match form {
            Form::Small(bytes) if small::type_of(&bytes) == CollectionType::Stream => {
                Form::Large(Large::empty(CollectionType::Stream, seed))
            }
            form => form,
        };
        Collection { form, seed, is_changed: false }
    }

    /// Drops an emptied side tree. Until now a writer may have used its clock.
    #[inline]
    pub fn into_form(mut self) -> Form {
        if let Form::Large(large) = &mut self.form
            && large.has_side()
            && large.view().side().is_empty()
            && self.is_changed
        {
            large.edit().side = None;
        }
        self.form
    }

    #[inline]
    pub fn view(&self) -> CollectionRef<'_> {
        match &self.form {
            Form::Small(bytes) => CollectionRef::Small(bytes),
            Form::Large(large) => CollectionRef::Large(large),
        }
    }

    /// Whether a write took effect. As in Redis, overwriting a field or a list element with itself counts.
    pub fn is_changed(&self) -> bool {
        self.is_changed
    }

    /// Opens the large form for a write, and converts small bytes first.
    pub(super) fn edit_large(&mut self) -> &mut Trees {
        self.is_changed = true;
        if let Form::Small(bytes) = &self.form {
            let mut large = Large::empty(small::type_of(bytes), self.seed);
            let trees = large.edit();
            for (rank, element) in Unpacker::starting_at(bytes, 0).enumerate() {
                if trees.collection_type == CollectionType::List {
                    trees.put_at(rank, element.key, false);
                } else {
                    trees.put(element.key, element.value);
                }
            }
            self.form = Form::Large(large);
        }
        let Form::Large(large) = &mut self.form else { unreachable!("converted above") };
        large.edit()
    }

    /// Sets the value of a key in a hash or a record map, and returns whether the key is new.
    pub(super) fn put(&mut self, key: &[u8], value: &[u8]) -> bool {
        self.is_changed = true;
        if let Form::Small(bytes) = &mut self.form {
            let span = small::find_key(bytes, key).0;
            if small::put(bytes, span.clone(), key, value) {
                return span.is_empty();
            }
        }
        self.edit_large().put(key, value)
    }

    pub(super) fn remove(&mut self, key: &[u8]) -> bool {
        match &mut self.form {
            Form::Small(bytes) => {
                let (span, Some(_)) = small::find_key(bytes, key) else { return false };
                small::remove(bytes, span, 1);
            }
            Form::Large(large) => {
                let (rank, Some(_)) = large.0.find(key) else { return false };
                large.edit().remove_found(rank);
            }
        }
        self.is_changed = true;
        true
    }

    pub(super) fn remove_range(&mut self, ranks: Range<usize>) -> usize {
        let ranks = clamp(ranks, self.view().len());
        let count = ranks.len();
        match &mut self.form {
            _ if count == 0 => return 0,
            Form::Small(bytes) => {
                let span = small::offset(bytes, ranks.start)..small::offset(bytes, ranks.end);
                small::remove(bytes, span, count);
            }
            Form::Large(large) => large.edit().remove_range(ranks),
        }
        self.is_changed = true;
        count
    }
}

/// Declares the reader and the writer of types with one layout. `$item` is what `$read` makes of an element.
macro_rules! typed_access {
    ($type:ident $(| $other:ident)*, $as_ref:ident -> $reader:ident, $as_mut:ident -> $writer:ident, $read:ident -> $item:ty) => {
        /// Reads either form. The default is empty.
        #[derive(Clone, Copy, Debug)]
        pub struct $reader<'a>(CollectionRef<'a>);

        /// Writes either form.
        #[derive(Debug)]
        pub struct $writer<'a>(&'a mut Collection);

        impl<'a> CollectionRef<'a> {
            /// `None` for another type.
            pub fn $as_ref(self) -> Option<$reader<'a>> {
                matches!(self.collection_type(), CollectionType::$type $(| CollectionType::$other)*)
                    .then_some($reader(self))
            }
        }

        impl Collection {
            /// `None` for another type.
            pub fn $as_mut(&mut self) -> Option<$writer<'_>> {
                matches!(self.view().collection_type(), CollectionType::$type $(| CollectionType::$other)*)
                    .then_some($writer(self))
            }
        }

        impl Default for $reader<'_> {
            fn default() -> Self {
                $reader(CollectionRef::empty(CollectionType::$type))
            }
        }

        impl<'a> $reader<'a> {
            pub fn collection(self) -> CollectionRef<'a> {
                self.0
            }

            pub fn len(self) -> usize {
                self.0.len()
            }

            pub fn is_empty(self) -> bool {
                self.0.is_empty()
            }

            pub fn at(self, rank: usize) -> Option<$item> {
                self.0.at(rank).map($read)
            }

            /// Returns `at`, for a caller that reads about so many ranks.
            pub fn by_rank(self, reads: usize) -> impl Fn(usize) -> Option<$item> {
                let indexed = self.0.indexed(reads);
                move |rank| indexed.at(rank).map($read)
            }

            pub fn range(self, ranks: std::ops::Range<usize>) -> impl ElementIter<$item> {
                self.0.range(ranks).map($read)
            }

            pub fn iter(self) -> impl ElementIter<$item> {
                self.range(0..self.len())
            }
        }

        impl $writer<'_> {
            pub fn view(&self) -> $reader<'_> {
                $reader(self.0.view())
            }
        }
    };
}

pub(super) use typed_access;
