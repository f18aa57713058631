//! Metrics of the change feed's readers.

use prometheus::{IntCounter, IntCounterVec, IntGauge};
use raftcache_core::feed::ResyncReason;

use super::Registrar;

#[derive(Clone, Debug)]
pub struct FeedMetrics {
    pub watchers: IntGauge,
    pub events: IntCounter,
    /// By `ResyncReason`.
    pub resyncs: IntCounterVec,
    pub catch_up_reads: IntCounter,
}

impl FeedMetrics {
    pub(super) fn new(r: &mut Registrar) -> Self {
        let resyncs = r.counters("watch_resyncs_total", "Reports of missed changes", &["reason"]);
        for reason in (0..=u8::MAX).filter_map(ResyncReason::from_tag) {
            resyncs.with_label_values(&[reason.name()]);
        }
        FeedMetrics {
            watchers: r.gauge("watchers", "Open watches"),
            events: r.counter("watch_events_total", "Changes and listed keys read by watches"),
            resyncs,
            catch_up_reads: r
                .counter("watch_catch_up_reads_total", "Reads of a shard for a single watch"),
        }
    }
}
