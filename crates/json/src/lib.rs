//! JSON documents and paths. Synchronous and deterministic, because apply runs them.
//!
//! ```text
//! path                       paths, evaluated over nodes
//! edit, text, validate       edits into a write set; text output; the check of a whole document
//! value, parse               a parsed argument
//! node, location, sequence   a handle of a stored value; its address; the contents of strings and containers
//! tree                       a counted B+ tree of pages, for all long strings and containers
//! records, store             the records of a document; pending writes over them
//! packed, number, budget     the binary form of a value; numbers; limits and errors
//! ```
//!
//! Records, charges and error texts are rules of apply (docs/adr/0009-values.md). Records may be forged: readers
//! return [`Error::Damaged`], and charge each page that they read.

#![forbid(unsafe_code)]

mod budget;
mod edit;
mod location;
mod node;
mod number;
mod packed;
mod parse;
pub mod path;
mod records;
mod sequence;
mod store;
mod text;
mod tree;
mod validate;
mod value;

pub use budget::{Budget, DEPTH_MAX, Error, FixedBudget, Unlimited};
pub use edit::{Edit, Editor, footprint_max, records_from_text};
pub use location::Location;
pub use node::{Children, Members, Node};
pub use number::Number;
pub use packed::Kind;
pub use records::{Footprint, RECORD_BYTES_MAX, ROOT_KEY, RecordSource, WriteSet};
pub use text::{TextFormat, TextWriter};
pub use validate::validate;
pub use value::Value;

#[cfg(test)]
mod tests;
