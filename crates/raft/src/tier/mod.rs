//! A replica's use of the disk tier: which values stay in memory, and how cold ones are read.

pub(crate) mod cold_streams;
pub mod replica_tier;
pub mod residency;
