//! Tests of peer connections, over TCP and simulated.

mod late_frames;
mod redials;
pub(crate) mod simulated;
pub(crate) mod tcp;
pub(crate) mod tcp_cluster;
