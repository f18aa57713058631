//! The values of RedisJSON and RedisBloom. The inputs that these readers accept are a rule of level 4.
//!
//! ```text
//! document, filter     one type each, in both directions
//! cbor, document_text  the binary encodings of a document, turned into its text
//! items                the framing that Redis gives the data of every module
//! ```
//!
//! A value is read twice. The first pass takes declared lengths, so the caller can refuse a size before it is allocated.

mod cbor;
mod document;
mod document_text;
mod filter;
mod items;
#[cfg(test)]
mod tests;

pub use document::{document_text, encode_document};
pub(super) use filter::put_filter;
pub use items::ModuleId;
pub(super) use items::ModuleReader;

use super::error::Error;
use super::value_type::RdbType;
use crate::collection::Collection;

impl ModuleReader<'_> {
    /// Reads a value without keeping it, and counts its elements and bytes.
    pub fn measure(&mut self, layout: RdbType) -> Result<(), Error> {
        match (layout, self.version(layout)?) {
            (RdbType::Json, version) => self.measure_document(version),
            (_, version) => self.measure_filter(version),
        }
    }

    /// Builds a value. `seed` is the cluster's.
    pub fn load(&mut self, layout: RdbType, seed: u64) -> Result<Collection, Error> {
        match (layout, self.version(layout)?) {
            (RdbType::Json, version) => self.load_document(version, seed),
            (_, version) => self.load_filter(version, seed),
        }
    }
}
