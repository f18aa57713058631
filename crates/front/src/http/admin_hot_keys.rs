//! `GET /admin/hot-keys` and `/admin/hot-key-config`.

use axum::extract::State;
use axum::response::{IntoResponse, Response};
use raftcache_service::{Admin, Execute};

pub(super) use super::admin_orders::set_hot_key_config as set;
use super::handler::{Shared, respond};
use crate::hot_keys_page::HotKeysPage;

pub(super) async fn list<S: Admin>(State(http): Shared<S>) -> Response {
    respond(Ok(axum::Json(HotKeysPage::of(&*http.front.service)).into_response()))
}

pub(super) async fn config<S: Execute>(State(http): Shared<S>) -> Response {
    axum::Json(http.front.table().hot_keys).into_response()
}
