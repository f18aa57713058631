//! `GET /admin/nodes` lists the nodes and their replicas. `admin::orders` changes them.

use axum::extract::State;
use axum::response::{IntoResponse, Response};
use raftcache_admin_model::NodesPage;

use crate::http::handler::Shared;

pub(in crate::http) async fn list(State(http): Shared) -> Response {
    axum::Json(NodesPage::new(&http.front.table())).into_response()
}
