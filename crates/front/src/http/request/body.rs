//! Reads request bodies within limits of size and time, for each body and in total (INV-8).

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, header};
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt as _;
use prometheus::IntCounter;
use raftcache_base::byte_budget::{BudgetClass, ByteBudget, ClassBytes};
use raftcache_base::metrics::Metrics;
use raftcache_base::metrics::oversized::OversizedRequests;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::spare_memory::{LargeRequestMemory, LargeRequestReservation};
use raftcache_client::shared::byte_order_mark::without_bom;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::limits::{FLAT_VALUE_BYTES_MAX, MESSAGE_BYTES_MAX};
use raftcache_core::types::{Error, NamedLimit, Resource};
use serde::Deserialize;
use tokio::time::timeout_at;

use crate::front_limits::ClientLimits;
use crate::heavy_polls;
use crate::http::problem::{Problem, ProblemKind};
use crate::socket::activity::REQUEST_PROGRESS_BYTES;
use crate::validate::invalid;

/// How much of a refused body is read on, and for how long.
const SKIP_BYTES_MAX: usize = 256 * 1024 * 1024;
const SKIP: Duration = Duration::from_secs(5);

/// Longest part of a parser's message that is passed on: it may quote what was sent.
const PARSER_MESSAGE_CHARS_MAX: usize = 200;

/// The bodies that are being read.
#[derive(Debug)]
pub(in crate::http) struct Bodies {
    /// Bytes of them that this node holds.
    budget: ByteBudget,
    /// Longest wait for the next chunk.
    piece: Duration,
    /// Longest wait for the whole body, or for its next `REQUEST_PROGRESS_BYTES`.
    whole: Duration,
    spare: LargeRequestMemory,
    oversized: Arc<OversizedRequests>,
    refused_large: IntCounter,
    refused_slow: IntCounter,
    refused_held: IntCounter,
}

impl Bodies {
    pub(in crate::http) fn new(limits: &ClientLimits, metrics: &Metrics) -> Self {
        let refused = |limit| metrics.refused.with_label_values(&[limit]);
        Bodies {
            budget: metrics.budgets.named("http_bodies", limits.http_bodies_size_max),
            piece: limits.stall_timeout,
            whole: limits.deadline_max,
            spare: metrics.budgets.spare.clone(),
            oversized: Arc::clone(&metrics.oversized),
            refused_large: refused("body_bytes"),
            refused_slow: refused("body_time"),
            refused_held: refused("bodies_bytes"),
        }
    }

    /// Reads a body of at most `bytes_max` bytes to its end. One that comes in a single piece is not
    /// copied. `setting` names the limit in the error.
    pub(in crate::http) async fn read(
        &self,
        headers: &HeaderMap,
        mut body: Body,
        bytes_max: usize,
        setting: impl Fn() -> NamedLimit,
    ) -> Result<Bytes, Problem> {
        if headers.get(header::CONTENT_ENCODING).is_some_and(|coding| coding != "identity") {
            let detail = "Content-Encoding is not supported; send the body as it is";
            return Err(ProblemKind::UnsupportedMediaType.problem(detail));
        }
        let announced = content_length(headers).unwrap_or(0);
        if announced > bytes_max as u64 {
            self.skip(&mut body).await;
            return Err(self.too_large(bytes_max, setting()));
        }
        let mut held = ClassBytes::new(&self.budget, BudgetClass::of_size(announced as usize));
        let mut spare: Option<LargeRequestReservation> = None;
        let mut end = now() + self.whole;
        let mut first = Bytes::new();
        let mut all = BytesMut::new();
        while let Some(piece) = self.piece(&mut body, end).await? {
            let before = first.len() + all.len();
            if before % REQUEST_PROGRESS_BYTES + piece.len() >= REQUEST_PROGRESS_BYTES {
                end = now() + self.whole;
            }
            let length = (before + piece.len()).max(announced as usize);
            if length > bytes_max {
                drop((held, spare, all));
                self.skip(&mut body).await;
                return Err(self.too_large(bytes_max, setting()));
            }
            if length > FLAT_VALUE_BYTES_MAX {
                heavy_polls::enter().await;
            }
            if length <= MESSAGE_BYTES_MAX {
                if !held.try_grow(piece.len()) {
                    return Err(self
                        .exhausted(&Error::exhausted(Resource::HttpBodies, self.budget.limit())));
                }
            } else {
                let reserved = spare
                    .get_or_insert_with(|| self.spare.reservation(BudgetClass::of_size(length)));
                let more = length - reserved.bytes();
                let grown = reserved.grow(more, end).await;
                if let Err(error) = grown {
                    drop((held, spare, all));
                    self.skip(&mut body).await;
                    return Err(self.exhausted(&error));
                }
                all.reserve(length - all.len());
            }
            if first.is_empty() && all.is_empty() {
                first = piece;
                continue;
            }
            if all.is_empty() {
                all.extend_from_slice(&std::mem::take(&mut first));
            }
            all.extend_from_slice(&piece);
        }
        Ok(if all.is_empty() { first } else { all.freeze() })
    }

    /// Reads on past a body that is refused, and keeps nothing: a connection that is closed with unread
    /// bytes is reset, and its client, or the proxy before it, may never see why.
    async fn skip(&self, body: &mut Body) {
        let end = now() + self.piece.min(SKIP);
        let mut left = SKIP_BYTES_MAX;
        while left > 0
            && let Ok(Some(Ok(frame))) = timeout_at(end, body.frame()).await
        {
            left = left.saturating_sub(frame.data_ref().map_or(0, Bytes::len));
        }
    }

    /// The next bytes, `None` at the end.
    async fn piece(&self, body: &mut Body, end: Instant) -> Result<Option<Bytes>, Problem> {
        loop {
            let by = end.min(now() + self.piece);
            let Ok(frame) = timeout_at(by, body.frame()).await else {
                self.refused_slow.inc();
                let (piece, whole) = (self.piece, self.whole);
                let detail = format!("each piece within {piece:?}, and each MiB within {whole:?}");
                return Err(ProblemKind::BodyTooSlow.problem(detail));
            };
            match frame {
                None => return Ok(None),
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) if !data.is_empty() => return Ok(Some(data)),
                    // Trailers mean nothing here.
                    Ok(_) | Err(_) => {}
                },
                Some(Err(error)) => return Err(ProblemKind::BodyBroken.problem(error.to_string())),
            }
        }
    }

    fn exhausted(&self, error: &Error) -> Problem {
        self.refused_held.inc();
        Problem::of(error, &RoutingTable::default())
    }

    fn too_large(&self, bytes_max: usize, limit: NamedLimit) -> Problem {
        self.refused_large.inc();
        let detail = format!("at most {bytes_max} bytes are allowed here ({limit})");
        self.oversized.count("http", limit.setting);
        ProblemKind::BodyTooLarge.problem(detail)
    }
}

fn content_length(headers: &HeaderMap) -> Option<u64> {
    headers.get(header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// Whether a body is JSON by its type: `application/json`, or one that ends in `+json`.
pub(in crate::http) fn is_json(headers: &HeaderMap) -> bool {
    let Some(kind) = media_type(headers) else { return false };
    kind.eq_ignore_ascii_case("application/json")
        || kind.len() > 5 && kind.as_bytes()[kind.len() - 5..].eq_ignore_ascii_case(b"+json")
}

/// The type of a body without its parameters.
pub(in crate::http) fn media_type(headers: &HeaderMap) -> Option<&str> {
    let kind = headers.get(header::CONTENT_TYPE)?.to_str().ok()?;
    Some(kind.split(';').next().unwrap_or_default().trim())
}

/// A body that must be JSON.
pub(in crate::http) fn not_json() -> Problem {
    ProblemKind::UnsupportedMediaType.problem("Content-Type must be application/json")
}

/// A JSON body whose members may all be optional: no body, of whatever type, stands for `{}`.
///
/// # Errors
/// If there is a body, and its type is not JSON.
pub(in crate::http) fn json_or_empty<'a>(
    headers: &HeaderMap,
    body: &'a [u8],
) -> Result<&'a [u8], Problem> {
    if without_bom(body).is_empty() {
        return Ok(b"{}");
    }
    if is_json(headers) { Ok(body) } else { Err(not_json()) }
}

/// A body that must be JSON of one shape.
pub(in crate::http) fn parsed<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, Error> {
    // RFC 8259, section 8.1, lets a parser ignore the mark.
    let body = without_bom(body);
    // An array would be taken as the members in their order.
    if !body.trim_ascii_start().starts_with(b"{") {
        return Err(invalid("body", "is not a JSON object"));
    }
    serde_json::from_slice(body).map_err(|error| {
        let text = error.to_string();
        let words: String = text.chars().take(PARSER_MESSAGE_CHARS_MAX).collect();
        invalid("body", format!("is not the JSON that is expected here: {words}"))
    })
}
