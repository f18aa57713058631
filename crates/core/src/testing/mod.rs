//! Hooks for tests. Without the feature `testing` each is an empty function.

pub mod mutant;
pub mod probe;
pub mod tiny;
