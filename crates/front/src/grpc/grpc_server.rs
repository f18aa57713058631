//! Runs the gRPC server.

use std::sync::Arc;

use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::task::spawn;
use raftcache_client::pb::admin_service_server::AdminServiceServer;
use raftcache_client::pb::cache_service_server::CacheServiceServer;
use raftcache_service::Admin;
use tokio_util::sync::CancellationToken;
use tonic::codec::CompressionEncoding;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Server;
use tonic_health::pb::health_server::HealthServer;
use tonic_reflection::server::Builder as Reflection;

use super::admin::AdminGrpc;
use super::alias::{self, Alias};
use super::health::HealthGrpc;
use super::large_messages::LargeMessages;
use super::plain_http::OnlyGrpc;
use super::rpc_access::Guarded;
use super::service::{CacheGrpc, head};
use super::stream_buffers::LongStreams;
use crate::FrontLimits;
use crate::front_end::FrontEnd;
use crate::front_handle::{FrontHandle, grace, quiet_after};
use crate::socket::activity::HTTP2_GREETING_BYTES;
use crate::socket::listen::{ClientPort, Listener};
use crate::socket::tracking::TrackingLayer;

/// HTTP/2 window of a stream, bytes: a large value travels without a pause. A client can make a
/// node hold no more than the window of its connection beside the messages being put together.
const STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
/// HTTP/2 window of a connection, shared by its streams, bytes. h2 ends a connection whose unread small frames, at 256 bytes
/// each, exceed half of it. `Http2Input` joins those that arrive together: the comment of `Pipeline` is about the others.
const CONNECTION_WINDOW_BYTES: u32 = 2 * 1024 * 1024;
/// Longest list of headers of a request, bytes: ours are short.
const HEADERS_BYTES_MAX: u32 = 16 * 1024;
/// Streams of one connection that its client reset before this node had begun with them; one more
/// ends the connection. `Http2Input` paces resets, so this needs room only for the calls in one read, of up to 64 KiB.
const RESET_STREAMS_MAX: usize = 2048;

/// Serves `cache.CacheService` (also as `pb.CacheService`), `cache.AdminService`, health and reflection (v1 and
/// v1alpha) on `listener` until `cancel` is cancelled; then pipelines stop reading, after `shutdown.quiet` no
/// connection is accepted, and the task ends when the requests in flight are answered or the grace has passed.
/// A client of plain HTTP is told to use `http_url`.
pub fn serve_grpc(
    listener: ClientPort,
    http_url: &str,
    service: Arc<dyn Admin>,
    limits: FrontLimits,
    metrics: &Arc<Metrics>,
    cancel: CancellationToken,
) -> FrontHandle {
    let greeting = Some(HTTP2_GREETING_BYTES);
    let quiet = quiet_after(&cancel, &limits);
    let listener =
        Listener::new(listener, "grpc", greeting, limits.clients, metrics, quiet.clone());
    let front = Arc::new(FrontEnd::new("grpc", service.clone(), limits, metrics));
    let http_url = Arc::from(http_url);
    spawn("grpc front end", async move {
        tokio::select! {
            biased;
            result = serve_router(&front, service, listener, http_url, &cancel, quiet) => Ok(result?),
            () = grace(&cancel, limits, "grpc") => Ok(()),
        }
    })
}

async fn serve_router(
    front: &Arc<FrontEnd>,
    admin: Arc<dyn Admin>,
    listener: Listener,
    http_url: Arc<str>,
    cancel: &CancellationToken,
    quiet: CancellationToken,
) -> Result<(), tonic::transport::Error> {
    let limits = &front.limits;
    let cache = CacheServiceServer::new(CacheGrpc::new(Arc::clone(front), cancel.clone()))
        // Of what is compressed too: tonic unpacks no more than that.
        .max_decoding_message_size(limits.clients.small_message_max())
        .accept_compressed(CompressionEncoding::Gzip);
    let large = cache.clone().max_decoding_message_size(usize::MAX);
    let cache = LargeMessages { front: Arc::clone(front), small: cache, large };
    let cache = InterceptedService::new(LongStreams(cache), head(Arc::clone(front)));
    let admin = AdminServiceServer::new(AdminGrpc::new(Arc::clone(front), admin, cancel.clone()))
        .max_decoding_message_size(limits.clients.small_message_max());
    let admin = InterceptedService::new(admin, head(Arc::clone(front)));
    let health = HealthServer::new(HealthGrpc::new(Arc::clone(&front.service), cancel.clone()));
    let reflection = || {
        Reflection::configure()
            .register_file_descriptor_set(alias::descriptors())
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let v1 = reflection().build_v1().expect("the descriptors were built with this program");
    let v1alpha =
        reflection().build_v1alpha().expect("the descriptors were built with this program");
    let service = Arc::clone(&front.service);
    let long_calls_max = limits.clients.streams_per_connection_max;
    Server::builder()
        .accept_http1(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        // At this limit a library queues its calls. So long calls must not be able to reach it.
        .max_concurrent_streams(long_calls_max + long_calls_max.div_ceil(4))
        .http2_keepalive_interval(Some(limits.clients.keepalive_interval))
        .http2_keepalive_timeout(Some(limits.clients.keepalive_timeout))
        .http2_max_pending_accept_reset_streams(Some(RESET_STREAMS_MAX))
        .http2_max_header_list_size(Some(HEADERS_BYTES_MAX))
        .layer(TrackingLayer)
        .layer(tower_layer::layer_fn(move |inner| OnlyGrpc {
            http_url: Arc::clone(&http_url),
            inner,
        }))
        .layer(tower_layer::layer_fn(move |inner: Routes| Guarded {
            service: Arc::clone(&service),
            inner,
        }))
        .add_service(Alias(cache.clone()))
        .add_service(cache)
        .add_service(admin)
        .add_service(health)
        .add_service(v1)
        .add_service(v1alpha)
        .serve_with_incoming_shutdown(listener.into_stream(), quiet.cancelled_owned())
        .await
}
