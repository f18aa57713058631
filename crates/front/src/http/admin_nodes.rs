//! `GET /admin/nodes` lists the nodes and their replicas. `admin_orders` changes them.

use axum::extract::State;
use axum::response::{IntoResponse, Response};
use raftcache_admin_model::NodesPage;

use super::handler::Shared;

pub(super) async fn list(State(http): Shared) -> Response {
    axum::Json(NodesPage::new(&http.front.table())).into_response()
}
