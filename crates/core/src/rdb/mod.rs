//! Values in the RDB format of Redis and Valkey.

mod error;
mod footer;
mod lzf;
mod primitives;

pub use error::Error;
pub use footer::{seal, unseal};
pub use primitives::{RdbReader, put_string};

/// Precedes the source of a function library.
pub const OPCODE_FUNCTION: u8 = 245;
