//! What a front end and the service share about the client of a request: whether it still waits, whether it got its
//! popped elements, and when its connection may read.

pub mod delivery;
pub mod presence;
pub mod read_gate;
