//! The gRPC front end: `cache.CacheService`.

mod lock_wait;

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_client::pb;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::limits::FILL_WAIT_MS_MAX;
use raftcache_core::types::{Error, OperationKind, Reason};
use raftcache_service::{self as service, NodeStatus};
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request, Response, Status, Streaming};

use super::commands::transaction::CheckedMany;
use super::commands::{KeyRequest, scan, transaction};
use super::library_retries::{CallAttempt, early_status, wait_rule};
use super::pipeline::{self, PipelineStream};
use super::rpc_access::sender;
use super::{error_status, fields, routing, stream_buffers, watch_rpc};
use crate::access::{Sender, authorization};
use crate::front_end::{Checked, FrontEnd, RequestContext};
use crate::socket::activity::{Activity, LongCallPermit};
use crate::socket::tracking::{ConnectionHandle, ResponsePops};
use crate::{FrontLimits, validate, watch_session};

/// The longest `wait` of a `GetOrFill` on a connection that takes no more long calls.
const CROWDED_FILL_WAIT: Duration = Duration::from_millis(250);

type LongCall = Option<LongCallPermit<Arc<Activity>>>;

/// A call's arrival time (before its message was read), time-out and connection.
#[derive(Clone, Debug)]
struct CallInfo {
    arrived: Instant,
    timeout: Option<Duration>,
    handle: Option<ConnectionHandle>,
}

/// Looks at the head of each request; must stand before [`CacheGrpc`].
///
/// Tonic starts its own timer of `grpc-timeout` at that moment and, when it ends, answers CANCELLED
/// without an outcome; ours must end before it. A caller that does not wait at all is refused here,
/// because that timer would end before the message is read.
pub fn head(
    front: Arc<FrontEnd>,
) -> impl Fn(Request<()>) -> Result<Request<()>, Status> + Clone + Send + Sync + 'static {
    move |mut request| {
        let timeout = match grpc_timeout(request.metadata()) {
            Ok(Some(Duration::ZERO)) => Err(Reason::DeadlineBeforePropose.into()),
            other => other,
        };
        let timeout = timeout.map_err(|error| error_status::status(&error, &front.table()))?;
        let handle = request.extensions().get::<ConnectionHandle>().cloned();
        // It has waited for its turn since it was read.
        let arrived = handle.as_ref().map_or_else(now, |handle| handle.0.read_at());
        request.extensions_mut().insert(CallInfo { arrived, timeout, handle });
        Ok(request)
    }
}

/// The largest reply that the caller accepts, bytes, if it says so.
fn reply_max(metadata: &MetadataMap) -> Option<usize> {
    static NAME: http::HeaderName = http::HeaderName::from_static("raftcache-reply-max");
    let headers: &http::HeaderMap = metadata.as_ref();
    headers.get(&NAME)?.to_str().ok()?.parse().ok()
}

fn call_info(extensions: &Extensions) -> CallInfo {
    extensions.get::<CallInfo>().expect("`head` stands before this service").clone()
}

/// When a call of another service behind `head` must be answered.
pub(super) fn deadline(front: &FrontEnd, extensions: &Extensions) -> Instant {
    let CallInfo { arrived, timeout, .. } = call_info(extensions);
    front.deadline(arrived, timeout)
}

/// Serves `cache.CacheService`.
#[derive(Debug)]
pub struct CacheGrpc {
    front: Arc<FrontEnd>,
    cancel: CancellationToken,
}

impl CacheGrpc {
    /// Pipelines end when `cancel` is cancelled.
    pub fn new(front: Arc<FrontEnd>, cancel: CancellationToken) -> Self {
        CacheGrpc { front, cancel }
    }

    fn refuse(&self, error: &Error) -> Status {
        error_status::status(error, &self.front.table())
    }

    fn admit_long_call(&self, extensions: &Extensions) -> Result<LongCall, Status> {
        let activity = call_info(extensions).handle.map(|handle| handle.0);
        self.front.admit_long_call(activity).map_err(|error| self.refuse(&error))
    }

    /// Checks, runs and translates an operation of one key.
    async fn one<Q: KeyRequest>(
        &self,
        request: Request<Q>,
    ) -> Result<Response<Q::Response>, Status> {
        let check = |message: Q| {
            let (operation, request_id) = message.check(&self.front.limits)?;
            Ok((operation.into(), request_id))
        };
        let answer = |response: service::Response| Q::response(response.into_shard()?);
        self.unary(request.get_ref().kind(), request, check, answer).await
    }

    /// Checks, runs and translates one request of several operations.
    async fn many<Q>(
        &self,
        kind: OperationKind,
        request: Request<Q>,
        check: impl FnOnce(&FrontLimits, Q) -> Result<CheckedMany, Error>,
    ) -> Result<Response<pb::BatchResponse>, Status> {
        let mut renderers = Vec::new();
        let check = |message: Q| {
            let (checked, answers) = check(&self.front.limits, message)?;
            renderers = answers;
            Ok(checked)
        };
        // The check fills in the renderers, so the results are rendered after the call.
        let response = self.unary(kind, request, check, Ok).await?;
        let (metadata, response, extensions) = response.into_parts();
        let batch = transaction::batch_response(response, &renderers, &self.front.table())?;
        Ok(Response::from_parts(metadata, batch, extensions))
    }

    /// An answer under the epoch of this node's routing table.
    fn answer<A>(&self, message: A) -> Response<A> {
        let mut response = Response::new(message);
        error_status::put_epoch(response.metadata_mut(), self.front.table().epoch);
        response
    }

    /// The context of a unary call.
    fn context<'a>(&self, info: &'a CallInfo, metadata: &'a MetadataMap) -> RequestContext<'a> {
        let activity = info.handle.as_ref().map(|handle| handle.0.as_ref());
        let sender = Sender { authorization: authorization(metadata.as_ref()), activity };
        let call = self.front.context(sender, info.arrived, info.timeout, traceparent(metadata));
        RequestContext { wait_rule: wait_rule(metadata), ..call }
    }

    /// Checks, runs and translates one call.
    async fn unary<Q, A>(
        &self,
        kind: OperationKind,
        request: Request<Q>,
        check: impl FnOnce(Q) -> Result<Checked, Error>,
        answer: impl FnOnce(service::Response) -> Result<A, Error>,
    ) -> Result<Response<A>, Status> {
        let (metadata, extensions, message) = request.into_parts();
        let info = call_info(&extensions);
        let call = self.context(&info, &metadata);
        let mut attempt = CallAttempt::new(&metadata);
        let checked = check(message).and_then(|checked| attempt.admit(checked));
        let results = checked.as_ref().map_or(1, |(operation, _)| operation.weight());
        let budget = self.front.grpc_reply_budget(call.activity, results, reply_max(&metadata));
        let result = self.front.run(kind, checked, call, &budget).await;
        let message =
            result.and_then(answer).map_err(|error| attempt.status(&error, &self.front.table()))?;
        let mut response = self.answer(message);
        // `TrackedBody` holds the budget until it counts the encoded message.
        response.extensions_mut().insert(budget);
        Ok(response)
    }
}

#[tonic::async_trait]
impl pb::cache_service_server::CacheService for CacheGrpc {
    async fn set(
        &self,
        request: Request<pb::SetRequest>,
    ) -> Result<Response<pb::SetResponse>, Status> {
        self.one(request).await
    }

    async fn get(
        &self,
        request: Request<pb::GetRequest>,
    ) -> Result<Response<pb::GetResponse>, Status> {
        self.one(request).await
    }

    async fn delete(
        &self,
        request: Request<pb::DeleteRequest>,
    ) -> Result<Response<pb::DeleteResponse>, Status> {
        self.one(request).await
    }

    async fn inspect(
        &self,
        request: Request<pb::InspectRequest>,
    ) -> Result<Response<pb::InspectResponse>, Status> {
        self.one(request).await
    }

    async fn expire(
        &self,
        request: Request<pb::ExpireRequest>,
    ) -> Result<Response<pb::ExpireResponse>, Status> {
        self.one(request).await
    }

    async fn increment(
        &self,
        request: Request<pb::IncrementRequest>,
    ) -> Result<Response<pb::IncrementResponse>, Status> {
        self.one(request).await
    }

    async fn increment_float(
        &self,
        request: Request<pb::IncrementFloatRequest>,
    ) -> Result<Response<pb::IncrementFloatResponse>, Status> {
        self.one(request).await
    }

    async fn append(
        &self,
        request: Request<pb::AppendRequest>,
    ) -> Result<Response<pb::LengthResponse>, Status> {
        self.one(request).await
    }

    async fn get_range(
        &self,
        request: Request<pb::GetRangeRequest>,
    ) -> Result<Response<pb::GetResponse>, Status> {
        self.one(request).await
    }

    async fn set_range(
        &self,
        request: Request<pb::SetRangeRequest>,
    ) -> Result<Response<pb::LengthResponse>, Status> {
        self.one(request).await
    }

    async fn lock(
        &self,
        request: Request<pb::LockRequest>,
    ) -> Result<Response<pb::LockResponse>, Status> {
        if request.get_ref().wait.unwrap_or_default() == pb::Ttl::default() {
            return self.one(request).await;
        }
        let activity = call_info(request.extensions()).handle.map(|handle| handle.0);
        let _long_call = self.front.admit_long_call(activity).map_err(|error| {
            early_status(request.metadata().as_ref(), &error, &self.front.table())
        })?;
        self.lock_waiting(request).await
    }

    async fn renew(
        &self,
        request: Request<pb::RenewRequest>,
    ) -> Result<Response<pb::LockResponse>, Status> {
        self.one(request).await
    }

    async fn unlock(
        &self,
        request: Request<pb::UnlockRequest>,
    ) -> Result<Response<pb::UnlockResponse>, Status> {
        self.one(request).await
    }

    async fn get_or_fill(
        &self,
        mut request: Request<pb::GetOrFillRequest>,
    ) -> Result<Response<pb::GetOrFillResponse>, Status> {
        // The check refuses a `wait` that is no duration, or too long.
        let may_wait = CROWDED_FILL_WAIT..=Duration::from_millis(FILL_WAIT_MS_MAX);
        let wait = request.get_ref().wait.and_then(|wait| fields::duration("wait", wait).ok());
        let is_long = wait.is_some_and(|wait| may_wait.contains(&wait));
        let long_call = is_long.then(|| self.admit_long_call(request.extensions()));
        if let Some(Err(_)) = long_call {
            // Most of these calls are hits, which must not fail. The others get `BUSY`, and ask again.
            request.get_mut().wait =
                Some(fields::ttl_of_ms(validate::millis_up(CROWDED_FILL_WAIT)));
        }
        self.one(request).await
    }

    async fn fill(
        &self,
        request: Request<pb::FillRequest>,
    ) -> Result<Response<pb::SetResponse>, Status> {
        self.one(request).await
    }

    async fn release_fill(
        &self,
        request: Request<pb::ReleaseFillRequest>,
    ) -> Result<Response<pb::ReleaseFillResponse>, Status> {
        self.one(request).await
    }

    async fn scan(
        &self,
        request: Request<pb::ScanRequest>,
    ) -> Result<Response<pb::ScanResponse>, Status> {
        self.unary(OperationKind::Scan, request, scan::scan, scan::scan_response).await
    }

    async fn size(
        &self,
        request: Request<pb::SizeRequest>,
    ) -> Result<Response<pb::SizeResponse>, Status> {
        self.unary(OperationKind::Size, request, scan::size, scan::size_response).await
    }

    async fn flush(
        &self,
        request: Request<pb::FlushRequest>,
    ) -> Result<Response<pb::FlushResponse>, Status> {
        self.unary(OperationKind::Flush, request, scan::flush, scan::flush_response).await
    }

    async fn multi_get(
        &self,
        request: Request<pb::MultiGetRequest>,
    ) -> Result<Response<pb::MultiGetResponse>, Status> {
        let response = self.many(OperationKind::Multi, request, transaction::multi_get).await?;
        Ok(response.map(|batch| pb::MultiGetResponse { results: batch.results }))
    }

    async fn multi_set(
        &self,
        request: Request<pb::MultiSetRequest>,
    ) -> Result<Response<pb::BatchResponse>, Status> {
        let kind = if request.get_ref().atomic {
            OperationKind::Transaction
        } else {
            OperationKind::Multi
        };
        self.many(kind, request, transaction::multi_set).await
    }

    async fn batch(
        &self,
        request: Request<pb::BatchRequest>,
    ) -> Result<Response<pb::BatchResponse>, Status> {
        let kind = if request.get_ref().atomic {
            OperationKind::Transaction
        } else {
            OperationKind::Multi
        };
        self.many(kind, request, transaction::batch).await
    }

    async fn call(
        &self,
        request: Request<pb::CallRequest>,
    ) -> Result<Response<pb::CallResponse>, Status> {
        let (metadata, extensions, message) = request.into_parts();
        let info = call_info(&extensions);
        let call = self.context(&info, &metadata);
        let budget = self.front.grpc_reply_budget(call.activity, 1, reply_max(&metadata));
        let (mut attempt, mut unsent) = (CallAttempt::new(&metadata), None);
        let reply = super::receipts::serve_call(
            &self.front,
            message,
            (&metadata, &mut attempt),
            call,
            &budget,
            &mut unsent,
        );
        let reply = reply.await;
        let (reply, receipt) =
            reply.map_err(|error| attempt.status(&error, &self.front.table()))?;
        let mut response = self.answer(reply);
        if let Some(receipt) = receipt {
            response.metadata_mut().insert(super::receipts::RECEIPT, receipt.into());
        }
        ResponsePops::attach(unsent, response.extensions_mut());
        response.extensions_mut().insert(budget);
        Ok(response)
    }

    async fn health(
        &self,
        request: Request<pb::HealthRequest>,
    ) -> Result<Response<pb::HealthResponse>, Status> {
        let user = sender(request.metadata().as_ref(), request.extensions())
            .user(self.front.service.auth())
            .await;
        let health = health(self.front.service.status(), &self.front.table());
        Ok(match user {
            Ok(_) => self.answer(health),
            Err(_) => {
                Response::new(pb::HealthResponse { status: health.status, ..Default::default() })
            }
        })
    }

    async fn routing(
        &self,
        request: Request<pb::RoutingRequest>,
    ) -> Result<Response<pb::RoutingResponse>, Status> {
        if let Some(handle) = request.extensions().get::<ConnectionHandle>() {
            handle.0.client.count_as_routing(&self.front.routing_connections);
        }
        let (known_epoch, service) = (request.get_ref().known_epoch, &self.front.service);
        let leader = |shard| service.leader(shard);
        Ok(self.answer(routing::response(&self.front.table(), known_epoch, leader)))
    }

    type WatchStream = BoxStream<'static, Result<pb::WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<pb::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (metadata, extensions, message) = request.into_parts();
        let long_call = self.admit_long_call(&extensions)?;
        let (info, front) = (call_info(&extensions), Arc::clone(&self.front));
        let refuse = move |error: Error| error_status::status(&error, &front.table());
        let parameters = watch_rpc::parameters(message).map_err(&refuse)?;
        let call = self.context(&info, &metadata);
        let activity = info.handle.clone().map(|handle| handle.0);
        let messages = watch_session::open(&self.front, parameters, call, activity).await;
        let responses = messages.map_err(&refuse)?.map_ok(watch_rpc::response).map_err(refuse);
        Ok(self.answer(stream_buffers::respond(&extensions, holding(long_call, responses))))
    }

    type PipelineStream = PipelineStream;

    async fn pipeline(
        &self,
        request: Request<Streaming<pb::PipelineRequest>>,
    ) -> Result<Response<PipelineStream>, Status> {
        let (metadata, extensions, input) = request.into_parts();
        let long_call = self.admit_long_call(&extensions)?;
        let CallInfo { timeout, handle, .. } = call_info(&extensions);
        let trace = traceparent(&metadata).map(str::to_owned);
        let front = Arc::clone(&self.front);
        let cancel = self.cancel.clone();
        let authorization = authorization(metadata.as_ref()).to_vec();
        let caller =
            pipeline::Caller { timeout, trace, authorization, activity: handle.map(|v| v.0) };
        let input =
            stream_buffers::requests(&extensions, input, front.limits.clients.small_message_max());
        let responses = pipeline::run(front, input, caller, cancel);
        Ok(self.answer(stream_buffers::respond(&extensions, holding(long_call, responses))))
    }
}

/// Keeps `long_call` until `messages` is dropped.
fn holding<T: 'static>(
    long_call: LongCall,
    messages: impl Stream<Item = T> + Send + 'static,
) -> BoxStream<'static, T> {
    Box::pin(messages.inspect(move |_| {
        let _held = &long_call;
    }))
}

fn health(node: NodeStatus, table: &RoutingTable) -> pb::HealthResponse {
    use pb::health_response::Status as Wire;
    let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
    let status = if node.ready { Wire::Serving } else { Wire::NotReady };
    pb::HealthResponse {
        status: status.into(),
        not_ready_because: node.not_ready_because,
        node_id: node.node.0,
        version: node.version,
        routing_epoch: table.epoch.0,
        nodes: count(table.nodes.len()),
        shards: count(table.shards.len()),
        replicas: count(node.replicas.len()),
        leaders: count(node.replicas.iter().filter(|r| r.role == "leader").count()),
    }
}

fn traceparent(metadata: &MetadataMap) -> Option<&str> {
    metadata.get("traceparent")?.to_str().ok()
}

/// How long the caller waits: at most eight digits and a unit
/// (<https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md>).
fn grpc_timeout(metadata: &MetadataMap) -> Result<Option<Duration>, Error> {
    let Some(header) = metadata.get("grpc-timeout") else { return Ok(None) };
    let malformed = || {
        let allowed = "1 to 8 digits and one of H M S m u n are allowed";
        validate::invalid("grpc-timeout", format!("is malformed; {allowed}"))
    };
    let text = header.to_str().map_err(|_| malformed())?;
    // A header value that is text is ASCII, so the last character is one byte.
    let (digits, unit) = text.split_at(text.len().saturating_sub(1));
    if !(1..=8).contains(&digits.len()) || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return Err(malformed());
    }
    let amount: u64 = digits.parse().map_err(|_| malformed())?;
    Ok(Some(match unit {
        "H" => Duration::from_secs(amount * 3_600),
        "M" => Duration::from_secs(amount * 60),
        "S" => Duration::from_secs(amount),
        "m" => Duration::from_millis(amount),
        "u" => Duration::from_micros(amount),
        "n" => Duration::from_nanos(amount),
        _ => return Err(malformed()),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Option<Duration>, Error> {
        let mut map = MetadataMap::new();
        map.insert("grpc-timeout", text.parse().unwrap());
        grpc_timeout(&map)
    }

    #[test]
    fn grpc_timeouts_are_read_as_the_protocol_says() {
        assert_eq!(grpc_timeout(&MetadataMap::new()), Ok(None));
        assert_eq!(parse("2H"), Ok(Some(Duration::from_secs(7_200))));
        assert_eq!(parse("3M"), Ok(Some(Duration::from_secs(180))));
        assert_eq!(parse("4S"), Ok(Some(Duration::from_secs(4))));
        assert_eq!(parse("5m"), Ok(Some(Duration::from_millis(5))));
        assert_eq!(parse("6u"), Ok(Some(Duration::from_micros(6))));
        assert_eq!(parse("7n"), Ok(Some(Duration::from_nanos(7))));
        assert_eq!(parse("99999999H"), Ok(Some(Duration::from_secs(99_999_999 * 3_600))));
        for bad in ["", "5", "m", "5x", "123456789m", "-5m", "+5m", " 5m", "5.0S"] {
            assert!(parse(bad).is_err(), "{bad:?}");
        }
    }
}
