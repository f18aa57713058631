//! The client of one bucket: its configuration from `AWS_*` variables, blocking requests, and their errors.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, LazyLock, OnceLock, mpsc};
use std::time::Duration;
use std::{fmt, io};

use futures_util::future::BoxFuture;
use http::StatusCode;
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::{BackoffConfig, Certificate, ClientOptions, RetryConfig, RetryError};
use tokio::runtime::Runtime;

use super::s3_retry::{TransientFaultConnector, xml_element};
use crate::exit::Error;

/// The timeout of one S3 request, unless `AWS_TIMEOUT` is set.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Outlasts a short restart of the server.
const RETRY: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Duration::from_millis(500),
        max_backoff: Duration::from_secs(3),
        base: 2.0,
    },
    max_retries: 10,
    retry_timeout: Duration::from_secs(90),
};
/// An idle day has 21,600 segments. At 50 ms a request, this stays below the 3,500 deletes a second that S3 takes.
const CONCURRENT_REQUESTS_MAX: usize = 128;
/// No further request is sent while the unread replies have so many bytes.
const CONCURRENT_BYTES_MAX: u64 = 16 << 20;
/// The first that is set counts.
const ENDPOINT_VARIABLES: [&str; 3] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];

/// The AWS CLI's variable. `when_required` leaves out the checksums of uploads. Some servers refuse them.
const CHECKSUM_VARIABLE: &str = "AWS_REQUEST_CHECKSUM_CALCULATION";

/// Runs the requests. Their callers block, also on the thread of the command's own runtime.
static RUNTIME: LazyLock<io::Result<Runtime>> = LazyLock::new(|| {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()
});

#[derive(Clone)]
pub(super) struct S3Client {
    bucket: AmazonS3,
    runtime: &'static Runtime,
    /// The first request that ran out of retries. No more are sent then, so the lock stays: that request may still
    /// arrive, and must not overwrite a file of the next writer.
    outage: Arc<OnceLock<String>>,
}

/// A request in flight.
#[derive(Debug)]
pub(super) struct S3Request<T>(mpsc::Receiver<io::Result<T>>);

impl<T> S3Request<T> {
    pub(super) fn wait(self) -> io::Result<T> {
        self.0.recv().map_err(|_| io::Error::other("the request panicked"))?
    }
}

/// The results of many requests, in their order. `start` sends the request for an item, whose reply has so many bytes.
pub(super) fn concurrently<I, T>(
    items: impl IntoIterator<Item = (I, u64)>,
    start: impl Fn(I) -> S3Request<T>,
) -> impl Iterator<Item = io::Result<T>> {
    let mut items = items.into_iter();
    let (mut sent, mut sent_bytes) = (VecDeque::new(), 0_u64);
    std::iter::from_fn(move || {
        while sent.len() < CONCURRENT_REQUESTS_MAX
            && sent_bytes < CONCURRENT_BYTES_MAX
            && let Some((item, bytes)) = items.next()
        {
            sent_bytes += bytes;
            sent.push_back((start(item), bytes));
        }
        let (request, bytes) = sent.pop_front()?;
        sent_bytes -= bytes;
        Some(request.wait())
    })
}

impl S3Client {
    pub(super) fn from_env(bucket: &str) -> Result<Self, Error> {
        let variables = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
            .filter(|(name, value)| name.starts_with("AWS_") && !value.is_empty());
        Self::new(bucket, &variables.collect())
    }

    fn new(bucket: &str, variables: &BTreeMap<String, String>) -> Result<Self, Error> {
        #[allow(deprecated, reason = "ring has no post-quantum key exchange, but needs no cmake")]
        let provider = rustls::crypto::ring::default_provider();
        // Fails only if a provider is installed already.
        _ = provider.install_default();
        let builder = configure(variables).map_err(Error::Usage)?;
        let bucket = builder.with_bucket_name(bucket).build().map_err(|error| {
            Error::Usage(format!("cannot use S3 with these AWS_* variables: {}", to_io(&error)))
        })?;
        let runtime = RUNTIME.as_ref();
        let runtime = runtime
            .map_err(|error| Error::Unavailable(format!("cannot start threads: {error}")))?;
        Ok(S3Client { bucket, runtime, outage: Arc::default() })
    }

    pub(super) fn start<T, F>(&self, request: impl FnOnce(AmazonS3) -> F) -> S3Request<T>
    where
        T: Send + 'static,
        F: Future<Output = object_store::Result<T>> + Send + 'static,
    {
        let (sender, receiver) = mpsc::sync_channel(1);
        let (request, outage) = (request(self.bucket.clone()), Arc::clone(&self.outage));
        // Boxed, so that tokio's task is compiled once for all requests.
        let task: BoxFuture<'static, ()> = Box::pin(async move {
            let result = match outage.get() {
                Some(problem) => Err(io::Error::other(problem.clone())),
                None => request.await.map_err(|error| {
                    let failure = to_io(&error);
                    if failure.kind() == io::ErrorKind::Other && !is_refusal(&error) {
                        outage.get_or_init(|| failure.to_string());
                    }
                    failure
                }),
            };
            // Nobody waits for a read ahead that was not needed.
            _ = sender.send(result);
        });
        self.runtime.spawn(task);
        S3Request(receiver)
    }
}

/// Hides the credentials.
impl fmt::Debug for S3Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.bucket)
    }
}

/// Configures the client from `AWS_*` variables, as `AmazonS3Builder::from_env` does. Like the AWS CLI, it also reads
/// `AWS_CA_BUNDLE` and accepts an `http://` endpoint.
fn configure(variables: &BTreeMap<String, String>) -> Result<AmazonS3Builder, String> {
    // These go into headers, where the library panics at a line break.
    for name in ["AWS_ACCESS_KEY_ID", "AWS_SESSION_TOKEN", "AWS_REGION", "AWS_DEFAULT_REGION"] {
        if variables.get(name).is_some_and(|value| value.contains(char::is_control)) {
            return Err(format!("{name} contains a line break or another control character"));
        }
    }
    let has_key = variables.contains_key("AWS_ACCESS_KEY_ID");
    let mut options = ClientOptions::new().with_timeout(REQUEST_TIMEOUT);
    let endpoint = ENDPOINT_VARIABLES.iter().find_map(|name| variables.get_key_value(*name));
    if let Some((name, endpoint)) = endpoint {
        let url =
            reqwest::Url::parse(endpoint).ok().filter(|_| !endpoint.contains(['@', '?', '#']));
        match url.as_ref().map(reqwest::Url::scheme) {
            Some("https") => {}
            // No request uses TLS then, so the machine needs no certificate authorities.
            Some("http") => {
                options = options.with_allow_http(true).with_no_system_certificates(has_key)
            }
            _ => return Err(format!("{name} must be http://HOST[:PORT] or https://HOST[:PORT]")),
        }
    }
    if let Some(path) = variables.get("AWS_CA_BUNDLE") {
        let pem = std::fs::read(path).map_err(|error| format!("AWS_CA_BUNDLE: {path}: {error}"))?;
        let roots = Certificate::from_pem_bundle(&pem).ok().filter(|roots| !roots.is_empty());
        let roots = roots.ok_or_else(|| format!("AWS_CA_BUNDLE: {path} has no PEM certificate"))?;
        options = roots.into_iter().fold(options, ClientOptions::with_root_certificate);
    }
    let mut builder = AmazonS3Builder::new().with_client_options(options).with_retry(RETRY);
    builder = builder.with_http_connector(TransientFaultConnector);
    match variables.get(CHECKSUM_VARIABLE).map(|value| value.to_ascii_lowercase()).as_deref() {
        // A bucket with Object Lock refuses an upload without a checksum. The signature needs this one anyway.
        None | Some("when_supported") => {
            builder = builder.with_checksum_algorithm(Checksum::SHA256)
        }
        Some("when_required") => {}
        Some(_) => {
            return Err(format!("{CHECKSUM_VARIABLE} must be when_supported or when_required"));
        }
    }
    for (name, value) in variables {
        if let Ok(key) = name.to_ascii_lowercase().parse() {
            builder = builder.with_config(key, value);
        }
    }
    Ok(builder)
}

/// Whether the server has answered that it will never run the request.
fn is_refusal(error: &object_store::Error) -> bool {
    let mut causes =
        std::iter::successors(std::error::Error::source(error), |cause| cause.source());
    let status = causes.find_map(|cause| cause.downcast_ref::<RetryError>()?.status());
    let retried = [StatusCode::REQUEST_TIMEOUT, StatusCode::TOO_MANY_REQUESTS];
    status.is_some_and(|status| status.is_client_error() && !retried.contains(&status))
}

/// Keeps only the code and the message of a server's reply: the rest may repeat the session token.
fn to_io(error: &object_store::Error) -> io::Error {
    use io::ErrorKind as Kind;
    use object_store::Error as S3;

    let text = error.to_string();
    let element = |name: &str| xml_element(&text, name);
    // The library has no variant for the status of a listing or a bulk delete.
    let kind = match (error, element("Code")) {
        (_, Some("NoSuchBucket" | "PermanentRedirect" | "AuthorizationHeaderMalformed")) => {
            Kind::InvalidInput
        }
        (
            _,
            Some("AccessDenied" | "InvalidAccessKeyId" | "SignatureDoesNotMatch" | "ExpiredToken"),
        )
        | (S3::PermissionDenied { .. } | S3::Unauthenticated { .. }, _) => Kind::PermissionDenied,
        (S3::NotFound { .. }, _) => Kind::NotFound,
        (S3::AlreadyExists { .. }, _) => Kind::AlreadyExists,
        (S3::NotImplemented { .. }, _) | (_, Some("NotImplemented")) => Kind::Unsupported,
        _ => Kind::Other,
    };
    if let Some(code) = element("Code") {
        return io::Error::new(kind, format!("{code}: {}", element("Message").unwrap_or_default()));
    }
    let causes = std::iter::successors(std::error::Error::source(error), |cause| cause.source());
    let cause = causes.last().map(ToString::to_string).filter(|cause| !text.contains(cause));
    let head = text.split('<').next().unwrap_or_default().trim_end();
    io::Error::new(kind, cause.map_or_else(|| head.to_owned(), |cause| format!("{head}: {cause}")))
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Read as _, Write as _};
    use std::net::TcpListener;

    use object_store::ObjectStoreExt as _;

    use super::*;

    /// Uploads `abc` to a server on loopback that answers with these error codes, and with success for an empty one.
    /// Returns the result, whether the client still sends requests, and the head of each request.
    fn upload(checksums: &str, codes: &'static [&str]) -> (io::Result<()>, bool, Vec<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let (sender, heads) = mpsc::channel();
        std::thread::spawn(move || {
            for code in codes {
                let (mut socket, mut head) =
                    (BufReader::new(listener.accept().unwrap().0), String::new());
                while socket.read_line(&mut head).unwrap() > 2 {}
                socket.read_exact(&mut [0; 3]).unwrap();
                sender.send(head).unwrap();
                let status = if code.is_empty() { 200 } else { 400 };
                let head = format!("HTTP/1.1 {status} -\r\netag: 1\r\nconnection: close\r\n\r\n");
                let reply = format!("{head}<Error><Code>{code}</Code></Error>");
                socket.get_mut().write_all(reply.as_bytes()).unwrap();
            }
        });
        let variables = [
            ("AWS_ACCESS_KEY_ID", "id"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
            ("AWS_ENDPOINT", &endpoint),
            (CHECKSUM_VARIABLE, checksums),
        ];
        let variables = variables.into_iter().filter(|(_, value)| !value.is_empty());
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let client = S3Client::new("bucket", &variables.collect()).unwrap();
        let put = client.start(|s3| async move { s3.put(&"object".into(), "abc".into()).await });
        (put.wait().map(drop), client.outage.get().is_none(), heads.try_iter().collect())
    }

    #[test]
    fn an_upload_has_a_checksum_unless_the_user_declines() {
        const OF_ABC: &str = "x-amz-checksum-sha256: ungWv48Bz+pBQUDeXa4iI7ADYaOWF3qctBD/YfIAFa0=";
        for (checksums, has_checksum) in [("", true), ("WHEN_REQUIRED", false)] {
            let (result, _, heads) = upload(checksums, &[""]);
            assert!(result.is_ok() && heads[0].contains(OF_ABC) == has_checksum, "{heads:?}");
        }
    }

    #[test]
    fn a_passing_fault_with_status_400_is_retried_and_a_refusal_is_no_outage() {
        let (result, _, heads) = upload("", &["RequestTimeout", ""]);
        assert!(result.is_ok() && heads.len() == 2, "{result:?}");
        let (result, is_usable, heads) = upload("", &["InvalidRequest"]);
        assert!(result.unwrap_err().to_string().starts_with("InvalidRequest"));
        assert!(is_usable && heads.len() == 1);
    }

    #[test]
    fn concurrent_requests_keep_their_order_and_both_limits() {
        for (bytes, limit) in [(1, CONCURRENT_REQUESTS_MAX), (4 << 20, 4), (1 << 30, 1)] {
            let sent = std::cell::Cell::new(0);
            let results = concurrently((0..1_000).map(|n| (n, bytes)), |n: usize| {
                let (sender, receiver) = mpsc::sync_channel(1);
                sender.send(Ok(n)).unwrap();
                sent.set(n + 1);
                S3Request(receiver)
            });
            let found = Vec::from_iter(results.map(|n| (n.unwrap(), sent.get())));
            assert_eq!(found, Vec::from_iter((0..1_000).map(|n| (n, 1_000.min(n + limit)))));
        }
    }

    #[test]
    fn a_bad_variable_is_named_without_its_secret() {
        for (name, value) in [
            ("AWS_ENDPOINT_URL", "127.0.0.1:9"),
            ("AWS_ENDPOINT_URL_S3", "http://me:hidden@127.0.0.1:9"),
            ("AWS_SESSION_TOKEN", "hidden\n"),
            ("AWS_CA_BUNDLE", "/dev/null"),
            (CHECKSUM_VARIABLE, "never"),
        ] {
            let variables = [
                ("AWS_ACCESS_KEY_ID", "id"),
                ("AWS_SECRET_ACCESS_KEY", "hidden"),
                ("AWS_ENDPOINT", "http://127.0.0.1:9"),
                (name, value),
            ];
            let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
            let problem = configure(&variables.into()).unwrap_err();
            assert!(problem.starts_with(name) && !problem.contains("hidden"), "{problem}");
        }
    }

    #[test]
    fn a_reply_does_not_leak_the_session_token() {
        let reply = "400: <Error><Code>ExpiredToken</Code><Message>Old.</Message><Token-0>hidden</Token-0></Error>";
        let error = to_io(&object_store::Error::Generic { store: "S3", source: reply.into() });
        assert_eq!(error.kind(), io::ErrorKind::PermissionDenied);
        assert_eq!(error.to_string(), "ExpiredToken: Old.");
    }
}
