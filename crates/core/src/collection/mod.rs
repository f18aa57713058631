//! Hashes, lists, sets, sorted sets, streams and record maps (ADR 0009).
//!
//! ```text
//! hash, list, set, sorted_set, stream   typed reads and writes
//! stream_side                           the consumer groups and idempotent producers of a stream
//! records                               the records of a JSON document or a Bloom filter
//! element_batch                         a whole value, built at once
//! paged_string, string_value            a long string as a list of chunks; a string in either form
//! forms, patch, page_edit, fragments    a value in either form; a large value in bounded pages
//! side_tree, value_clock                field deadlines and consumer groups as bytes; their time
//! small, large                          packed bytes; one or two trees
//! tree, leaf                            a counted B+ tree whose clones share pages
//! element, summary                      a key and a value; count, size and digest of a run of elements
//! ```
//!
//! Order, logical size and digest never depend on the shape of a tree (INV-3). Ranks count from 0 in ascending order,
//! and ranges of ranks are clamped to the length.

mod element;
mod element_batch;
mod field_deadlines;
mod forms;
mod fragments;
mod hash;
mod large;
mod leaf;
mod list;
mod page_edit;
mod paged_string;
mod patch;
mod records;
mod set;
mod side_tree;
mod small;
mod sorted_set;
mod stream;
mod stream_id;
mod stream_side;
mod string_value;
mod summary;
mod tree;
mod value_clock;

pub use element_batch::ElementBatch;
pub use field_deadlines::FieldDeadlines;
pub use forms::{Collection, CollectionRef, ElementIter, Form};
pub use hash::{HashMut, HashRef, LiveHash, deadlines_size};
pub use large::{DamagedPage, Large, ordering_hash};
pub use list::{ListMut, ListRef};
pub use paged_string::{PagedString, STRING_CHUNK_BYTES};
pub use patch::{
    PageInfo, Pages, change_page_clock, joins_fragments, page_has_side, page_level, validate_page,
};
pub use records::{RecordsMut, RecordsRef};
pub use set::{SetIndex, SetMut, SetRef};
pub use side_tree::{SIDE_TREE_BYTES, SideMut, SideRef};
pub use small::{SMALL_BYTES_MAX, small_level, validate_small};
pub use sorted_set::{SortedSetMut, SortedSetRef};
pub use stream::{StreamFields, StreamMut, StreamRef};
pub use stream_id::{StreamId, StreamMeta};
pub use stream_side::groups::{
    ConsumerId, ConsumerRef, ConsumerTimes, GroupPosition, GroupRef, PendingEntry, StreamGroupId,
};
pub use stream_side::producers::{ProducerSettings, RememberedMessage};
pub use string_value::StringValue;
pub use summary::logical_bytes as elements_bytes;
pub use tree::relocate::{RelocationCounts, Relocator};
pub use value_clock::ValueClock;

#[cfg(test)]
mod tests;
