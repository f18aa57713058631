//! Runs requests over several shards (INV-9). Nothing here changes replicated state.
//!
//! ```text
//! batch_runner    the coordinator runs a batch, request by request
//! held_keys       routes the steps of a request to their shards
//! spanning_step   one step with keys of several shards
//! speculation, shard_journal, reply_history   a batch's messages go to remote overlays in bulk
//! overlay_links   the coordinator's exchanges with the overlays
//! overlay_message, overlay_codec   the same messages for a local overlay and a remote one
//! held_overlay    the overlay of one held shard
//! room_balance    the room that a request frees in one shard and fills in another
//! operand         a value on its way to another shard
//! transfer_state  a large value that was sent ahead of the batch
//! ```

mod batch_runner;
mod held_keys;
mod held_overlay;
mod operand;
mod overlay_codec;
mod overlay_links;
mod overlay_message;
mod reply_history;
mod room_balance;
mod shard_journal;
mod spanning_step;
mod speculation;
mod transfer_state;

pub use batch_runner::{
    CrossBatch, CrossOutcome, CrossRequest, CrossRun, anchor, needs_all_shards, only_lists_keys,
};
pub use held_overlay::HeldOverlay;
pub use overlay_links::HeldShards;
pub use overlay_message::{OverlayAnswer, OverlayRequest, ShardEffects};
pub use reply_history::ReplyHistory;
pub use transfer_state::TransferState;
