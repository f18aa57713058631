//! `GET /admin/circuit-breakers` lists this node's circuit breakers.

use axum::Json;
use axum::extract::State;
use raftcache_admin_model::{BreakersPage, KeyBreakerRow};
use raftcache_core::types::database::split_stored_key;
use raftcache_service::routing::breakers::{Breakers, KeyBreaker};

use crate::admin::hot_keys_page::escaped;
use crate::http::handler::Shared;

fn row(KeyBreaker { stored_key, access, state }: KeyBreaker) -> KeyBreakerRow {
    let (database, key) = split_stored_key(&stored_key);
    KeyBreakerRow { key: escaped(key), database: database.number(), access: access.into(), state }
}

pub(in crate::http) async fn list(State(http): Shared) -> Json<BreakersPage> {
    let Breakers { cluster, peers, keys } = http.admin.breakers();
    let keys = keys.into_iter().map(row).collect();
    Json(BreakersPage { node: http.front.tracer.node, cluster, peers, keys })
}
