//! `POST /admin/doctor`, and `GET /admin/log-level`.

use axum::extract::State;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use raftcache_admin_model::LogLevelOrder;

use crate::admin::diagnosis::{doctor_page, log_level_page};
use crate::admin::order_event::OrderSummary;
use crate::admin::order_wording::DOCTOR;
use crate::http::handler::{Shared, respond};
use crate::http::request::head::RequestHead;

pub(in crate::http) async fn doctor(State(http): Shared, head: Parts) -> Response {
    match http.audit(&RequestHead::new(head), &[], None).await {
        Ok(origin) => {
            let mut event = origin.begin(OrderSummary::new(DOCTOR));
            let page = doctor_page(&*http.admin).await;
            event.succeed();
            axum::Json(page).into_response()
        }
        Err(problem) => problem.into_response(),
    }
}

pub(in crate::http) async fn level(State(http): Shared) -> Response {
    respond(http.done(log_level_page(LogLevelOrder::default(), &*http.admin)))
}
