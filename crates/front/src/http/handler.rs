//! The state and helpers that the HTTP handlers share.

use std::io;
use std::sync::Arc;

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use prometheus::IntCounter;
use raftcache_base::metrics::Metrics;
use raftcache_base::metrics::counter_history::CounterHistory;
use raftcache_core::types::{Error, LimitSetting, OperationKind, ShardAnswer};
use raftcache_service::{self as service, Admin};
use serde::Serialize;
use tokio::sync::Semaphore;

use super::problem::Problem;
use super::request::body::Bodies;
use super::request::head::RequestHead;
use super::scrape::Scrape;
use crate::FrontLimits;
use crate::front_end::{Checked, FrontEnd};

/// Callers that ask the other nodes at the same time; the next is refused.
pub(super) const GATHERS_MAX: usize = 8;
/// Callers that wait for a walk of all keys. It can take minutes, so they take no permit of the others.
pub(super) const WALKS_MAX: usize = 4;

pub(super) struct Http {
    pub(super) front: FrontEnd,
    pub(super) admin: Arc<dyn Admin>,
    pub(super) scrape: Scrape,
    pub(super) history: Arc<CounterHistory>,
    pub(super) bodies: Bodies,
    /// How many may ask the whole cluster at the same time.
    pub(super) gathers: Semaphore,
    pub(super) walks: Semaphore,
    pub(super) refused_gathers: IntCounter,
}

pub(super) type Shared = axum::extract::State<Arc<Http>>;

impl Http {
    pub(super) fn new(
        service: Arc<dyn Admin>,
        limits: FrontLimits,
        metrics: &Arc<Metrics>,
    ) -> Self {
        Http {
            front: FrontEnd::new("http", service.clone(), limits, metrics),
            admin: service,
            history: Arc::clone(&metrics.history),
            scrape: Scrape::new(Arc::clone(metrics)),
            bodies: Bodies::new(&limits.clients, metrics),
            gathers: Semaphore::new(GATHERS_MAX),
            walks: Semaphore::new(WALKS_MAX),
            refused_gathers: metrics.refused.with_label_values(&["cluster_status"]),
        }
    }

    pub(super) async fn run(
        &self,
        head: &RequestHead,
        kind: OperationKind,
        checked: Result<Checked, Error>,
    ) -> Result<service::Response, Problem> {
        let result = match head.call(&self.front) {
            Ok(call) => self.front.run(kind, checked, call, &head.budget).await,
            // Counted as any bad input is.
            Err(error) => {
                let call = head.call_by_default(&self.front);
                self.front.run(kind, Err(error), call, &head.budget).await
            }
        };
        result.map_err(|error| self.problem(&error))
    }

    /// Reads a body with data: JSON, or else a bare value.
    pub(super) async fn read_data(
        &self,
        head: &RequestHead,
        body: Body,
        is_json: bool,
    ) -> Result<Bytes, Problem> {
        let (clients, limits) = (&self.limits().clients, self.front.limits_in_force());
        let bytes_max = if is_json { clients.message_max_under(&limits) } else { limits.value_max };
        let setting =
            || if is_json { clients.message_setting(&limits) } else { limits.value_setting() };
        self.bodies.read(head.headers(), body, bytes_max, setting).await
    }

    /// Reads a body that holds no values.
    pub(super) async fn read_small(
        &self,
        head: &RequestHead,
        body: Body,
    ) -> Result<Bytes, Problem> {
        let bytes_max = self.limits().clients.small_message_max();
        self.bodies.read(head.headers(), body, bytes_max, || LimitSetting::Message.into()).await
    }

    /// Renders a JSON body, which may be several times as long as its values. The body is charged to the reply
    /// budget before it is written. With `must`, it is sent even over the budget.
    pub(super) fn json(
        &self,
        head: &RequestHead,
        body: &impl Serialize,
        must: bool,
    ) -> Result<Response, Problem> {
        let mut length = Length(0);
        let written = serde_json::to_writer(&mut length, body);
        let taken = match must {
            true => {
                head.budget.force_reserve(length.0);
                Ok(())
            }
            false => head.budget.reserve(length.0),
        };
        taken.map_err(|error| self.problem(&error))?;
        let mut text = Vec::with_capacity(length.0);
        let written = written.and_then(|()| serde_json::to_writer(&mut text, body));
        written.expect("strings, numbers and JSON are JSON");
        Ok(([(header::CONTENT_TYPE, "application/json")], text).into_response())
    }

    /// Renders a page that the reply budget may refuse, or its error.
    pub(super) fn read_result(
        &self,
        head: &RequestHead,
        page: Result<impl Serialize, Error>,
    ) -> Result<Response, Problem> {
        self.json(head, &page.map_err(|error| self.problem(&error))?, false)
    }

    /// `run` for an operation of one key.
    pub(super) async fn run_one(
        &self,
        head: &RequestHead,
        kind: OperationKind,
        checked: Result<Checked, Error>,
    ) -> Result<ShardAnswer, Problem> {
        let response = self.run(head, kind, checked).await?;
        response.into_shard().map_err(|error| self.problem(&error))
    }

    /// Refuses an invalid request, and counts it as a call.
    pub(super) async fn refused(
        &self,
        head: &RequestHead,
        kind: OperationKind,
        error: Error,
    ) -> Problem {
        match self.run(head, kind, Err(error)).await {
            Err(problem) => problem,
            Ok(_) => self.problem(&ShardAnswer::mismatch()),
        }
    }

    pub(super) fn problem(&self, error: &Error) -> Problem {
        Problem::of(error, &self.front.table())
    }

    pub(super) fn limits(&self) -> &FrontLimits {
        &self.front.limits
    }
}

/// Counts what is written.
struct Length(usize);

impl io::Write for Length {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
