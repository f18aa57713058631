//! INV-8 with real processes: crowds of idle connections, clients that misbehave, and ten times more
//! load than the cluster can take. What a well-behaved client sees meanwhile is measured and printed.
//!
//! `RAFTCACHE_OVERLOAD_S` is how long the storm lasts, 10 seconds unless set.

mod bystanders;
mod crowd;
mod idle_buffers;
mod protocols;
mod raw;
mod resident;
mod slow;
mod storm;
mod untaken;
pub mod watch;
