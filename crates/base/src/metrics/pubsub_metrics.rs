//! Metrics of publish and subscribe. Channels are users' data and unbounded, so none is a label.

use prometheus::{IntCounter, IntGauge, IntGaugeVec};

use crate::metric_set;
use crate::metrics::Section;

metric_set! {
    pub struct PubSubMetrics(r) {
        /// Connections with a [subscription](../guide/pubsub.md).
        #[metric(Section::Connections, "connections")]
        pub subscribers: IntGauge = r.gauge("pubsub_subscribers", "Connections with a subscription");
        /// Names with a subscriber on this node: `plain`, `pattern` or `sharded`.
        #[metric(Section::Connections, "names")]
        pub channels: [IntGauge; 3] = by_kind(&r.gauges("pubsub_channels", "Names with a subscriber here", &["kind"]));
        /// Messages that this node has sent: those of its clients, and of the scripts and transactions that it ran.
        #[metric(Section::Connections, "messages")]
        pub published: IntCounter = r.counter("pubsub_published_total", "Messages that this node has sent");
        /// Messages queued for this node's subscribers, once for each receiver.
        #[metric(Section::Connections, "messages")]
        pub delivered: IntCounter = r.counter("pubsub_delivered_total", "Messages queued for subscribers");
        /// Messages that another node did not confirm, once for each such node. That node closes its subscribers.
        #[metric(Section::Connections, "messages")]
        pub dropped: IntCounter = r.counter("pubsub_dropped_total", "Messages that a peer did not confirm");
        /// Subscribers that were closed because too many messages waited for them.
        #[metric(Section::Connections, "connections")]
        pub slow_subscribers: IntCounter =
            r.counter("pubsub_slow_subscribers_total", "Subscribers closed for their backlog");
        /// Subscribers that were closed because they may have missed a message, for example after a node has crashed.
        #[metric(Section::Connections, "connections")]
        pub gap_closures: IntCounter =
            r.counter("pubsub_gap_closures_total", "Subscribers closed after a gap");
    }
}

/// In the order of `ChannelKind`.
fn by_kind(channels: &IntGaugeVec) -> [IntGauge; 3] {
    ["plain", "pattern", "sharded"].map(|kind| channels.with_label_values(&[kind]))
}
