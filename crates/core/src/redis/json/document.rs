//! A document in a shard: its records, the budget of the call that reads them, and the commit of a change.

use raftcache_json::path::PathWork;
use raftcache_json::{Budget, Edit, Editor, Error, Value, WriteSet};

use crate::collection::{Collection, CollectionRef, RecordsRef};
use crate::redis::call::{Db, Ttl, View};
use crate::types::{CollectionType, RespValue};

/// Scratch memory of a parsed value besides its bytes.
const VALUE_BYTES: usize = 48;
/// Work for each byte that is copied to several matches. The limit on work then allows about as much as that on memory.
const COPY_WORK_FACTOR: usize = 16;

/// Charges a call for the work on one document. The call's meter keeps the reason of a refusal.
pub(super) struct ViewBudget<'a> {
    view: &'a dyn View,
    path_work: PathWork,
}

impl<'a> ViewBudget<'a> {
    pub(super) fn new(view: &'a dyn View, records: RecordsRef<'_>) -> Self {
        let bytes = usize::try_from(records.collection().logical_bytes()).unwrap_or(usize::MAX);
        ViewBudget { view, path_work: PathWork::new(bytes) }
    }

    /// The budget for parsing a path or writing a reply, where no document is read.
    pub(super) fn without_document(view: &'a dyn View) -> Self {
        ViewBudget { view, path_work: PathWork::new(0) }
    }

    /// Raises the document's limit on work for a value that becomes its root.
    pub(super) fn add_root(&self, value: &Value) {
        self.path_work.add_bytes(value.packed_bytes());
    }

    /// Refuses too many copies of a command's value before the first is made. The copies count as part of the document.
    pub(super) fn charge_copies(&self, edit: Edit<'_>, count: usize) -> Result<(), RespValue> {
        let bytes: usize = match edit {
            Edit::Replace(value) | Edit::Merge(value) | Edit::SetMember(_, value) => {
                value.packed_bytes()
            }
            Edit::Insert(_, values) => values.iter().map(Value::packed_bytes).sum(),
            Edit::AppendString(suffix) => suffix.len(),
            _ => 0,
        };
        let bytes = bytes.saturating_mul(count);
        if count > 1 {
            self.view.charge_scan(0, bytes.saturating_mul(COPY_WORK_FACTOR))?;
        }
        self.path_work.add_bytes(bytes);
        Ok(())
    }
}

impl Budget for ViewBudget<'_> {
    fn charge_work(&self, bytes: usize) -> Result<(), Error> {
        self.path_work.count(bytes)?;
        self.view.charge_json(bytes).map_err(|_| Error::OverBudget)
    }

    fn charge_scratch(&self, bytes: usize) -> Result<(), Error> {
        self.view.charge_scratch(bytes).map_err(|_| Error::OverBudget)
    }

    fn charge_output(&self, bytes: usize) -> Result<(), Error> {
        self.view.charge_reply(0, bytes).map_err(|_| Error::OverBudget)
    }

    fn begin_search(&self) {
        self.path_work.begin();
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
