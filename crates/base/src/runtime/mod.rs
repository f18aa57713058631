//! L0: clocks, tasks and watches on top of tokio.

pub mod build_id;
pub mod clock;
pub mod heavy;
pub mod interruptions;
pub mod log_limit;
pub mod sampler;
pub mod secret;
#[cfg(any(test, feature = "testing"))]
pub mod sim_clock;
#[cfg(any(test, feature = "testing"))]
pub mod sim_process;
pub mod striped;
pub mod task;
pub mod timers;
pub mod watch;
pub mod watchdog;

pub use raftcache_client::shared::{backoff, claim, random};
