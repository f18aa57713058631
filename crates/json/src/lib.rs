//! JSON documents and paths. Synchronous and deterministic, because apply runs them.

#![forbid(unsafe_code)]
