//! Edits of a document, collected in a write set.
//!
//! An edit is a function from a value's packed bytes to new ones, which it appends to its parent's buffer. On the way it
//! writes and frees the value's pages. The edits of a command are sorted, so that one descent from the root applies all.
//!
//! ```text
//! editor      the descent, and each kind of edit
//! merge       members by name; RFC 7396
//! container   changes the entries of one string, array or object
//! paging      stores and frees values; moves contents into pages and back
//! ```

mod container;
mod editor;
mod merge;
mod paging;

pub use editor::{Edit, Editor, records_from_text};
pub use paging::footprint_max;
