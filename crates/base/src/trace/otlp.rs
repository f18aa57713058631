//! Sends spans to a collector, by OTLP over gRPC. One export is in flight. docs/adr/0030-operations.md says why this is
//! not `opentelemetry-otlp`.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_client::TraceServiceClient;
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue, any_value};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1 as otlp;
use prometheus::IntCounter;
use raftcache_client::Security;
use raftcache_client::shared::channel::Channel;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::transport::Endpoint;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

use super::span::{Attribute, Span};
use super::trace_settings::{Collector, TraceSettings, parse_headers};
use super::tracer::{EXPORT_SPANS_MAX, Tracer};
use crate::metrics::Metrics;
use crate::runtime::backoff::Backoff;
use crate::runtime::clock::{Clock, Instant, SystemClock, now};
use crate::runtime::log_limit::LogLimit;

/// Spans wait at most this long for an export to fill. It is also the pause after a failure.
const EXPORT_INTERVAL: Duration = Duration::from_millis(500);
const RETRIES_MAX: u32 = 3;
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(1));
/// Over all attempts. The default of the OpenTelemetry SDKs.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time-out for connecting, and for a keepalive probe. Both fit into one export, so a dead connection is replaced.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a stopping node tries to send its last spans.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
const NO_ROOTS: &str = "https needs root certificates: install the system's, or set SSL_CERT_FILE";

pub struct Exporter {
    /// With an error, every export fails. Traces are no reason to stop a node.
    client: Result<TraceServiceClient<Channel>, String>,
    address: String,
    headers: MetadataMap,
    resource: Resource,
    exported: IntCounter,
    failed: IntCounter,
    rejected: IntCounter,
    warnings: LogLimit<()>,
}

impl Exporter {
    /// `None` if tracing is off. Connects at the first export.
    ///
    /// # Errors
    /// A setting is invalid.
    pub fn new(
        settings: &TraceSettings,
        node: u64,
        zone: &str,
        metrics: &Metrics,
    ) -> Result<Option<Self>, String> {
        if !settings.is_on() {
            return Ok(None);
        }
        let collector = Collector::parse(&settings.endpoint)?;
        let attributes = [
            ("service.name", settings.service_name.trim().to_owned()),
            ("service.version", env!("CARGO_PKG_VERSION").to_owned()),
            ("service.instance.id", node.to_string()),
            ("host.name", sysinfo::System::host_name().unwrap_or_default()),
            ("raftcache.zone", zone.to_owned()),
        ];
        let attributes =
            attributes.map(|(key, text)| key_value((key, Attribute::Text(text.into())))).into();
        Ok(Some(Exporter {
            client: channel(&collector).map(TraceServiceClient::new),
            address: collector.address,
            headers: MetadataMap::from_headers(parse_headers(settings.headers.expose())?),
            resource: Resource { attributes, ..Resource::default() },
            exported: metrics.spans_exported.clone(),
            failed: metrics.spans_dropped.with_label_values(&["export_failed"]),
            rejected: metrics.spans_dropped.with_label_values(&["rejected"]),
            warnings: LogLimit::new(WARNING_INTERVAL),
        }))
    }

    /// Why no span can be sent with these valid settings. Reads the system's root certificates.
    pub fn warning(settings: &TraceSettings) -> Option<String> {
        let has_tls = Collector::parse(&settings.endpoint).is_ok_and(|collector| collector.has_tls);
        (has_tls && Security::builder().tls().build().is_err())
            .then(|| format!("tracing.endpoint: {NO_ROOTS}; the node drops its spans"))
    }

    pub fn run(mut self, tracer: Arc<Tracer>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            tracing::info!(collector = self.address, "exporting traces");
            let export = async {
                loop {
                    let is_last = cancel.is_cancelled();
                    let is_healthy = self.drain(&tracer).await;
                    if is_last {
                        return;
                    }
                    tokio::select! {
                        biased;
                        () = cancel.cancelled() => {}
                        () = tracer.filled.notified(), if is_healthy => {}
                        () = tokio::time::sleep(EXPORT_INTERVAL) => {}
                    }
                }
            };
            let give_up = async {
                cancel.cancelled().await;
                tokio::time::sleep(STOP_TIMEOUT).await;
            };
            tokio::select! {
                biased;
                () = export => {}
                () = give_up => tracing::info!("stopping without exporting the last spans"),
            }
        })
    }

    /// Exports the queued spans. False if an export failed.
    async fn drain(&mut self, tracer: &Tracer) -> bool {
        loop {
            let spans = tracer.take_spans();
            let count = spans.len();
            if count > 0
                && let Err(error) = self.export(spans).await
            {
                self.warn(&error);
                self.failed.inc_by(count as u64);
                return false;
            }
            if count < EXPORT_SPANS_MAX {
                return true;
            }
        }
    }

    fn warn(&self, error: &str) {
        if self.warnings.allows(()) {
            let error = format!("{error:.300}");
            tracing::warn!(collector = self.address, error, "spans were not exported");
        }
    }

    async fn export(&mut self, spans: Vec<Span>) -> Result<(), String> {
        let count = spans.len() as u64;
        let response = timeout(EXPORT_TIMEOUT, self.send(self.message(spans))).await;
        let response = response.map_err(|_| format!("not accepted in {EXPORT_TIMEOUT:?}"))??;
        let partial = response.partial_success.unwrap_or_default();
        let rejected = u64::try_from(partial.rejected_spans).unwrap_or(0).min(count);
        if rejected > 0 {
            self.warn(&partial.error_message);
        }
        self.rejected.inc_by(rejected);
        self.exported.inc_by(count - rejected);
        Ok(())
    }

    async fn send(
        &mut self,
        message: ExportTraceServiceRequest,
    ) -> Result<ExportTraceServiceResponse, String> {
        let (mut client, mut backoff) = (self.client.clone()?, RETRY_BACKOFF);
        loop {
            let mut request = tonic::Request::new(message.clone());
            *request.metadata_mut() = self.headers.clone();
            let status = match client.export(request).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) => status,
            };
            let delay = retry_delay(&status).filter(|_| backoff.taken() < RETRIES_MAX);
            let delay = delay.ok_or_else(|| describe(&status))?;
            tokio::time::sleep(delay.max(backoff.spread(rand::random()))).await;
        }
    }

    fn message(&self, spans: Vec<Span>) -> ExportTraceServiceRequest {
        let (at, wall_us) = (now(), u64::try_from(SystemClock.wall_us()).unwrap_or(0));
        let unix_ns = |then: Instant| {
            Duration::from_micros(wall_us).saturating_sub(at - then).as_nanos() as u64
        };
        let encode = |span: Span| {
            let error = span.error.map(|reason| ("error.type", Attribute::Text(reason.into())));
            otlp::Span {
                trace_id: span.context.trace_id.to_be_bytes().into(),
                span_id: span.context.span_id.to_be_bytes().into(),
                parent_span_id: if span.parent_id == 0 {
                    Vec::new()
                } else {
                    span.parent_id.to_be_bytes().into()
                },
                name: span.name.to_owned(),
                kind: span.kind.into(),
                start_time_unix_nano: unix_ns(span.start),
                end_time_unix_nano: unix_ns(span.end.max(span.start)),
                attributes: span.attributes.into_iter().chain(error).map(key_value).collect(),
                status: span.error.map(|reason| otlp::Status {
                    message: reason.to_owned(),
                    code: otlp::status::StatusCode::Error.into(),
                }),
                ..otlp::Span::default()
            }
        };
        let scope = Some(InstrumentationScope {
            name: "raftcache".to_owned(),
            ..InstrumentationScope::default()
        });
        let spans = spans.into_iter().map(encode).collect();
        let scope_spans = vec![otlp::ScopeSpans { scope, spans, schema_url: String::new() }];
        let resource = Some(self.resource.clone());
        ExportTraceServiceRequest {
            resource_spans: vec![otlp::ResourceSpans {
                resource,
                scope_spans,
                schema_url: String::new(),
            }],
        }
    }
}

fn channel(Collector { address, has_tls }: &Collector) -> Result<Channel, String> {
    let scheme = if *has_tls { "https" } else { "http" };
    let origin =
        format!("{scheme}://{address}").parse::<http::Uri>().map_err(|error| error.to_string())?;
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|error| error.to_string())?
        .origin(origin)
        .http2_keep_alive_interval(CONNECTION_TIMEOUT)
        .keep_alive_timeout(CONNECTION_TIMEOUT);
    Channel::anonymous(&endpoint, *has_tls, CONNECTION_TIMEOUT).map_err(|_| NO_ROOTS.to_owned())
}

/// The shortest wait before a retry; `None` if OTLP allows no retry. The codes are those of `opentelemetry-otlp`.
pub(super) fn retry_delay(status: &Status) -> Option<Duration> {
    let asked = status.get_details_retry_info().and_then(|info| info.retry_delay);
    match status.code() {
        Code::ResourceExhausted => asked,
        Code::Unavailable
        | Code::Cancelled
        | Code::DeadlineExceeded
        | Code::Aborted
        | Code::OutOfRange
        | Code::DataLoss => Some(asked.unwrap_or_default()),
        _ => None,
    }
}

fn describe(status: &Status) -> String {
    let causes = std::iter::successors(std::error::Error::source(status), |cause| cause.source());
    let cause = causes.last().map_or_else(|| status.message().to_owned(), ToString::to_string);
    format!("{:?}: {cause}; the endpoint must serve OTLP over gRPC", status.code())
}

fn key_value((key, value): (&str, Attribute)) -> KeyValue {
    let value = match value {
        Attribute::Number(number) => {
            any_value::Value::IntValue(i64::try_from(number).unwrap_or(i64::MAX))
        }
        Attribute::Text(text) => any_value::Value::StringValue(text.into_owned()),
    };
    KeyValue {
        key: key.to_owned(),
        value: Some(AnyValue { value: Some(value) }),
        ..KeyValue::default()
    }
}
