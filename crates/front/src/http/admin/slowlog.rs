//! `GET /admin/slowlog` lists this node's slow requests. `DELETE` forgets them.

use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use raftcache_admin_model::{SlowLogPage, SlowLogRow, StageRow};
use raftcache_base::trace::{SlowEntry, SlowLog};

use crate::admin::order_wording::CLEAR_SLOW_LOG;
use crate::http::handler::Shared;
use crate::http::problem::Problem;
use crate::http::request::head::RequestHead;
use crate::http::request::path::Parameters;

const COUNT_DEFAULT: usize = 128;

fn row(log: &SlowLog, (id, request): SlowEntry) -> SlowLogRow {
    let summary = request.summary;
    let text = |key: &[u8]| {
        key.utf8_chunks()
            .map(|chunk| format!("{}{}", chunk.valid(), chunk.invalid().escape_ascii()))
            .collect()
    };
    let stages = request
        .stages()
        .map(|(name, duration_us)| StageRow { name: name.to_owned(), duration_us })
        .collect();
    SlowLogRow {
        id,
        time_ms: request.time_ms,
        duration_us: request.duration_us(),
        ran_us: request.ran_us(),
        is_cause: log.is_cause(&request),
        protocol: summary.protocol.to_owned(),
        command: summary.command.to_owned(),
        key: request.key.as_deref().map(text),
        operations: summary.operations,
        client: summary.client.map(|client| client.to_string()).unwrap_or_default(),
        outcome: summary.outcome.to_owned(),
        error: summary.error.map(str::to_owned),
        forwarded_to: request.forwarded_to(),
        trace_id: request.trace_id.map(|id| format!("{id:032x}")),
        script: request.script,
        client_name: request.client_name,
        user: request.user,
        stages,
    }
}

pub(in crate::http) async fn list(State(http): Shared, uri: Uri) -> Result<Response, Problem> {
    let count = Parameters::of(&uri, &["count"]).and_then(|given| given.number("count"));
    let count: usize = count.map_err(|error| http.problem(&error))?.unwrap_or(COUNT_DEFAULT);
    let (node, log) = (http.front.tracer.node, &http.front.tracer.slow_log);
    let entries = log.newest(count).into_iter().map(|entry| row(log, entry)).collect();
    Ok(axum::Json(SlowLogPage { node, threshold_us: log.threshold_us(), entries }).into_response())
}

pub(in crate::http) async fn reset(
    State(http): Shared,
    head: RequestHead,
) -> Result<StatusCode, Problem> {
    Parameters::of(head.uri(), &[]).map_err(|error| http.problem(&error))?;
    http.audit(&head, &[], None).await?.done(CLEAR_SLOW_LOG);
    http.front.tracer.slow_log.reset();
    Ok(StatusCode::NO_CONTENT)
}
