//! Text as users write it: decimal numbers, glob patterns, sizes and durations.

pub mod decimal;
pub mod glob;
pub mod units;
