//! Errors -> gRPC status with a detail that programs can read.

use prost::Message as _;
use raftcache_client::pb;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{Error, LimitSetting, NodeId, Outcome, Reason, RoutingEpoch};
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};

use super::fields;
use crate::validate::millis_up;

/// The retry policies of gRPC libraries wait for so many milliseconds, and stop at a negative number (gRFC A6).
pub(super) const PUSHBACK: &str = "grpc-retry-pushback-ms";

/// The gRPC code of a reason.
pub fn code(reason: &Reason) -> Code {
    Code::from_i32(reason.info().grpc as i32)
}

fn wire_outcome(outcome: Outcome) -> pb::error_detail::Outcome {
    match outcome {
        Outcome::Rejected => pb::error_detail::Outcome::Rejected,
        Outcome::Unknown => pb::error_detail::Outcome::Unknown,
    }
}

/// What a program needs to know of an error.
pub fn detail(error: &Error, table: &RoutingTable) -> pb::ErrorDetail {
    let (field, leader) = match &error.reason {
        Reason::InvalidArgument { field, .. } => (*field, None),
        Reason::TooLarge { .. } => ("value", None),
        Reason::ScriptStopped { .. } | Reason::Lost { .. } => {
            (error.likely_limit().map_or("", LimitSetting::name), None)
        }
        Reason::NotLeader { leader, .. } => ("", leader.map(|node| hint(node, table))),
        _ => ("", None),
    };
    pb::ErrorDetail {
        outcome: wire_outcome(error.outcome()).into(),
        reason: error.reason.name().to_owned(),
        retry_after: error.retry_after.map(|after| fields::ttl_of_ms(millis_up(after))),
        leader,
        field: field.to_owned(),
        retryable: error.retryable(),
        operation: None,
    }
}

fn hint(node: NodeId, table: &RoutingTable) -> pb::LeaderHint {
    let grpc_address = table.nodes.get(&node).map(|info| info.grpc_addr.clone());
    pb::LeaderHint { node_id: node.0, grpc_address: grpc_address.unwrap_or_default() }
}

/// The status a caller gets: code, message, details and metadata.
pub fn status(error: &Error, table: &RoutingTable) -> Status {
    status_with_outcome(error, error.outcome(), table)
}

/// The status of a call whose `outcome` also covers earlier attempts.
pub(super) fn status_with_outcome(error: &Error, outcome: Outcome, table: &RoutingTable) -> Status {
    let detail = pb::ErrorDetail { outcome: wire_outcome(outcome).into(), ..detail(error, table) };
    status_with((error, outcome), error.to_string(), &detail, table)
}

/// The status of an atomic batch that its operation `at` has undone.
pub fn status_of_operation(at: u32, error: &Error, table: &RoutingTable) -> Status {
    let detail = pb::ErrorDetail { operation: Some(at), ..detail(error, table) };
    let mut status =
        status_with((error, error.outcome()), format!("operation {at}: {error}"), &detail, table);
    status.metadata_mut().insert("raftcache-operation", MetadataValue::from(at));
    status
}

fn status_with(
    (error, outcome): (&Error, Outcome),
    message: String,
    detail: &pb::ErrorDetail,
    table: &RoutingTable,
) -> Status {
    let code = code(&error.reason);
    let any =
        pb::Any { type_url: pb::ERROR_DETAIL_URL.to_owned(), value: detail.encode_to_vec().into() };
    let details = pb::RpcStatus { code: code.into(), message: message.clone(), details: vec![any] };
    Status::with_details_and_metadata(
        code,
        message,
        details.encode_to_vec().into(),
        metadata(error, outcome, table.epoch),
    )
}

/// Adds the epoch of the answering node's routing table.
pub fn put_epoch(map: &mut MetadataMap, epoch: RoutingEpoch) {
    map.insert("raftcache-epoch", MetadataValue::from(epoch.0));
}

fn metadata(error: &Error, outcome: Outcome, epoch: RoutingEpoch) -> MetadataMap {
    let mut map = MetadataMap::new();
    put_epoch(&mut map, epoch);
    map.insert("raftcache-outcome", MetadataValue::from_static(outcome.name()));
    map.insert("raftcache-reason", MetadataValue::from_static(error.reason.name()));
    if let Some(after) = error.retry_after {
        map.insert("retry-after-ms", MetadataValue::from(millis_up(after)));
        if matches!(error.reason, Reason::ResourceExhausted { .. }) {
            map.insert(PUSHBACK, MetadataValue::from(millis_up(after)));
        }
    }
    map
}

/// A failed operation of a pipeline: the same as [`status`], in a message.
pub fn failure(error: &Error, table: &RoutingTable) -> pb::Failure {
    pb::Failure {
        code: code(&error.reason).into(),
        message: error.to_string(),
        detail: Some(detail(error, table)),
    }
}
