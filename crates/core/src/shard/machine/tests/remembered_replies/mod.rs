//! Tests of remembered replies (INV-6): retries, large replies, and the replies of pops.

mod budget_shares;
mod caller_ids;
mod large_replies;
pub(super) mod pinned_replies;
mod put_backs;
pub(crate) mod retries;
