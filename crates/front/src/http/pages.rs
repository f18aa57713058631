//! The HTTP admin pages: `/health` and its alias `/live`, `/ready`, `/master`, `/metrics`, `/status`.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use raftcache_admin_model::{ReadyPage, StatusPage};
use raftcache_base::runtime::watchdog;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::text::units::time::millis;
use raftcache_core::types::Reason;
use raftcache_service::{Execute, NodeStatus};
use serde_json::{Value, json};

use super::handler::Shared;
use super::problem::Problem;
use super::route_access::sender;

/// The status that a probe may tell its sender: to a stranger, only whether the node is ready.
async fn probe_status(service: &dyn Execute, head: &Parts) -> NodeStatus {
    match sender(head).user(service.auth()).await {
        Ok(_) => service.status(),
        Err(_) => NodeStatus { ready: service.is_ready(), ..NodeStatus::default() },
    }
}

/// The process lives: its runtime makes progress. Says nothing of the cluster.
pub(super) async fn health(State(http): Shared, head: Parts) -> Response {
    let status = probe_status(&*http.admin, &head).await;
    let (code, page) = liveness(&status, watchdog::current_stall());
    (code, Json(page)).into_response()
}

/// A fully stalled runtime does not answer; a partly stalled one may still report its stall here.
fn liveness(status: &NodeStatus, standstill: Option<Duration>) -> (StatusCode, Value) {
    let (node, version) = (status.node, &status.version);
    match standstill {
        None => (StatusCode::OK, json!({ "status": "ok", "node": node, "version": version })),
        Some(still) => {
            let page = json!({
                "status": "stalled", "node": node, "version": version, "stalled_ms": millis(still)
            });
            (StatusCode::SERVICE_UNAVAILABLE, page)
        }
    }
}

/// 200 if the node takes requests, 503 with the reasons otherwise.
pub(super) async fn ready(State(http): Shared, head: Parts) -> Response {
    let status = probe_status(&*http.admin, &head).await;
    let code = if status.ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let page = ReadyPage {
        ready: status.ready,
        not_ready_because: status.not_ready_because,
        warnings: status.warnings,
    };
    (code, Json(page)).into_response()
}

/// 200 at the master and 503 elsewhere, so that a load balancer sends all clients to one node.
pub(super) async fn master(State(http): Shared) -> Response {
    let is_master = http.admin.status_source().is_master();
    let code = if is_master { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (code, Json(json!({ "master": is_master }))).into_response()
}

pub(super) async fn metrics_text(State(http): Shared) -> Response {
    http.scrape.count_breakers(&http.admin.breakers());
    match http.scrape.render(&http.admin.status(), &http.front.table()) {
        Ok(text) => ([(header::CONTENT_TYPE, prometheus::TEXT_FORMAT)], text).into_response(),
        Err(error) => {
            tracing::error!(%error, "metrics cannot be rendered");
            let reason = Reason::Internal { detail: error.to_string() };
            Problem::of(&reason.into(), &RoutingTable::default()).into_response()
        }
    }
}

pub(super) async fn status(State(http): Shared) -> Response {
    Json(StatusPage::new(http.admin.status(), &http.admin.table())).into_response()
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::NodeId;

    use super::*;

    #[test]
    fn a_runtime_that_stands_still_is_not_alive() {
        let status = NodeStatus { node: NodeId(3), ..NodeStatus::default() };
        let (code, page) = liveness(&status, None);
        assert_eq!((code, &page["status"]), (StatusCode::OK, &json!("ok")));
        let (code, page) = liveness(&status, Some(Duration::from_millis(5_250)));
        assert_eq!(code, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!((&page["status"], &page["stalled_ms"]), (&json!("stalled"), &json!(5_250)));
    }
}
