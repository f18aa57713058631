//! `GET /admin/hot-keys` and `/admin/hot-key-config`.

use axum::extract::State;
use axum::response::{IntoResponse, Response};

use crate::admin::hot_keys_page::hot_keys_page;
use crate::http::handler::Shared;

pub(in crate::http) async fn list(State(http): Shared) -> Response {
    axum::Json(hot_keys_page(&*http.admin)).into_response()
}

pub(in crate::http) async fn config(State(http): Shared) -> Response {
    axum::Json(http.front.table().hot_keys).into_response()
}
