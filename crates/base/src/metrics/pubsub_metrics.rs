//! Metrics of publish and subscribe. Channels are users' data and unbounded, so none is a label.

use prometheus::{IntCounter, IntGauge};

use super::Registrar;

#[derive(Clone, Debug)]
pub struct PubSubMetrics {
    pub subscribers: IntGauge,
    /// By `ChannelKind`.
    pub channels: [IntGauge; 3],
    pub published: IntCounter,
    pub delivered: IntCounter,
    pub dropped: IntCounter,
    pub slow_subscribers: IntCounter,
}

impl PubSubMetrics {
    pub(super) fn new(r: &mut Registrar) -> Self {
        let channels = r.gauges("pubsub_channels", "Names with a subscriber here", &["kind"]);
        PubSubMetrics {
            subscribers: r.gauge("pubsub_subscribers", "Connections with a subscription"),
            channels: ["plain", "pattern", "sharded"]
                .map(|kind| channels.with_label_values(&[kind])),
            published: r.counter("pubsub_published_total", "Messages of this node's clients"),
            delivered: r.counter("pubsub_delivered_total", "Messages queued for subscribers"),
            dropped: r.counter("pubsub_dropped_total", "Messages that a peer did not confirm"),
            slow_subscribers: r
                .counter("pubsub_slow_subscribers_total", "Subscribers closed for their backlog"),
        }
    }
}
