//! The HTTP front end: `/cache`, for programs and curl, and the pages for operators. See docs/reference/http.md.
//!
//! [`browser`] refuses requests from web pages. A call enters through [`cache`], [`put`], [`batch`], [`keys`] or
//! [`call_route`]. [`request`] reads it and derives its request id, and [`value`] translates its values. [`admin`] has
//! the operators' routes. Errors are rendered as a [`problem`].

pub mod admin;
mod batch;
mod boxed_routes;
mod browser;
mod cache;
mod call_route;
mod console;
mod debug_pages;
mod document;
mod handler;
pub mod http_options;
pub mod http_server;
mod json_version;
mod key_browser;
mod keys;
mod pages;
pub mod problem;
mod put;
mod request;
pub mod route_access;
mod scrape;
mod seconds;
pub mod value;
mod watch_route;

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::{Method, Uri, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{self, MethodRouter};
use raftcache_admin_model::{
    EvictionOrder, FinishOrder, FollowStopOrder, HotKeyOrder, LeaderOrder, LogLevelOrder,
    NodeOrder, PromoteOrder, RebalanceOrder, RecoverOrder, ReplicasOrder, ShardOrder, SlotsOrder,
};
use raftcache_base::metrics::Metrics;
use raftcache_service::Admin;

use self::admin::orders::order;
use self::boxed_routes::{delete, get, post};
use self::handler::Http;
use self::problem::{Problem, ProblemKind};
use crate::FrontLimits;

/// The OpenAPI 3.1 document, as it is served. Written by hand: it is read more often than the front end
/// changes, and `tests/http` holds it to what is served.
pub const OPENAPI: &str = include_str!("../../openapi.json");

/// The front end to `service`, and its pages.
pub fn router(service: Arc<dyn Admin>, limits: FrontLimits, metrics: &Arc<Metrics>) -> Router {
    let entry = || -> MethodRouter<Arc<Http>> {
        routing::get(cache::get).put(put::put).delete(cache::delete)
    };
    admin_routes()
        .route("/cache", routing::get(keys::scan).delete(keys::flush))
        .route("/call", routing::post(call_route::call))
        .route("/keys", get(key_browser::list))
        .route("/keys/inspect", post(key_browser::inspect))
        .route("/watch", get(watch_route::watch))
        .route("/debug/pprof", get(debug_pages::index))
        .route("/debug/pprof/", get(debug_pages::index))
        .route("/debug/pprof/profile", get(debug_pages::profile))
        .route("/debug/pprof/heap", get(debug_pages::heap))
        .route("/debug/pprof/threads", get(debug_pages::threads))
        .route("/health", get(pages::health))
        .route("/live", get(pages::health))
        .route("/ready", get(pages::ready))
        .route("/master", get(pages::master))
        .route("/metrics", get(pages::metrics_text))
        .route("/status", get(pages::status))
        .route("/", get(console::redirect))
        .route("/console", get(console::page))
        .route("/console/", get(console::redirect))
        .route("/console/{file}", get(console::file))
        .route("/openapi.json", get(openapi))
        // Covers the routes above only. Those below are about keys, which have versions.
        .route_layer(middleware::from_fn(unversioned))
        // A key may have this name as well.
        .route("/cache/batch", entry().post(batch::batch))
        .route("/cache/{key}", entry())
        .route("/cache/{key}/increment", routing::post(cache::increment))
        .fallback(no_such_path)
        .method_not_allowed_fallback(method_not_allowed)
        .with_state(Arc::new(Http::new(service, limits, metrics)))
}

fn admin_routes() -> Router<Arc<Http>> {
    Router::new()
        .route("/admin/alarms", get(admin::alarms::list))
        .route("/admin/alarms/ack", post(admin::alarms::ack))
        .route("/admin/nodes", get(admin::nodes::list))
        .route("/admin/nodes", post(order::<NodeOrder>))
        .route("/admin/eviction", get(admin::orders::eviction))
        .route("/admin/eviction", post(order::<EvictionOrder>))
        .route("/admin/follow", get(admin::follow::status))
        .route("/admin/follow/start", post(admin::follow::start))
        .route("/admin/follow/stop", post(order::<FollowStopOrder>))
        .route("/admin/follow/promote", post(order::<PromoteOrder>))
        .route("/admin/hot-keys", get(admin::hot_keys::list))
        .route("/admin/hot-key-config", get(admin::hot_keys::config))
        .route("/admin/hot-key-config", post(order::<HotKeyOrder>))
        .route("/admin/circuit-breakers", get(admin::breakers::list))
        .route("/admin/locks", get(admin::locks::list))
        .route("/admin/locks/break", post(admin::locks::break_lock))
        .route("/admin/leaders", post(order::<LeaderOrder>))
        .route("/admin/rebalance", post(order::<RebalanceOrder>))
        .route("/admin/replicas", get(admin::orders::replicas))
        .route("/admin/replicas", post(order::<ReplicasOrder>))
        .route("/admin/check", post(admin::diagnosis::check))
        .route("/admin/controller/recover", post(order::<RecoverOrder>))
        .route("/admin/shards/recover", post(order::<ShardOrder>))
        .route("/admin/slowlog", get(admin::slowlog::list))
        .route("/admin/slowlog", delete(admin::slowlog::reset))
        .route("/admin/top/time", get(admin::top::time))
        .route("/admin/top/memory", get(admin::top::memory))
        .route("/admin/slots", post(order::<SlotsOrder>))
        .route("/admin/events", get(admin::timeline::events))
        .route("/admin/history", get(admin::timeline::history))
        .route("/admin/placement", get(admin::placement::page))
        .route("/admin/cluster/status", get(admin::cluster_status::page))
        .route("/admin/upgrade", get(admin::cluster_status::upgrade))
        .route("/admin/upgrade/finish", post(order::<FinishOrder>))
        .route("/admin/doctor", post(admin::diagnosis::doctor))
        .route("/admin/log-level", get(admin::diagnosis::level))
        .route("/admin/log-level", post(order::<LogLevelOrder>))
}

/// Refuses a condition on a resource that has no version.
async fn unversioned(request: Request, next: Next) -> Response {
    match request::precondition::of_unversioned(request.method(), request.headers()) {
        Ok(()) => next.run(request).await,
        Err(problem) => problem.into_response(),
    }
}

async fn openapi() -> Response {
    ([(header::CONTENT_TYPE, "application/json")], OPENAPI).into_response()
}

async fn no_such_path(uri: Uri) -> Problem {
    let path: String = uri.path().chars().take(200).collect();
    ProblemKind::NoSuchPath.problem(format!("{path} is no path of this server; see /openapi.json"))
}

async fn method_not_allowed(method: Method, uri: Uri) -> Problem {
    let path: String = uri.path().chars().take(200).collect();
    ProblemKind::MethodNotAllowed.problem(format!("{method} is not allowed for {path}"))
}
