//! `GET /admin/follow` and `POST /admin/follow/start`.

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};

use crate::admin::follow_page::{FollowStartOrder, follow_page};
use crate::admin::orders::{Perform as _, perform_listed};
use crate::http::handler::Shared;
use crate::http::problem::Problem;

pub(in crate::http) async fn status(State(http): Shared) -> Result<Response, Problem> {
    let _permit = http.admit_gather().map_err(|error| http.problem(&error))?;
    Ok(axum::Json(follow_page(&*http.admin).await).into_response())
}

/// Unlike other orders, its body is not logged: it holds credentials.
pub(in crate::http) async fn start(
    State(http): Shared,
    request: Request,
) -> Result<Response, Problem> {
    let (order, head, _) = http.parse_order::<FollowStartOrder>(request).await?;
    let origin = http.audit_as(&head, order.audited(), order.category()).await?;
    let deadline = head.call(&http.front).map_err(|error| http.problem(&error))?.deadline;
    http.done(perform_listed(order, origin, &*http.admin, deadline).await)
}
