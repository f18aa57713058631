//! Takes an admitted operation to its shards, and retries until it has an answer.
//!
//! 1. **Split.** An operation on one shard is one `ShardRequest`. A pipeline is split by shard (`multi`), and its
//!    results are put back in order (`indexed`). Scans, sizes and flushes go to all shards (`fan_out`).
//!    `script_routing` picks the shard of a script without keys.
//! 2. **Attempt.** The `Dispatcher` asks the router for a target (`dispatcher`). It calls the local replica, or
//!    forwards the request to a peer, which serves it in `forwarded`. A request that needs several shards at once goes
//!    to the coordinator. So does a script that lately needed several (`spanning_scripts`).
//! 3. **Retry.** A `RetryState` keeps the request id, the deadline and the earlier failures. The attempts end with an
//!    answer, a final error or the deadline. `measure` counts retries and refusals.
//! 4. **Release.** The node lets the shard free a large reply, or the delivered reply of a pop (`acknowledger`). If a
//!    pop's reply reaches nobody, the node puts its elements back (`abandoned_pops`). If the node dies, the
//!    shard's leader does, unless a node knows of the delivery (`pop_exchange`, `pop_ledger`).
//!
//! Reads can share work. A request's reads on one shard run in rounds (`shard_reads`), and so can the reads of a hot
//! key (`hot_reads`). A read of several shards usually needs no coordinator (`baseline_reads`). A transaction
//! that only reads takes the same ways (`multi::read_only`), and so do the large reads of one that writes
//! (`multi::early_reads`).

pub(crate) mod abandoned_pops;
pub(crate) mod acknowledger;
mod baseline_reads;
mod coordinator_search;
pub(crate) mod dispatcher;
mod fan_out;
pub(crate) mod forwarded;
pub(crate) mod hot_reads;
mod indexed;
pub(crate) mod measure;
mod multi;
pub(crate) mod pop_exchange;
mod pop_ledger;
pub(crate) mod script_routing;
mod shard_reads;
mod spanning_scripts;
