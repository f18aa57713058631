//! The front end for Redis clients, over real sockets to real nodes in this process.

mod big_keys;
pub mod client;
mod conditions;
mod cross_shard;
mod databases;
mod hash_fields;
mod large;
mod lease_reads;
mod library;
mod limits;
mod locks;
mod maxmemory;
pub mod nodes;
mod routing;
mod sentinel;
mod sentinel_port;
mod sequences;
mod session;
mod tools;
mod transactions;
mod ttls;
mod unix_socket;
