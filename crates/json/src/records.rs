//! The records of a document: one root, and pages under their ids.
//!
//! | record | key | value |
//! | --- | --- | --- |
//! | root | `00` | version `01`, the value, the next page id |
//! | leaf | page id, big-endian, without leading zeros | `00`, entries |
//! | branch | page id, likewise | height; for each child its id, its number of leaf entries, and its first key or 0 |
//!
//! | tree | entry of a leaf |
//! | --- | --- |
//! | string | a byte; a leaf holds whole characters |
//! | array | a value |
//! | object | serial number (the key), name, value; a name is a string value, and can be paged |
//! | index | a key of 8 bytes: the high 24 bits of the name's XXH3-64, above 40 bits of serial number |
//!
//! An index of whole names would store each name twice. The hash has no seed, so records are valid in every cluster.
//! Names that collide are compared one by one, which counts against the limit on work. An object that has used 2^40
//! serial numbers is rewritten once.
//!
//! The cuts between pages (`tree/builder.rs`) are rules of apply. Two documents with the same text can have different
//! records, if their edits differed.

use std::collections::BTreeMap;

use crate::budget::{Budget, Error, RECORD_WORK, ensure};
use crate::packed::{take_byte, take_value, take_varint};

/// The key of the record that every document has.
pub const ROOT_KEY: &[u8] = &[0];
/// Most bytes of a record's value.
pub const RECORD_BYTES_MAX: usize = 4096;
/// The first byte of the root record.
pub(crate) const FORMAT_VERSION: u8 = 1;

/// The records of one document.
pub trait RecordSource {
    fn record(&self, key: &[u8]) -> Option<&[u8]>;
}

impl RecordSource for BTreeMap<Vec<u8>, Vec<u8>> {
    fn record(&self, key: &[u8]) -> Option<&[u8]> {
        self.get(key).map(Vec::as_slice)
    }
}

pub(crate) struct NoRecords;

impl RecordSource for NoRecords {
    fn record(&self, _: &[u8]) -> Option<&[u8]> {
        None
    }
}

/// A number of records, and the bytes of their keys and values.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Footprint {
    pub records: usize,
    pub bytes: usize,
}

/// A page's id, big-endian.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct PageKey([u8; 8]);

impl PageKey {
    pub fn new(id: u64) -> Self {
        PageKey(id.to_be_bytes())
    }

    /// Without leading zeros, so it is never `ROOT_KEY`.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0[u64::from_be_bytes(self.0).leading_zeros() as usize / 8..]
    }
}

pub(crate) struct RootRecord<'a> {
    pub value: &'a [u8],
    /// Invariant: above the id of every page.
    pub next_id: u64,
}

impl<'a> RootRecord<'a> {
    pub fn decode(record: Option<&'a [u8]>) -> Result<Self, Error> {
        let Some(mut record) = record else { return Err(Error::Damaged) };
        ensure(record.len() <= RECORD_BYTES_MAX && take_byte(&mut record)? == FORMAT_VERSION)?;
        let value = take_value(&mut record)?;
        let next_id = take_varint(&mut record)?;
        ensure(record.is_empty() && next_id > 0)?;
        Ok(RootRecord { value, next_id })
    }
}

/// A source, and the budget that pays for reading it.
#[derive(Clone, Copy)]
pub(crate) struct RecordReader<'a> {
    pub source: &'a dyn RecordSource,
    pub budget: &'a dyn Budget,
}

impl<'a> RecordReader<'a> {
    pub fn page(&self, id: u64) -> Result<&'a [u8], Error> {
        self.budget.charge_work(RECORD_WORK)?;
        let record = self.source.record(PageKey::new(id).as_bytes());
        record.filter(|record| id > 0 && record.len() <= RECORD_BYTES_MAX).ok_or(Error::Damaged)
    }
}

/// The records that an edit puts and removes.
#[derive(Clone, Default, Debug)]
pub struct WriteSet {
    /// Apart from the pages, so that the edit of a small document allocates no map.
    pub(crate) root: Option<Vec<u8>>,
    pub(crate) pages: BTreeMap<PageKey, Option<Vec<u8>>>,
}

impl WriteSet {
    /// Each key once, the root first. `None` removes the record.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> + Clone {
        let root = self.root.iter().map(|root| (ROOT_KEY, Some(root.as_slice())));
        root.chain(self.pages.iter().map(|(key, page)| (key.as_bytes(), page.as_deref())))
    }

    pub fn puts(&self) -> impl Iterator<Item = (&[u8], &[u8])> + Clone {
        self.iter().filter_map(|(key, record)| Some((key, record?)))
    }

    pub fn len(&self) -> usize {
        usize::from(self.root.is_some()) + self.pages.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The size of the puts.
    pub fn footprint(&self) -> Footprint {
        self.puts().fold(Footprint::default(), |sum, (key, record)| Footprint {
            records: sum.records + 1,
            bytes: sum.bytes + key.len() + record.len(),
        })
    }

    pub fn apply_to(&self, records: &mut BTreeMap<Vec<u8>, Vec<u8>>) {
        for (key, record) in self.iter() {
            match record {
                Some(record) => records.insert(key.to_vec(), record.to_vec()),
                None => records.remove(key),
            };
        }
    }

    /// `Some(None)` if the record is removed.
    pub(crate) fn change(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        if key == ROOT_KEY {
            return self.root.as_deref().map(Some);
        }
        let page_key = PageKey::new(key.iter().fold(0, |id, byte| (id << 8) | u64::from(*byte)));
        self.pages.get(&page_key).filter(|_| page_key.as_bytes() == key).map(Option::as_deref)
    }
}

impl RecordSource for WriteSet {
    fn record(&self, key: &[u8]) -> Option<&[u8]> {
        self.change(key).flatten()
    }
}
