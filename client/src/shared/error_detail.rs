//! Reads the detail that a node attaches to a gRPC status.

use prost::Message as _;
use tonic::Status;

use crate::pb;

/// The detail of a status that came from a node; `None` if another program sent it.
pub fn detail_of(status: &Status) -> Option<pb::ErrorDetail> {
    let details = pb::RpcStatus::decode(status.details()).ok()?;
    let any = details.details.into_iter().find(|any| any.type_url == pb::ERROR_DETAIL_URL)?;
    pb::ErrorDetail::decode(any.value).ok()
}
