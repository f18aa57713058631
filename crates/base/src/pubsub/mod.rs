//! Publish and subscribe over the cluster, without the log (docs/adr/0024-pubsub.md).
//!
//! The path of a message: [`Broker::publish`], or [`PendingCommit::publish`] for a script -> the node's `broadcast`, which
//! numbers it -> one `outbox` for each node, this one too -> that node's `inbox`, which keeps the order and finds gaps ->
//! its `subscription_table` -> each subscriber's [`PushQueue`] -> the subscriber's connection.

mod broadcast;
mod broker;
mod census;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzed_frames;
mod heartbeats;
mod inbox;
mod message_frame;
mod outbox;
mod peer_receivers;
mod push_queue;
mod receipts;
mod subscription_table;

pub use broadcast::{PendingCommit, Takeover};
pub use broker::Broker;
pub use census::{Census, ChannelFilter};
pub use push_queue::PushQueue;
pub use receipts::Receipts;
pub use subscription_table::Subscriber;

#[cfg(test)]
mod tests;
