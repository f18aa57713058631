//! What a batch knows of the large values that were sent ahead of it (docs/adr/0057-value-transfers.md).

use bytes::Bytes;

use crate::types::commands::ValueOrigin;
use crate::types::{Refusal, ShardId};

/// A key whose value another shard needs. It names no destination key, because a script may choose another in each run.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TransferRoute {
    pub key: Bytes,
    pub target: ShardId,
}

/// The transfer that a request waits for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NeededTransfer {
    pub route: TransferRoute,
    pub origin: ValueOrigin,
    /// See `TransferValue::Receive`.
    pub copy_to: Option<Bytes>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TransferState {
    /// A request that finds a large value must wait for a transfer.
    Missing,
    /// The target has logged the value under this id.
    Received(u64),
    /// The value must travel inside the batch. If it is too large for that, this refusal says why.
    Unavailable(Option<Refusal>),
}
