//! A shard of a follower cluster: its replicated state, and the updates that its feeder logs
//! (docs/adr/0025-change-feed.md). `machine` applies them.

mod copy_state;
mod update_packer;
mod update_record;

pub use copy_state::incomplete_slots;
pub(super) use copy_state::{CopyState, MovedCursor};
pub use update_packer::{FollowPoint, UpdateError, UpdatePacker};
pub(super) use update_record::{SourceStep, SourceUpdate, next_step, stored_bytes};
pub use update_record::{is_long_update, key_effect};
