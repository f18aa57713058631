//! The calls of a pod to the Kubernetes API server, under its service account.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use http::{HeaderValue, Method};
use raftcache_base::runtime::clock::{Clock as _, SystemClock};
use raftcache_client::Security;
use serde_json::{Value, json};

use crate::connection::http_client::HttpClient;
use crate::exit::Error;
use crate::render::utc;

const CALL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
pub struct PodArgs {
    /// Name of this pod, for example raftcache-0
    #[arg(long, value_name = "NAME", env = "POD_NAME")]
    pod: String,
    /// Host of the Kubernetes API server
    #[arg(long, value_name = "HOST", env = "KUBERNETES_SERVICE_HOST")]
    api_host: String,
    /// Its port
    #[arg(long, value_name = "PORT", env = "KUBERNETES_SERVICE_PORT")]
    api_port: u16,
    /// Directory with the files token, ca.crt and namespace
    #[arg(
        long,
        value_name = "DIR",
        default_value = "/var/run/secrets/kubernetes.io/serviceaccount"
    )]
    service_account: PathBuf,
    /// UID of this pod, for its events
    #[arg(long, value_name = "UID", env = "POD_UID")]
    pod_uid: Option<String>,
    /// Name of the Kubernetes node that runs this pod
    #[arg(long, value_name = "NAME", env = "POD_HOST")]
    pod_host: Option<String>,
}

pub(super) struct Pod {
    /// Id of the pod's raftcache node.
    pub(super) node: u64,
    stateful_set: String,
    namespace: String,
    security: Security,
    args: PodArgs,
}

impl PodArgs {
    fn read(&self, file: &str) -> Result<String, Error> {
        let path = self.service_account.join(file);
        std::fs::read_to_string(&path)
            .map(|text| text.trim().to_owned())
            .map_err(|error| Error::Usage(format!("cannot read {}: {error}", path.display())))
    }
}

impl TryFrom<PodArgs> for Pod {
    type Error = Error;

    fn try_from(args: PodArgs) -> Result<Self, Error> {
        let parts = args.pod.rsplit_once('-');
        let parts = parts.and_then(|(set, ordinal)| Some((set, ordinal.parse::<u32>().ok()?)));
        let (stateful_set, ordinal) = parts.ok_or_else(|| {
            Error::Usage(format!("--pod: {:?} does not end with a dash and a number", args.pod))
        })?;
        let security = Security::builder().ca_file(args.service_account.join("ca.crt")).build();
        Ok(Pod {
            node: u64::from(ordinal) + 1,
            stateful_set: stateful_set.to_owned(),
            namespace: args.read("namespace")?,
            security: security.map_err(|error| Error::Usage(error.message))?,
            args,
        })
    }
}

impl Pod {
    /// `spec.replicas` of the StatefulSet; 0 if it is deleted.
    pub(super) async fn desired_pods(&self) -> anyhow::Result<u64> {
        let Pod { namespace, stateful_set, .. } = self;
        let path = format!("/apis/apps/v1/namespaces/{namespace}/statefulsets/{stateful_set}");
        match self.call(Method::GET, &path, Bytes::new()).await? {
            Some(set) if set["metadata"]["deletionTimestamp"].is_null() => {
                set["spec"]["replicas"].as_u64().context("the StatefulSet has no spec.replicas")
            }
            _ => Ok(0),
        }
    }

    /// A label of the Kubernetes node.
    pub(super) async fn host_label(&self, label: &str) -> anyhow::Result<Option<String>> {
        let missing = || Error::Usage("--zone-label needs --pod-host".to_owned());
        let name = self.args.pod_host.as_ref().ok_or_else(missing)?;
        let host = self.call(Method::GET, &format!("/api/v1/nodes/{name}"), Bytes::new()).await?;
        let host = host.with_context(|| format!("Kubernetes has no node {name}"))?;
        let value = host["metadata"]["labels"][label].as_str();
        Ok(value.filter(|value| !value.is_empty()).map(str::to_owned))
    }

    /// Records an event of the pod: Kubernetes shows no output of a running hook. `kind` is `Normal` or `Warning`.
    pub(super) async fn report(&self, kind: &str, reason: &str, message: &str) {
        let Pod { namespace, args: PodArgs { pod, pod_uid, .. }, .. } = self;
        let time = utc(SystemClock.wall_ms());
        let event = json!({
            "firstTimestamp": time, "lastTimestamp": time, "count": 1,
            "metadata": {"generateName": format!("{pod}.stop-")},
            "involvedObject": {
                "apiVersion": "v1", "kind": "Pod", "namespace": namespace, "name": pod, "uid": pod_uid,
            },
            "source": {"component": "raftcache"},
            "type": kind, "reason": reason, "message": message,
        });
        let path = format!("/api/v1/namespaces/{namespace}/events");
        if let Err(error) = self.call(Method::POST, &path, event.to_string().into()).await {
            eprintln!("{message} (not recorded as an event: {error:#})");
        }
    }

    /// `None` if the object does not exist.
    async fn call(&self, method: Method, path: &str, body: Bytes) -> anyhow::Result<Option<Value>> {
        // The kubelet renews the token, also during a long hook.
        let token = HeaderValue::try_from(format!("Bearer {}", self.args.read("token")?));
        let token = token.context("the service account's token is damaged")?;
        let addr = match (&self.args.api_host, self.args.api_port) {
            (host, port) if host.contains(':') => format!("[{host}]:{port}"),
            (host, port) => format!("{host}:{port}"),
        };
        let client = HttpClient { security: &self.security, timeout: CALL_TIMEOUT };
        let answer = client.call_as(Some(token), &addr, method, path, body).await;
        let (code, body) =
            answer.map_err(|error| Error::Unavailable(format!("Kubernetes API: {error:#}")))?;
        let object: Value = serde_json::from_slice(&body)
            .with_context(|| format!("the Kubernetes API answered {code} without JSON"))?;
        let message = object["message"].as_str().unwrap_or("no message");
        let problem = format!("the Kubernetes API answered {code}: {message:.300}");
        match code {
            200 | 201 => Ok(Some(object)),
            404 => Ok(None),
            401 | 403 => Err(Error::Denied(problem).into()),
            _ => Err(Error::Unavailable(problem).into()),
        }
    }
}
