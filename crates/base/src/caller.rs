//! What a front end and the service share about the client of a request: whether it still waits, and whether it got its
//! popped elements.

pub mod delivery;
pub mod presence;
