//! A document in a shard: its records, the budget of the call that reads them, and the commit of a change.

use raftcache_json::path::PathWork;
use raftcache_json::{Budget, Editor, Error, Node, Value, WriteSet};

use crate::collection::{Collection, CollectionRef, RecordsRef};
use crate::redis::call::{Db, Ttl, View};
use crate::types::{CollectionType, RespValue};

/// Scratch memory of a parsed value besides its bytes.
const VALUE_BYTES: usize = 48;

/// Charges a call for the work on one document. The call's meter keeps the reason of a refusal.
pub(super) struct ViewBudget<'a> {
    view: &'a dyn View,
    path_work: PathWork,
}

impl<'a> ViewBudget<'a> {
    pub(super) fn new(view: &'a dyn View) -> Self {
        ViewBudget { view, path_work: PathWork::default() }
    }
}

impl Budget for ViewBudget<'_> {
    fn charge_work(&self, bytes: usize) -> Result<(), Error> {
        self.view.charge_computation(bytes).map_err(|_| Error::OverBudget)
    }

    fn charge_scratch(&self, bytes: usize) -> Result<(), Error> {
        self.view.charge_scratch(bytes).map_err(|_| Error::OverBudget)
    }

    fn charge_output(&self, bytes: usize) -> Result<(), Error> {
        self.view.charge_reply(0, bytes).map_err(|_| Error::OverBudget)
    }

    fn count_path_work(&self, work: usize, root: &Node<'_>) -> Result<(), Error> {
        self.path_work.count(work, root)?;
        self.view.surcharge_path(work).map_err(|_| Error::OverBudget)
    }
}

/// The records of the document at `key`. The only error is `WRONGTYPE`.
pub(super) fn records_at<'a>(
    view: &'a dyn View,
    key: &[u8],
) -> Result<Option<RecordsRef<'a>>, RespValue> {
    Ok(view.collection(key, CollectionType::Json)?.and_then(CollectionRef::records))
}

/// Parses an argument, and charges its memory.
pub(super) fn parse_value(view: &dyn View, text: &[u8]) -> Result<Value, RespValue> {
    view.charge_scratch(VALUE_BYTES + text.len())?;
    let value = Value::parse(text)?;
    if value.packed_bytes() > text.len() {
        view.charge_scratch(value.packed_bytes() - text.len())?;
    }
    Ok(value)
}

/// The records that a command has computed for one key, and not yet stored.
pub(super) struct DocumentChange {
    writes: WriteSet,
    /// `writes` are a whole document.
    replaces: bool,
    bytes_after: u64,
}

impl DocumentChange {
    /// A whole document. The caller has checked that the key holds no other type.
    pub(super) fn replacement(writes: WriteSet) -> Self {
        let bytes_after = RecordsRef::default().bytes_after(writes.iter());
        DocumentChange { writes, replaces: true, bytes_after }
    }

    /// The edits of an editor over `records`.
    pub(super) fn patch(records: RecordsRef<'_>, editor: Editor<'_>) -> Self {
        let writes = editor.finish();
        let bytes_after = records.bytes_after(writes.iter());
        DocumentChange { writes, replaces: false, bytes_after }
    }

    /// Checks the limits. A command does so for all its keys before it writes the first.
    pub(super) fn reserve(&self, db: &dyn Db, key: &[u8]) -> Result<(), RespValue> {
        db.reserve(key, self.bytes_after, self.writes.footprint().bytes)
    }

    /// Stores a reserved change. As in Redis, even a new root keeps the key's deadline.
    pub(super) fn write(&self, db: &mut dyn Db, key: &[u8]) -> Result<(), RespValue> {
        if !self.replaces {
            return db.update(key, CollectionType::Json, &mut |value| self.write_to(value));
        }
        let mut value = Collection::new(CollectionType::Json, db.seed());
        self.write_to(&mut value);
        db.store_with(key, value, Ttl::Keep)
    }

    /// Reserves and stores the only change of a command.
    pub(super) fn commit(&self, db: &mut dyn Db, key: &[u8]) -> Result<(), RespValue> {
        self.reserve(db, key)?;
        self.write(db, key)
    }

    fn write_to(&self, value: &mut Collection) -> bool {
        let Some(mut records) = value.records_mut() else { return false };
        for (key, record) in self.writes.iter() {
            match record {
                Some(record) => records.put(key, record),
                None => records.remove(key),
            }
        }
        true
    }
}
