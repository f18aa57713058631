//! The Redis protocol (RESP), without IO.
//!
//! [`parse`] reads requests, [`encode`] writes replies. docs/adr/0012 explains why the parser is not a dependency.

pub mod encode;
mod line;
pub mod parse;
