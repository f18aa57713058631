//! Publish and subscribe over the cluster, without the log (docs/adr/0030-pubsub.md).
//!
//! The path of a message: [`Broker::publish`] -> one `outbox` for each peer -> that peer's [`Broker`] -> its
//! `subscription_table` -> each subscriber's [`PushQueue`] -> the subscriber's connection.

mod broker;
mod census;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzed_frames;
mod message_frame;
mod outbox;
mod peer_receivers;
mod push_queue;
mod subscription_table;

pub use broker::Broker;
pub use census::{Census, ChannelFilter};
pub use push_queue::PushQueue;
pub use subscription_table::Subscriber;

#[cfg(test)]
mod tests;
