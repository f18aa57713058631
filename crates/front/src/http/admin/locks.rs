//! `GET /admin/locks` and `POST /admin/locks/break`.

use axum::extract::{Request, State};
use axum::response::Response;
use raftcache_admin_model::{LockBreakPage, LocksPage};
use raftcache_core::types::Error;
use serde::Deserialize;

use crate::admin::locks::{LockBreak, LockFilter};
use crate::http::handler::{Http, Shared};
use crate::http::json_version::VersionArgument;
use crate::http::problem::Problem;
use crate::http::request::head::RequestHead;
use crate::http::request::path::Parameters;
use crate::http::value::of_base64;
use crate::validate::invalid;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BreakBody {
    key: Option<String>,
    key_base64: Option<String>,
    #[serde(default)]
    database: u64,
    token: Option<VersionArgument>,
    grace_ms: Option<u64>,
}

pub(in crate::http) async fn list(
    State(http): Shared,
    head: RequestHead,
) -> Result<Response, Problem> {
    http.read_result(&head, locks_page(&http, &head).await)
}

pub(in crate::http) async fn break_lock(
    State(http): Shared,
    request: Request,
) -> Result<Response, Problem> {
    let (body, head, _) = http.parse_order::<BreakBody>(request).await?;
    http.done(break_page(&http, &head, body).await)
}

async fn locks_page(http: &Http, head: &RequestHead) -> Result<LocksPage, Error> {
    let query = Parameters::of(head.uri(), &["prefix", "database", "cursor", "count"])?;
    let filter = LockFilter {
        prefix: query.get("prefix").cloned().unwrap_or_default(),
        database: query.number("database")?,
        cursor: query.text("cursor")?.map(str::to_owned),
        count: query.number("count")?,
    };
    let (deadline, _permit) = (head.call(&http.front)?.deadline, http.admit_gather()?);
    filter.page(head.sender(), &*http.admin, deadline).await
}

async fn break_page(
    http: &Http,
    head: &RequestHead,
    body: BreakBody,
) -> Result<LockBreakPage, Error> {
    let key = match (body.key, body.key_base64) {
        (Some(key), None) => key.into(),
        (None, Some(key)) => of_base64("key_base64", &key)?,
        _ => return Err(invalid("key", "give either key or key_base64")),
    };
    let token = body.token.map(|token| token.0);
    let order = LockBreak { key, database: body.database, token, grace_ms: body.grace_ms };
    let deadline = head.call(&http.front)?.deadline;
    order.perform(head.sender(), &*http.admin, deadline).await
}
