//! `POST /admin/doctor`, `POST /admin/check` and `GET /admin/log-level`.

use axum::extract::State;
use axum::response::{IntoResponse, Response};
use raftcache_admin_model::LogLevelOrder;

use crate::admin::diagnosis::{check_page, doctor_page, log_level_page};
use crate::http::handler::Shared;
use crate::http::problem::Problem;
use crate::http::request::head::RequestHead;

pub(in crate::http) async fn doctor(
    State(http): Shared,
    head: RequestHead,
) -> Result<Response, Problem> {
    let origin = http.audit(&head, &[], None).await?;
    Ok(axum::Json(doctor_page(&*http.admin, origin).await).into_response())
}

pub(in crate::http) async fn check(
    State(http): Shared,
    head: RequestHead,
) -> Result<Response, Problem> {
    let origin = http.audit(&head, &[], None).await?;
    Ok(axum::Json(check_page(&*http.admin, origin).await).into_response())
}

pub(in crate::http) async fn level(State(http): Shared) -> Result<Response, Problem> {
    http.done(log_level_page(LogLevelOrder::default(), &*http.admin))
}
