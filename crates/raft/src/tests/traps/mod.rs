//! A test for each known pitfall of running Raft. Where a safeguard can be disabled, its test also runs without it and
//! expects the violation.

mod carried;
mod digest;
mod disk;
mod election;
mod freshness;
mod heartbeats;
mod install;
mod late_frames;
mod members;
mod outcomes;
mod reads;
mod replication;
mod restart;
mod shortened;
mod snapshot;
mod spare;
