//! Reads the parts of an HTTP request.
//!
//! A handler takes the timeout, the read consistency and the trace from the head (`head.rs`), and the key and the
//! parameters from the URL (`path.rs`). It reads the body within limits of size and time (`body.rs`). Entity tags
//! become conditions on the key's version (`precondition.rs`).

pub(super) mod body;
pub(super) mod head;
pub(super) mod path;
pub(super) mod precondition;
