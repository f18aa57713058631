//! Pending writes over the records of a document.

use std::borrow::Cow;

use crate::budget::{Budget, Error, RECORD_WORK, copy_work, ensure};
use crate::packed::put_varint;
use crate::records::{PageKey, RECORD_BYTES_MAX, ROOT_KEY, RecordReader, RecordSource, WriteSet};

/// Memory of an entry of the write set, besides its record.
pub const CHANGE_BYTES: usize = 64;

pub struct PageStore<'a> {
    source: &'a dyn RecordSource,
    pub budget: &'a dyn Budget,
    pub writes: WriteSet,
    pub next_id: u64,
}

impl<'a> PageStore<'a> {
    pub fn new(source: &'a dyn RecordSource, budget: &'a dyn Budget) -> Self {
        PageStore { source, budget, writes: WriteSet::default(), next_id: 1 }
    }

    /// Reads the pending writes too.
    pub fn reader(&self) -> RecordReader<'_> {
        RecordReader { source: self, budget: self.budget }
    }

    /// The root record, which stays readable during writes.
    pub fn load_root(&self) -> Option<Cow<'a, [u8]>> {
        match &self.writes.root {
            Some(root) => Some(Cow::Owned(root.clone())),
            None => self.source.record(ROOT_KEY).map(Cow::Borrowed),
        }
    }

    /// A page that stays readable during writes.
    pub fn load(&self, id: u64) -> Result<Cow<'a, [u8]>, Error> {
        if self.writes.pages.contains_key(&PageKey::new(id)) {
            return Ok(Cow::Owned(self.reader().page(id)?.to_vec()));
        }
        RecordReader { source: self.source, budget: self.budget }.page(id).map(Cow::Borrowed)
    }

    /// Completes a root record that has its version and value.
    pub fn put_root(&mut self, mut record: Vec<u8>) -> Result<(), Error> {
        put_varint(&mut record, self.next_id);
        ensure(record.len() <= RECORD_BYTES_MAX)?;
        if record.capacity() > 2 * record.len() + RECORD_BYTES_MAX / 16 {
            record.shrink_to_fit();
        }
        let charged = self.writes.root.as_ref().map_or(0, Vec::len);
        self.budget.charge_scratch(record.len().saturating_sub(charged))?;
        self.writes.root = Some(record);
        Ok(())
    }

    /// Replaces the page `reused`, or adds one. Returns its id.
    pub fn put(&mut self, reused: Option<u64>, record: Vec<u8>) -> Result<u64, Error> {
        ensure(record.len() <= RECORD_BYTES_MAX)?;
        self.budget.charge_work(RECORD_WORK + copy_work(record.len()))?;
        let id = reused.unwrap_or(self.next_id);
        let key = PageKey::new(id);
        if reused.is_none() {
            self.next_id = id.checked_add(1).ok_or(Error::Damaged)?;
        } else if self.record(key.as_bytes()) == Some(record.as_slice()) {
            return Ok(id);
        }
        let bytes = CHANGE_BYTES + record.len();
        let replaced = self.writes.pages.insert(key, Some(record)).flatten();
        let charged = replaced.map_or(0, |record| CHANGE_BYTES + record.len());
        self.budget.charge_scratch(bytes.saturating_sub(charged))?;
        Ok(id)
    }

    /// The caller has charged `CHANGE_BYTES`.
    pub fn remove(&mut self, id: u64) {
        let key = PageKey::new(id);
        let was_written = self.writes.pages.insert(key, None).is_some();
        if was_written && self.source.record(key.as_bytes()).is_none() {
            self.writes.pages.remove(&key);
        }
    }
}

impl RecordSource for PageStore<'_> {
    fn record(&self, key: &[u8]) -> Option<&[u8]> {
        self.writes.change(key).unwrap_or_else(|| self.source.record(key))
    }
}
