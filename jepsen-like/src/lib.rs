//! Tests a raftcache cluster as its users meet it: through its protocols, while nodes are killed, stand
//! still or are cut off; then checks whether what the clients saw can have happened.
//!
//! ```text
//! main.rs      arguments -> run, check, report
//! run          starts clients and faults, heals, reads everything a last time
//! nemesis      which fault comes when; nodes: how they come and go
//! upgrade/     from an old release to the new build and the next level
//! near_limit   fills a small cluster before the faults, and restores its backup after them
//! recopying    runs a follower cluster, and makes it copy its source again and again
//! strategy     turns a strategy for hot keys on, and checks that it was used
//! spilling     turns compression and a disk tier on, and checks that both were used
//! leases       turns lease reads on and off, and checks that leases were used
//! outages      judges for how long a shard answered nobody
//! demo         the same to look at
//! cluster/     nodes as processes with a proxy between them, containers of Compose, or just addresses
//! workloads/   what clients do; one file a workload: its operations, its clients, its rule
//! wire/        the same few commands over gRPC, RESP and HTTP
//! foreign      one workload through client libraries of others, in Python
//! check/       looks for an order that a model accepts, and for the smallest part that has none
//! report/      one page of HTML
//! history      operations and faults, one JSON object a line
//! ```
//!
//! `docs/guide/fault-tests.md` tells how to use it and what a history looks like.
#![forbid(unsafe_code)]

pub mod binary;
pub mod check;
pub mod cluster;
pub mod demo;
pub mod foreign;
pub mod history;
mod leases;
pub mod near_limit;
pub mod nemesis;
pub mod nodes;
mod outages;
pub mod recopying;
pub mod report;
pub mod run;
mod shards;
pub mod spilling;
mod steady_leaders;
pub mod strategy;
pub mod upgrade;
pub mod wire;
pub mod workloads;
