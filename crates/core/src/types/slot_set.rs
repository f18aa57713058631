//! A set of slots: one bit for each of the 16384.

use std::fmt;

use bytes::{BufMut, Bytes};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::ids::{SLOTS, Slot};
use super::wire::{Error, get_varint, put_varint};

const WORDS: usize = SLOTS as usize / 64;

/// A set of slots. 2 KiB on the heap.
#[derive(Clone, PartialEq, Eq)]
pub struct SlotSet {
    /// Bit `s % 64` of word `s / 64` stands for slot `s`.
    words: Box<[u64; WORDS]>,
}

impl SlotSet {
    /// Bytes of the encoded form.
    pub const ENCODED_BYTES: usize = WORDS * 8;

    pub fn empty() -> Self {
        SlotSet { words: Box::new([0; WORDS]) }
    }

    pub fn all() -> Self {
        SlotSet { words: Box::new([u64::MAX; WORDS]) }
    }

    /// The slots `first..=last`.
    ///
    /// # Panics
    /// If `last` is not below `SLOTS`.
    pub fn range(first: Slot, last: Slot) -> Self {
        let mut set = SlotSet::empty();
        set.insert_range(first.0.into(), last.0.into());
        set
    }

    /// Whether `slot` is in the set; false for a number that is not below `SLOTS`.
    pub fn contains(&self, slot: Slot) -> bool {
        self.words
            .get(usize::from(slot.0 / 64))
            .is_some_and(|word| word & (1 << (slot.0 % 64)) != 0)
    }

    /// Adds a slot.
    ///
    /// # Panics
    /// If `slot` is not below `SLOTS`.
    pub fn insert(&mut self, slot: Slot) {
        self.words[usize::from(slot.0 / 64)] |= 1 << (slot.0 % 64);
    }

    /// Adds the slots `first..=last`, a word at a time.
    fn insert_range(&mut self, first: usize, last: usize) {
        for at in first / 64..=last / 64 {
            let (below, above) =
                (first.saturating_sub(64 * at), (64 * at + 63).saturating_sub(last));
            self.words[at] |= (u64::MAX << below) & (u64::MAX >> above);
        }
    }

    /// Removes a slot.
    ///
    /// # Panics
    /// If `slot` is not below `SLOTS`.
    pub fn remove(&mut self, slot: Slot) {
        self.words[usize::from(slot.0 / 64)] &= !(1 << (slot.0 % 64));
    }

    pub fn len(&self) -> usize {
        self.words.iter().map(|word| word.count_ones() as usize).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.words.iter().all(|word| *word == 0)
    }

    /// Whether every slot of the other set is in this one.
    pub fn contains_all(&self, other: &SlotSet) -> bool {
        self.words.iter().zip(other.words.iter()).all(|(here, there)| there & !here == 0)
    }

    /// Whether the sets have a slot in common.
    pub fn intersects(&self, other: &SlotSet) -> bool {
        self.words.iter().zip(other.words.iter()).any(|(here, there)| here & there != 0)
    }

    /// The slots that are in both sets.
    pub fn intersection(&self, other: &SlotSet) -> SlotSet {
        let mut common = self.clone();
        common.words.iter_mut().zip(other.words.iter()).for_each(|(here, there)| *here &= there);
        common
    }

    /// Adds the slots of the other set.
    pub fn insert_all(&mut self, other: &SlotSet) {
        self.words.iter_mut().zip(other.words.iter()).for_each(|(here, there)| *here |= there);
    }

    /// Removes the slots of the other set.
    pub fn remove_all(&mut self, other: &SlotSet) {
        self.words.iter_mut().zip(other.words.iter()).for_each(|(here, there)| *here &= !there);
    }

    /// The slots, ascending. It skips the absent ones a word at a time.
    pub fn iter(&self) -> impl Iterator<Item = Slot> + '_ {
        let first_from = move |from: u16| Some(self.next(from, true)).filter(|at| *at < SLOTS);
        std::iter::successors(first_from(0), move |at| first_from(at + 1)).map(Slot)
    }

    /// First and last slot of each run without a gap, ascending.
    pub fn ranges(&self) -> Vec<(Slot, Slot)> {
        let mut ranges = Vec::new();
        let mut first = self.next(0, true);
        while first < SLOTS {
            let end = self.next(first, false);
            ranges.push((Slot(first), Slot(end - 1)));
            first = self.next(end, true);
        }
        ranges
    }

    /// The first slot at or after `from` whose membership equals `within`; `SLOTS` if there is none.
    fn next(&self, from: u16, within: bool) -> u16 {
        let mut at = usize::from(from);
        while let Some(word) = self.words.get(at / 64) {
            let rest = if within { *word } else { !*word } >> (at % 64);
            if rest != 0 {
                return (at + rest.trailing_zeros() as usize) as u16;
            }
            at = (at / 64 + 1) * 64;
        }
        SLOTS
    }

    /// Appends the number of ranges, then for each range the gap before it and its length.
    pub fn encode(&self, out: &mut impl BufMut) {
        let ranges = self.ranges();
        put_varint(out, ranges.len() as u64);
        let mut next = 0;
        for (first, last) in ranges {
            put_varint(out, u64::from(first.0 - next));
            put_varint(out, u64::from(last.0 - first.0));
            next = last.0 + 1;
        }
    }

    /// Reads what `encode` wrote.
    ///
    /// # Errors
    /// If the input is malformed or not canonical: a set has exactly one encoding.
    pub fn decode(input: &mut Bytes) -> Result<Self, Error> {
        let what = "slots";
        let malformed = || Error::Malformed { what };
        let (mut set, mut next) = (SlotSet::empty(), 0);
        let count = get_varint(input, what)?;
        for at in 0..count {
            let gap = get_varint(input, what)?;
            if at > 0 && gap == 0 {
                return Err(malformed());
            }
            let first = u64::checked_add(next, gap).ok_or_else(malformed)?;
            let last = first.checked_add(get_varint(input, what)?).ok_or_else(malformed)?;
            if last >= u64::from(SLOTS) {
                return Err(malformed());
            }
            set.insert_range(first as usize, last as usize);
            next = last + 1;
        }
        Ok(set)
    }

    /// Upper bound of the bytes that `encode` appends.
    pub fn encoded_bytes(&self) -> usize {
        3 + 6 * self.ranges().len()
    }

    /// The bits, slot 0 in the lowest bit of the first byte.
    pub fn to_bytes(&self) -> Vec<u8> {
        self.words.iter().flat_map(|word| word.to_le_bytes()).collect()
    }

    /// Reads what `to_bytes` wrote.
    ///
    /// # Errors
    /// If the length is not `ENCODED_BYTES`.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, Error> {
        if bytes.len() != Self::ENCODED_BYTES {
            return Err(Error::Malformed { what: "slot set" });
        }
        let mut set = SlotSet::empty();
        for (word, bytes) in set.words.iter_mut().zip(bytes.as_chunks::<8>().0) {
            *word = u64::from_le_bytes(*bytes);
        }
        Ok(set)
    }
}

impl Default for SlotSet {
    fn default() -> Self {
        SlotSet::empty()
    }
}

/// Formats the slots as ranges: `0-99 7000 8000-8191`.
impl fmt::Display for SlotSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (first, last)) in self.ranges().into_iter().enumerate() {
            let space = if at == 0 { "" } else { " " };
            match first == last {
                true => write!(f, "{space}{}", first.0)?,
                false => write!(f, "{space}{}-{}", first.0, last.0)?,
            }
        }
        Ok(())
    }
}

impl Serialize for SlotSet {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let ranges = self.ranges().into_iter();
        ranges.map(|(first, last)| (first.0, last.0)).collect::<Vec<_>>().serialize(to)
    }
}

impl<'de> Deserialize<'de> for SlotSet {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let mut set = SlotSet::empty();
        for (first, last) in Vec::<(u16, u16)>::deserialize(from)? {
            if last >= SLOTS {
                return Err(serde::de::Error::custom("no such slot"));
            }
            (first..=last).for_each(|slot| set.insert(Slot(slot)));
        }
        Ok(set)
    }
}

impl fmt::Debug for SlotSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SlotSet({} slots)", self.len())
    }
}

impl FromIterator<Slot> for SlotSet {
    fn from_iter<I: IntoIterator<Item = Slot>>(slots: I) -> Self {
        let mut set = SlotSet::empty();
        slots.into_iter().for_each(|slot| set.insert(slot));
        set
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn holds_what_was_inserted(slots in proptest::collection::btree_set(0..SLOTS, 0..64)) {
            let set: SlotSet = slots.iter().map(|s| Slot(*s)).collect();
            for slot in 0..SLOTS {
                prop_assert_eq!(set.contains(Slot(slot)), slots.contains(&slot));
            }
            prop_assert_eq!(set.len(), slots.len());
            prop_assert!(set.iter().eq(slots.iter().copied().map(Slot)));
            prop_assert_eq!(SlotSet::from_bytes(&set.to_bytes()), Ok(set.clone()));
            let mut encoded = bytes::BytesMut::new();
            set.encode(&mut encoded);
            prop_assert!(encoded.len() <= set.encoded_bytes());
            prop_assert_eq!(SlotSet::decode(&mut encoded.freeze()), Ok(set.clone()));
            let stored = postcard::to_vec(&set).expect("plain data");
            prop_assert_eq!(postcard::from_bytes::<SlotSet>(&stored), Ok(set));
        }

        #[test]
        fn sets_are_compared_slot_by_slot(
            here in proptest::collection::btree_set(0..90u16, 0..64),
            there in proptest::collection::btree_set(0..90u16, 0..9),
        ) {
            let set = |slots: &std::collections::BTreeSet<u16>| -> SlotSet {
                slots.iter().map(|slot| Slot(*slot)).collect()
            };
            let (mut both, mut rest) = (set(&here), set(&here));
            prop_assert_eq!(both.contains_all(&set(&there)), there.is_subset(&here));
            prop_assert_eq!(both.intersects(&set(&there)), !there.is_disjoint(&here));
            both.insert_all(&set(&there));
            rest.remove_all(&set(&there));
            prop_assert_eq!(both, set(&(&here | &there)));
            prop_assert_eq!(rest, set(&(&here - &there)));
        }
    }

    #[test]
    fn all_and_empty_and_no_slot() {
        assert_eq!(SlotSet::all().len(), usize::from(SLOTS));
        assert!(SlotSet::all().iter().eq((0..SLOTS).map(Slot)));
        assert!(SlotSet::empty().is_empty());
        assert!(!SlotSet::all().contains(Slot(SLOTS)));
        let mut set = SlotSet::all();
        set.remove(Slot(7));
        assert!(!set.contains(Slot(7)) && set.contains(Slot(8)));
    }

    #[test]
    fn people_read_ranges() {
        let set: SlotSet = [0, 1, 2, 9, 16383].map(Slot).into_iter().collect();
        assert_eq!(set.to_string(), "0-2 9 16383");
    }

    #[test]
    fn another_length_is_refused() {
        assert!(SlotSet::from_bytes(&[0; 2047]).is_err());
        assert!(SlotSet::from_bytes(&[0; 2049]).is_err());
    }
}
