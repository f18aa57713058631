//! Bounds the work, the memory and the reply of a request (INV-8).
//!
//! The leader predicts the cost of writes before it puts them into one log entry (`work.rs`). At apply, a call counts
//! its cost as it runs, and is refused before it writes (`call_budget.rs`). All steps of a request share one limit on
//! their allocations (`request_memory.rs`). A request that may meet a limit first runs on a copy of its keys, so that
//! it can be refused as a whole (`trial.rs`). The growth of record maps is known only when their calls run
//! (`record_growth.rs`).

pub(super) mod call_budget;
pub(super) mod record_growth;
pub(super) mod request_memory;
pub(super) mod trial;
pub(super) mod work;
