//! Keeps the last string that a log entry or an overlay has decompressed, so that many reads of its parts do that once.

use bytes::Bytes;

use crate::collection::StringValue;
use crate::shard::keyspace::EntryRef;
use crate::shard::machine::Machine;

/// The plain bytes of the entry with this version and data hash.
#[derive(Clone, Debug)]
pub(in crate::shard::machine) struct DecompressedString {
    of: (u64, u64),
    plain: Bytes,
}

impl Machine {
    fn kept_plain(&self, entry: &EntryRef<'_>) -> Option<&Bytes> {
        let kept = self.budget.decompressed.as_ref().filter(|_| entry.is_compressed())?;
        (kept.of == (entry.version, entry.data_hash())).then_some(&kept.plain)
    }

    /// The plain value of a string, without joining its chunks.
    pub(in crate::shard::machine) fn string_of(&self, entry: &EntryRef<'_>) -> StringValue {
        self.kept_plain(entry)
            .map_or_else(|| entry.string_value(), |kept| StringValue::Flat(kept.clone()))
    }

    /// The key's entry, if `keep_plain` would decompress it.
    pub(in crate::shard::machine) fn to_decompress(&self, key: &[u8]) -> Option<EntryRef<'_>> {
        if self.keyspace.saved_bytes() == 0 || !self.level.has_edited_strings() {
            return None;
        }
        self.live_entry(key)
            .filter(|entry| entry.is_compressed() && self.kept_plain(entry).is_none())
    }

    /// Decompresses a key's value for `string_of`. A tiered value must be pinned.
    pub(in crate::shard::machine) fn keep_plain(&mut self, key: &[u8]) {
        if let Some(entry) = self.to_decompress(key) {
            let (of, plain) = ((entry.version, entry.data_hash()), entry.value());
            self.budget.decompressed = Some(DecompressedString { of, plain });
        }
    }
}
