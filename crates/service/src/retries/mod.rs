//! The rules that make a retry safe (INV-5, INV-6). The loops that follow them are in `dispatch`.
//!
//! A write gets its request id from its caller, or from the node's pool (`request_ids`). It keeps that id through all
//! attempts, so its shard applies it once. After each failure, `attempts` decides whether to follow a leader hint, to
//! pause, or to fail. Once an attempt may have been proposed, a failure of the write has the outcome `Unknown`.

pub(crate) mod attempts;
pub(crate) mod request_ids;
pub(crate) mod room_wait;
