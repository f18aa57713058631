//! Section `tracing`, and the syntax of its values.

use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use raftcache_core::section;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::runtime::secret::Secret;

const OTLP_GRPC_PORT: u16 = 4317;
const OTLP_HTTP_PORT: u16 = 4318;
const HEADERS_MAX: usize = 32;

section! {
    /// The export of traces.
    pub struct TraceSettings {
        /// A collector of OTLP over gRPC. The default port is 4317, or 443 with `https://`. Empty turns
        /// [tracing](docs/operate/monitoring.md#send-traces-with-opentelemetry) off. Allowed: URL.
        endpoint: String = String::new();
        /// The share of requests without a `traceparent` that are traced. Allowed: a ratio, or a percentage such as
        /// `"1%"`.
        sample_ratio: Ratio = Ratio::percent(1);
        /// At most 32 headers for each export, such as an API key. Values may be percent-encoded. Allowed:
        /// `name=value,...`.
        headers: Secret = Secret::default();
        /// The `service.name` of all spans. Allowed: text of at most 255 bytes.
        service_name: String = "raftcache".to_owned();
    }
}

impl TraceSettings {
    pub fn is_on(&self) -> bool {
        !self.endpoint.trim().is_empty()
    }
}

/// A number from 0 to 1, in billionths.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ratio(u32);

impl Ratio {
    const ONE: u32 = 1_000_000_000;

    pub const fn percent(percent: u32) -> Self {
        Ratio(percent * (Self::ONE / 100))
    }

    /// True for this share of all numbers.
    pub(super) fn includes(self, random: u64) -> bool {
        random % u64::from(Self::ONE) < u64::from(self.0)
    }
}

impl Serialize for Ratio {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_f64(f64::from(self.0) / f64::from(Self::ONE))
    }
}

impl<'de> Deserialize<'de> for Ratio {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let value = toml::Value::deserialize(input)?;
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let (number, whole) =
            text.trim().strip_suffix('%').map_or((&*text, 1.0), |number| (number, 100.0));
        match number.trim().parse::<f64>().map(|number| number / whole) {
            Ok(ratio @ 0.0..=1.0) => Ok(Ratio((ratio * f64::from(Self::ONE)).round() as u32)),
            _ => Err(D::Error::custom("expected a ratio from 0 to 1, such as 0.01 or 1%")),
        }
    }
}

/// The address of a collector.
#[derive(PartialEq, Eq, Debug)]
pub struct Collector {
    /// `host:port`.
    pub address: String,
    pub has_tls: bool,
}

impl Collector {
    /// # Errors
    /// The problem, phrased to follow "KEY is VALUE, ".
    pub fn parse(endpoint: &str) -> Result<Self, &'static str> {
        const NO_URL: &str = "not a URL such as http://collector:4317 or https://collector:4317";
        let endpoint = endpoint.trim().to_ascii_lowercase();
        let (has_tls, rest) = match endpoint.split_once("://").unwrap_or(("http", &endpoint)) {
            ("http" | "grpc", rest) => (false, rest),
            ("https", rest) => (true, rest),
            _ => return Err(NO_URL),
        };
        let uri: Uri = format!("http://{rest}").parse().map_err(|_| NO_URL)?;
        let authority = uri
            .authority()
            .filter(|it| !it.host().is_empty() && !rest.contains('@'))
            .ok_or(NO_URL)?;
        let port = match authority.port_u16() {
            Some(port @ 1..) => port,
            _ if authority.as_str() != authority.host() => return Err(NO_URL),
            _ if has_tls => 443,
            _ => OTLP_GRPC_PORT,
        };
        if port == OTLP_HTTP_PORT || uri.path() != "/" || uri.query().is_some() {
            return Err(
                "an address for OTLP over HTTP, but the node sends OTLP over gRPC: use the collector's gRPC \
                        port, usually 4317, without a path",
            );
        }
        Ok(Collector { address: format!("{}:{port}", authority.host()), has_tls })
    }
}

/// Reads headers in the form of `OTEL_EXPORTER_OTLP_HEADERS`, whose values may be percent-encoded.
///
/// # Errors
/// The problem, phrased to follow "KEY is VALUE, ". It quotes nothing: headers hold credentials.
pub fn parse_headers(text: &str) -> Result<HeaderMap, String> {
    let header = |pair: &str| {
        let (name, value) = pair.split_once('=')?;
        let value: Vec<u8> = percent_encoding::percent_decode_str(value.trim()).collect();
        let mut value = HeaderValue::from_bytes(&value).ok()?;
        value.set_sensitive(true);
        Some((HeaderName::try_from(name.trim()).ok()?, value))
    };
    // An env file passes quotes on.
    let pairs =
        text.trim().trim_matches(['"', '\'']).split(',').filter(|pair| !pair.trim().is_empty());
    if pairs.clone().count() > HEADERS_MAX {
        return Err(format!("but at most {HEADERS_MAX} headers are allowed"));
    }
    (1..)
        .zip(pairs)
        .map(|(at, pair)| header(pair).ok_or_else(|| format!("but header {at} is not name=value")))
        .collect()
}
