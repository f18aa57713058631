//! `GET /admin/nodes` lists the nodes and their replicas. `admin_orders` changes them.

use axum::extract::State;
use axum::response::{IntoResponse, Response};

use super::handler::Shared;
use super::page::NodesPage;
use crate::service::Execute;

pub(super) async fn list<S: Execute>(State(http): Shared<S>) -> Response {
    axum::Json(NodesPage::new(&http.front.table())).into_response()
}
