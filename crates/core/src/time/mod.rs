//! Rules about time. Every clock reading is an argument.

pub mod clock_rate;
pub mod log_time;
pub mod queue_delay;
pub mod round_pacing;
