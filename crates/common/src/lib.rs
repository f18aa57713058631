//! The rules that a node and its clients must agree on: the slot of a key, the limits of the protocol, and the
//! outcome of a failed operation.
//!
//! Internal to raftcache: programs use `raftcache-client`.
#![forbid(unsafe_code)]

pub mod limits;
pub mod outcome;
pub mod slot;
