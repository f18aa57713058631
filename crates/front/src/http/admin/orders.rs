//! The route of each order of `crate::admin::orders`, `GET /admin/eviction` and `GET /admin/replicas`.

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use raftcache_admin_model::{EvictionPage, ReplicasPage};
use raftcache_base::runtime::clock::Instant;
use raftcache_core::types::Error;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::access::Category;
use crate::admin::order_event::OrderOrigin;
use crate::admin::orders::{Perform, perform_listed};
use crate::http::handler::{Http, Shared};
use crate::http::problem::Problem;
use crate::http::request::body::{json_or_empty, parsed};
use crate::http::request::head::RequestHead;
use crate::http::request::path::Parameters;
use crate::http::route_access::category;

pub(in crate::http) async fn order<O: Perform + DeserializeOwned>(
    State(http): Shared,
    request: Request,
) -> Result<Response, Problem> {
    let (order, origin, deadline) = http.read_order::<O>(request).await?;
    http.done(perform_listed(order, origin, &*http.admin, deadline).await)
}

pub(in crate::http) async fn eviction(State(http): Shared) -> Response {
    axum::Json(EvictionPage::new(&http.front.table())).into_response()
}

pub(in crate::http) async fn replicas(State(http): Shared) -> Response {
    axum::Json(ReplicasPage::new(&http.front.table())).into_response()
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
        let (head, body) = self.read_plain(request).await?;
        let order = parsed::<T>(json_or_empty(head.headers(), &body)?);
        Ok((order.map_err(|error| self.problem(&error))?, head, body))
    }

    /// The part of `parse_order` that is compiled once: it reads a small request without query parameters.
    async fn read_plain(&self, request: Request) -> Result<(RequestHead, Bytes), Problem> {
        let (parts, body) = request.into_parts();
        let head = RequestHead::new(parts);
        Parameters::of(head.uri(), &[]).map_err(|error| self.problem(&error))?;
        let body = self.read_small(&head, body).await?;
        Ok((head, body))
    }

    /// Checks and logs an order. It needs the category of its route, unless it has its `own`.
    pub(in crate::http) async fn audit(
        &self,
        head: &RequestHead,
        body: &[u8],
        own: Option<Category>,
    ) -> Result<OrderOrigin<'_>, Problem> {
        // Without white space, which could push the order out of the line.
        let body: String = String::from_utf8_lossy(body).split_whitespace().collect();
        self.audit_as(head, format!("{} {} {body}", head.method(), head.uri().path()), own).await
    }

    /// `audit` with the given text of the order.
    pub(super) async fn audit_as(
        &self,
        head: &RequestHead,
        order: String,
        own: Option<Category>,
    ) -> Result<OrderOrigin<'_>, Problem> {
        let of_route = || category(head.method(), head.uri().path());
        let category = own.or_else(of_route).unwrap_or(Category::UNLISTED);
        let origin = head.sender().audit(self.admin.auth(), category, order).await;
        origin.map_err(|error| self.problem(&error))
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
