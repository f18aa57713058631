//! Tests of large requests: parts in the log, the budgets of long entries, and large keys and strings.

mod assembled_batches;
mod large_keys;
mod long_budgets;
pub(super) mod long_strings;
