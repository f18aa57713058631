//! Operator commands (`front::admin::orders`): `POST /admin/nodes`, `/admin/leaders`, `/admin/rebalance`,
//! `/admin/slots`, `/admin/controller/recover`, `/admin/shards/recover`, `/admin/upgrade/finish`, `/admin/eviction`,
//! `/admin/log-level` and `/admin/check`.

use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use raftcache_admin_model::{
    EvictionOrder, EvictionPage, FinishOrder, FollowStopOrder, HotKeyOrder, LeaderOrder,
    LogLevelOrder, NodeOrder, PromoteOrder, RebalanceOrder, RecoverOrder, ReplicasOrder,
    ReplicasPage, ShardOrder, SlotsOrder,
};
use raftcache_base::runtime::clock::Instant;
use raftcache_core::types::Error;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::access::Category;
use crate::admin::diagnosis::check_page;
use crate::admin::order_event::{OrderOrigin, OrderSummary};
use crate::admin::order_wording::CHECK;
use crate::admin::orders::{Perform, perform_listed};
use crate::http::handler::{Http, Shared, respond};
use crate::http::problem::Problem;
use crate::http::request::body::{json_or_empty, parsed};
use crate::http::request::head::RequestHead;
use crate::http::request::path::Parameters;
use crate::http::route_access::category;

/// Defines one handler for each order, from its name and body type.
macro_rules! orders {
    ($($name:ident: $order:ty;)*) => {$(
        pub(in crate::http) async fn $name(State(http): Shared, request: Request) -> Response {
            let answer = match http.read_order::<$order>(request).await {
                Ok((order, origin, deadline)) => {
                    http.done(perform_listed(order, origin, &*http.admin, deadline).await)
                }
                Err(problem) => Err(problem),
            };
            respond(answer)
        }
    )*};
}

orders! {
    change_node: NodeOrder;
    transfer_leader: LeaderOrder;
    rebalance: RebalanceOrder;
    set_replicas: ReplicasOrder;
    recover: RecoverOrder;
    recover_shard: ShardOrder;
    change_slots: SlotsOrder;
    finish_upgrade: FinishOrder;
    set_eviction: EvictionOrder;
    set_hot_key_config: HotKeyOrder;
    stop_following: FollowStopOrder;
    promote: PromoteOrder;
    set_log_level: LogLevelOrder;
}

pub(in crate::http) async fn eviction(State(http): Shared) -> Response {
    axum::Json(EvictionPage::new(&http.front.table())).into_response()
}

pub(in crate::http) async fn replicas(State(http): Shared) -> Response {
    axum::Json(ReplicasPage::new(&http.front.table())).into_response()
}

pub(in crate::http) async fn check(State(http): Shared, head: Parts) -> Response {
    match http.audit(&RequestHead::new(head), &[], None).await {
        Ok(origin) => {
            let mut event = origin.begin(OrderSummary::new(CHECK));
            let page = check_page(&*http.admin).await;
            event.succeed();
            axum::Json(page).into_response()
        }
        Err(problem) => problem.into_response(),
    }
}

impl Http {
    /// Reads the order in the body, its sender and its deadline.
    pub(in crate::http) async fn read_order<T: Perform + DeserializeOwned>(
        &self,
        request: Request,
    ) -> Result<(T, OrderOrigin<'_>, Instant), Problem> {
        let (order, head, body) = self.parse_order::<T>(request).await?;
        let origin = self.audit(&head, &body, order.category()).await?;
        let call = head.call(&self.front).map_err(|error| self.problem(&error))?;
        Ok((order, origin, call.deadline))
    }

    /// Reads a small JSON body. If it is an order, the caller must audit it.
    pub(in crate::http) async fn parse_order<T: DeserializeOwned>(
        &self,
        request: Request,
    ) -> Result<(T, RequestHead, Bytes), Problem> {
        let (parts, body) = request.into_parts();
        let head = RequestHead::new(parts);
        let refused = |error| self.problem(&error);
        Parameters::of(head.uri(), &[]).map_err(refused)?;
        let body = self.read_small(&head, body).await?;
        let order = parsed::<T>(json_or_empty(head.headers(), &body)?).map_err(refused)?;
        Ok((order, head, body))
    }

    /// Checks and logs an order. It needs the category of its route, unless it has its `own`.
    pub(in crate::http) async fn audit(
        &self,
        head: &RequestHead,
        body: &[u8],
        own: Option<Category>,
    ) -> Result<OrderOrigin<'_>, Problem> {
        let of_route = || category(head.method(), head.uri().path());
        let category = own.or_else(of_route).unwrap_or(Category::UNLISTED);
        // Without white space, which could push the order out of the line.
        let body: String = String::from_utf8_lossy(body).split_whitespace().collect();
        let order = format!("{} {} {body}", head.method(), head.uri().path());
        head.sender()
            .audit(self.admin.auth(), category, order)
            .await
            .map_err(|error| self.problem(&error))
    }

    pub(in crate::http) fn done(
        &self,
        answer: Result<impl Serialize, Error>,
    ) -> Result<Response, Problem> {
        match answer {
            Ok(page) => Ok(axum::Json(page).into_response()),
            Err(error) => Err(self.problem(&error)),
        }
    }
}
