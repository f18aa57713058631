//! Encodings of log entries, forwarded operations and the Redis protocol.

pub mod cluster_record;
pub mod feed_frames;
pub mod forward;
pub mod forward_error;
pub mod forward_timing;
pub mod log_record;
pub mod part_record;
pub mod resp;
pub mod wait_frames;
