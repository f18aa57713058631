//! What a batch knows of the large values that were sent ahead of it (docs/adr/0015-large-requests.md).

use crate::types::Refusal;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TransferState {
    /// A request that finds a large value must wait for a transfer.
    Missing,
    /// The target has logged the value under this id.
    Received(u64),
    /// The value must travel inside the batch. If it is too large for that, this refusal says why.
    Unavailable(Option<Refusal>),
}
