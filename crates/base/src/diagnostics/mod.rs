//! L2: how a process examines itself: CPU profiles, threads, the log filter, and the findings of `raftcache doctor`.
//! See docs/operate/monitoring.md#find-the-cause.

pub mod cpu_profile;
pub mod finding;
pub mod flame_graph;
pub mod live_filter;
pub mod pprof_format;
pub mod profiler;
#[cfg(all(target_os = "linux", target_arch = "x86_64", target_env = "gnu"))]
mod sampler;
#[cfg(all(target_os = "linux", target_arch = "x86_64", target_env = "gnu"))]
mod symbols;
pub mod threads;

raftcache_core::section! {
    /// Section `debug`.
    #[derive(Copy)]
    pub struct DebugOptions {
        /// Serve [profiles](docs/operate/monitoring.md#take-a-cpu-profile) at `/debug/pprof/` to admins. `raftcache dev`
        /// turns it on.
        profiling: bool = false;
    }
}
