//! The category of each route.

use axum::extract::ConnectInfo;
use axum::http::Method;
use axum::http::request::Parts;
use raftcache_core::acl::OrderRight;

use crate::access::{Category, Sender, authorization};
use crate::socket::tracking::ConnectionHandle;

pub fn category(method: &Method, path: &str) -> Option<Category> {
    let reads = matches!(*method, Method::GET | Method::HEAD);
    Some(match path {
        _ if path.starts_with("/cache/") => Category::Data,
        "/cache" | "/call" | "/keys" | "/keys/inspect" | "/watch" => Category::Data,
        "/health" | "/live" | "/ready" | "/master" => Category::Probe,
        "/" | "/console" => Category::Probe,
        _ if path.starts_with("/console/") => Category::Probe,
        "/openapi.json" => Category::Connection,
        "/metrics" => Category::Metrics,
        "/status"
        | "/admin/alarms"
        | "/admin/nodes"
        | "/admin/cluster/status"
        | "/admin/eviction"
        | "/admin/hot-key-config"
        | "/admin/follow"
        | "/admin/events"
        | "/admin/history"
        | "/admin/placement"
        | "/admin/replicas"
        | "/admin/upgrade"
            if reads =>
        {
            Category::Monitor
        }
        "/admin/alarms/ack"
        | "/admin/nodes"
        | "/admin/leaders"
        | "/admin/rebalance"
        | "/admin/replicas"
        | "/admin/check"
        | "/admin/slots"
        | "/admin/upgrade/finish"
        | "/admin/follow/stop"
        | "/admin/follow/promote"
        | "/admin/doctor" => Category::OPERATE,
        _ if path.starts_with("/debug/pprof") => Category::OPERATE,
        "/admin/controller/recover" | "/admin/shards/recover" => Category::RECOVER,
        "/admin/eviction" | "/admin/hot-key-config" | "/admin/log-level" => Category::CONFIGURE,
        "/admin/slowlog" if reads => Category::Admin(OrderRight::like(&["slowlog|get"])),
        "/admin/slowlog" => Category::Admin(OrderRight::like(&["slowlog|reset"])),
        "/admin/circuit-breakers" | "/admin/hot-keys" | "/admin/top/time" => Category::OBSERVE,
        "/admin/top/memory" => Category::reading_all(&["scan", "memory|usage"]),
        "/admin/locks" => Category::Admin(OrderRight::LIST_LOCKS),
        "/admin/locks/break" => Category::Admin(OrderRight::BREAK_LOCK),
        "/admin/follow/start" => Category::FOLLOW,
        _ => return None,
    })
}

pub(super) fn sender(head: &Parts) -> Sender<'_> {
    let activity = head.extensions.get::<ConnectInfo<ConnectionHandle>>().map(|info| &*info.0.0);
    Sender { authorization: authorization(&head.headers), activity }
}
