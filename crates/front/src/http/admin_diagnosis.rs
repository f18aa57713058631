//! `POST /admin/doctor`, and `GET` and `POST /admin/log-level`.

use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};

use super::handler::{Shared, respond};
use super::request_head::RequestHead;
use crate::diagnosis::{DoctorPage, LogLevelOrder};

pub(super) async fn doctor(State(http): Shared, head: Parts) -> Response {
    match http.audit(&RequestHead::new(head), &[]).await {
        Ok(()) => axum::Json(DoctorPage::of(&*http.admin).await).into_response(),
        Err(problem) => problem.into_response(),
    }
}

pub(super) async fn level(State(http): Shared) -> Response {
    respond(http.done(LogLevelOrder::default().perform(&*http.admin)))
}

pub(super) async fn set_level(State(http): Shared, request: Request) -> Response {
    let order = http.read_order::<LogLevelOrder>(request).await;
    respond(order.and_then(|(order, _)| http.done(order.perform(&*http.admin))))
}
