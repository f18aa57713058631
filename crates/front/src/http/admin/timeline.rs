//! `GET /admin/events` and `GET /admin/history`. Both answer from this node's memory, so they need no quorum.

use axum::extract::State;
use axum::response::Response;
use raftcache_base::metrics::event_log::{ClusterEvent, ClusterEventKind, EVENTS_OF_KIND_MAX};
use raftcache_base::runtime::clock::{Clock as _, SystemClock};
use raftcache_core::acl::OrderRight;
use raftcache_core::types::Error;
use serde::Serialize;

use crate::http::handler::{Http, Shared};
use crate::http::problem::Problem;
use crate::http::request::head::RequestHead;
use crate::http::request::path::Parameters;

#[derive(Serialize)]
struct EventsPage {
    events: Vec<ClusterEvent>,
    events_of_kind_max: usize,
    /// Orders name users and addresses, so only an admin sees them.
    orders_hidden: bool,
}

pub(in crate::http) async fn events(
    State(http): Shared,
    head: RequestHead,
) -> Result<Response, Problem> {
    http.read_result(&head, events_page(&http, &head).await)
}

pub(in crate::http) async fn history(
    State(http): Shared,
    head: RequestHead,
) -> Result<Response, Problem> {
    let page = Parameters::of(head.uri(), &[]).map(|_| http.history.page(SystemClock.wall_ms()));
    http.read_result(&head, page)
}

async fn events_page(http: &Http, head: &RequestHead) -> Result<EventsPage, Error> {
    let count = Parameters::of(head.uri(), &["count"])?.number("count")?;
    let auth = http.admin.auth();
    let user = head.sender().user(auth).await?;
    let orders_hidden =
        user.is_some_and(|user| user.rights().check_order(OrderRight::OPERATE).is_err());
    let mut events = auth.events().since(0);
    events.retain(|event| !(orders_hidden && event.kind == ClusterEventKind::Order));
    events.truncate(count.unwrap_or(usize::MAX));
    Ok(EventsPage { events, events_of_kind_max: EVENTS_OF_KIND_MAX, orders_hidden })
}
