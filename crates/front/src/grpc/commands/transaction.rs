//! Several operations as one request, atomic or not.

use raftcache_client::pb;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{
    Consistency, Error, Get, Query, Reply, ShardAnswer, ShardOp, TransactionStep, UndoCause,
    Version, Watch,
};
use raftcache_service::{Multi, MultiKind, Operation, Response};
use tonic::Status;

use super::{
    KeyRequest as _, PipelineOperation, PipelineResult, Renderer, of_batch, read, to_batch,
};
use crate::FrontLimits;
use crate::front_end::Checked;
use crate::grpc::error_status;
use crate::grpc::fields::{condition, consistency, key_of, request_id};
use crate::validate::invalid;

/// A request of several operations, and how each is answered.
pub type CheckedMany = (Checked, Vec<Renderer>);

/// One operation of a batch as a step.
fn step(
    limits: &FrontLimits,
    operation: PipelineOperation,
) -> Result<(TransactionStep, Renderer), Error> {
    let (_, checked, render) = read(limits, operation);
    let (operation, request_id) = checked?;
    if request_id.is_some() {
        return Err(invalid("request_id", "is given to the whole request, not to a part of it"));
    }
    match operation {
        ShardOp::Write(write) => Ok((TransactionStep::Write(write.command), render)),
        ShardOp::Read { query, consistency: Consistency::Linearizable } => {
            Ok((TransactionStep::Read(query), render))
        }
        ShardOp::Read { .. } => {
            Err(invalid("consistency", "is given to the whole request, not to a part of it"))
        }
        ShardOp::GetOrFill(_) => Err(invalid("operations", "get_or_fill goes alone")),
    }
}

fn kind_of(is_atomic: bool, watches: Vec<Watch>) -> Result<MultiKind, Error> {
    match is_atomic {
        true => Ok(MultiKind::all_or_nothing(watches)),
        false if watches.is_empty() => Ok(MultiKind::default()),
        false => Err(invalid("watches", "are only allowed in an atomic request")),
    }
}

pub fn batch(limits: &FrontLimits, request: pb::BatchRequest) -> Result<CheckedMany, Error> {
    let mut multi = Multi {
        consistency: consistency(request.consistency, request.max_staleness)?,
        ..Multi::default()
    };
    let mut renderers = Vec::with_capacity(request.operations.len());
    for operation in request.operations {
        let operation = operation.operation.and_then(of_batch).ok_or_else(|| {
            invalid("operations", "has one that is missing or of an unknown kind")
        })?;
        let (step, render) = step(limits, operation)?;
        multi.steps.push(step);
        renderers.push(render);
    }
    let mut watches = Vec::with_capacity(request.watches.len());
    for watch in request.watches {
        let key = key_of!(limits, watch, watch.key_form);
        watches.push(match (watch.version, watch.absent_since, watch.condition) {
            (0, 0, None) => Watch::of(key, None),
            (0, 0, given) => Watch::new(key, condition(given)?),
            (_, _, Some(_)) => {
                return Err(invalid("watches.condition", "is only allowed without the others"));
            }
            (0, since, None) => Watch::absent_since(key, Version(since)),
            (version, 0, None) => Watch::of(key, Some(Version(version))),
            _ => return Err(invalid("watches.absent_since", "is only allowed with version 0")),
        });
    }
    multi.kind = kind_of(request.atomic, watches)?;
    Ok(((Operation::Multi(multi), request_id(request.request_id)?), renderers))
}

/// Checks a set of many keys.
pub fn multi_set(limits: &FrontLimits, request: pb::MultiSetRequest) -> Result<CheckedMany, Error> {
    let mut multi = Multi { kind: kind_of(request.atomic, Vec::new())?, ..Multi::default() };
    let mut renderers = Vec::with_capacity(request.entries.len());
    for set in request.entries {
        let (step, render) = step(limits, PipelineOperation::Set(set))?;
        multi.steps.push(step);
        renderers.push(render);
    }
    Ok(((Operation::Multi(multi), request_id(request.request_id)?), renderers))
}

/// Checks a read of many keys.
pub fn multi_get(limits: &FrontLimits, request: pb::MultiGetRequest) -> Result<CheckedMany, Error> {
    let consistency = consistency(request.consistency, request.max_staleness)?;
    let render: Renderer = |answer| pb::GetRequest::response(answer).map(PipelineResult::Get);
    let mut steps = Vec::with_capacity(request.keys.len());
    for key in request.keys {
        steps.push(TransactionStep::Read(Query::Get(Get {
            key: key_of!(limits, key, key.key_form),
        })));
    }
    let renderers = vec![render; steps.len()];
    let multi = Multi { steps, consistency, ..Multi::default() };
    Ok(((Operation::Multi(multi), None), renderers))
}

/// Answer to several operations. A failed one is a result as well, unless it has undone the others.
pub fn batch_response(
    response: Response,
    renderers: &[Renderer],
    table: &RoutingTable,
) -> Result<pb::BatchResponse, Status> {
    match response {
        Response::Multi(results) if results.len() == renderers.len() => {
            let results = results.into_iter().zip(renderers).map(|(result, render)| {
                let answered = result.and_then(render);
                let result = match answered {
                    Ok(answered) => to_batch(answered),
                    Err(error) => {
                        let failure = error_status::failure(&error, table);
                        Some(pb::batch_result::Result::Failure(failure))
                    }
                };
                pb::BatchResult { result }
            });
            Ok(pb::BatchResponse { results: results.collect(), ..pb::BatchResponse::default() })
        }
        Response::Shard(ShardAnswer::Written(Reply::Aborted { watch, current })) => {
            Ok(pb::BatchResponse {
                aborted: true,
                aborted_watch: watch,
                current_version: current.map_or(0, |version| version.0),
                ..pb::BatchResponse::default()
            })
        }
        Response::Shard(ShardAnswer::Written(Reply::Undone { step, cause })) => match cause {
            UndoCause::Condition { current } => Ok(pb::BatchResponse {
                aborted: true,
                aborted_operation: Some(step),
                current_version: current.map_or(0, |version| version.0),
                ..pb::BatchResponse::default()
            }),
            UndoCause::Refused(refusal) => {
                Err(error_status::status_of_operation(step, &(*refusal).into(), table))
            }
        },
        _ => Err(error_status::status(&ShardAnswer::mismatch(), table)),
    }
}
