//! Keeps the cluster's users equal on all nodes (docs/adr/0029-users.md).
//!
//! Any node can change the users: it reads them, applies the change, and proposes a compare-and-set to the controller
//! (`changes.rs`). Nodes also pass committed users to each other, which needs no quorum (`exchange.rs`).

pub(crate) mod changes;
mod exchange;
