//! The client of one bucket: its configuration from `AWS_*` variables, blocking requests, and their errors.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, OnceLock, mpsc};
use std::time::Duration;
use std::{fmt, io};

use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::{BackoffConfig, Certificate, ClientOptions, RetryConfig};
use tokio::runtime::Runtime;

use crate::exit::Error;

/// Of one request, unless `AWS_TIMEOUT` is set.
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
/// The first that is set counts.
const ENDPOINT_VARIABLES: [&str; 3] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];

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

impl S3Client {
    pub(super) fn from_env(bucket: &str) -> Result<Self, Error> {
        let variables = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
            .filter(|(name, value)| name.starts_with("AWS_") && !value.is_empty());
        #[allow(deprecated, reason = "ring has no post-quantum key exchange, but needs no cmake")]
        let provider = rustls::crypto::ring::default_provider();
        // Fails only if a provider is installed already.
        _ = provider.install_default();
        let builder = configure(&variables.collect()).map_err(Error::Usage)?;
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
        self.runtime.spawn(async move {
            let result = match outage.get() {
                Some(problem) => Err(io::Error::other(problem.clone())),
                None => request.await.map_err(|error| to_io(&error)),
            };
            if let Err(error) = &result
                && error.kind() == io::ErrorKind::Other
            {
                outage.get_or_init(|| error.to_string());
            }
            // Nobody waits for a read ahead that was not needed.
            _ = sender.send(result);
        });
        S3Request(receiver)
    }
}

/// Hides the credentials.
impl fmt::Debug for S3Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.bucket)
    }
}

/// As `AmazonS3Builder::from_env`. As with the AWS CLI, `AWS_CA_BUNDLE` counts and an endpoint may be `http://`.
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
    for (name, value) in variables {
        if let Ok(key) = name.to_ascii_lowercase().parse() {
            builder = builder.with_config(key, value);
        }
    }
    Ok(builder)
}

/// Keeps only the code and the message of a server's reply: the rest may repeat the session token.
fn to_io(error: &object_store::Error) -> io::Error {
    use io::ErrorKind as Kind;
    use object_store::Error as S3;

    let text = error.to_string();
    let element = |name: &str| {
        let (_, rest) = text.split_once(&format!("<{name}>"))?;
        rest.split('<').next()
    };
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
    use super::*;

    #[test]
    fn a_bad_variable_is_named_without_its_secret() {
        for (name, value) in [
            ("AWS_ENDPOINT_URL", "127.0.0.1:9"),
            ("AWS_ENDPOINT_URL_S3", "http://me:hidden@127.0.0.1:9"),
            ("AWS_SESSION_TOKEN", "hidden\n"),
            ("AWS_CA_BUNDLE", "/dev/null"),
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
