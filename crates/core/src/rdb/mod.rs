//! Values in the RDB format of Redis and Valkey (ADR 0028). The layouts are those that Redis 6.2, 7.0 and 8.8 and
//! Valkey 9.1 write; `payloads.txt` has samples.
//!
//! ```text
//! load, save                    parts to a size or a value; a value to bytes
//! modules                       JSON documents and Bloom filters, which have no parts
//! read_value, read_stream       bytes of any type to parts
//! parts, value_type             the common form of all types; their numbers
//! packed_list                   listpacks, ziplists and intsets
//! primitives, lzf, footer       numbers and strings; version and checksum
//! ```
//!
//! A payload of `DUMP` is a type, a value and a footer. A file has a key between type and value, so the type is passed
//! apart. `RESTORE` logs its payload: the inputs that the reader accepts are a rule of level 3, or of
//! level 4 for `modules`.

mod error;
mod footer;
mod load;
mod lzf;
mod modules;
pub mod opcode;
mod packed_list;
mod parts;
mod primitives;
mod read_stream;
mod read_value;
mod save;
mod value_type;

pub use error::Error;
pub use footer::{FileChecksum, seal, unseal};
pub use load::{EncodedValue, LoadedValue, ParsedPayload, PrebuiltPayload, ValueSize};
pub use modules::{ModuleId, document_text, encode_document};
pub use parts::RdbClock;
pub use primitives::{RdbReader, put_string};
pub use save::{RdbDialect, RdbWriter};
pub use value_type::RdbType;

#[cfg(test)]
mod tests;
