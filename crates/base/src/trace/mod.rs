//! L2: where the time of a request goes. See docs/adr/0030-operations.md.
//!
//! Queues read the clock once for each batch. A caller that has waited in one reports that [`Wait`] to its request's
//! [`Timeline`]. Only a request that is slow or sampled is looked at further: it enters the [`SlowLog`], or the
//! [`Tracer`] queues its spans for the [`Exporter`]. The timeline also adds up the time that the request ran
//! (`run_time`).

mod otlp;
mod run_time;
mod slow_log;
mod span;
mod stages;
mod timeline;
mod trace_settings;
mod tracer;

pub use otlp::Exporter;
pub use run_time::{
    RunShare, RunShares, at_positions, lap, measure, measure_reads, nanos, own_times, report_batch,
    run_times, unmeasured,
};
pub use slow_log::{
    KeyPrefix, RequestSummary, SLOW_ENTRIES_MAX, SlowEntry, SlowLog, SlowLogSettings, SlowRequest,
    causes_first,
};
pub use span::{Attribute, Span};
pub use stages::{EntryTimes, FrameTimes, Stage, StageTimes, Wait, WaitKind, micros};
pub use timeline::{Timeline, forward_span, report, report_ran, report_stage};
pub use trace_settings::{Collector, Ratio, TraceSettings, parse_headers};
pub use tracer::Tracer;

#[cfg(test)]
mod tests;
