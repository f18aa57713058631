//! Administers the cluster through the HTTP port of one node. That node asks the others over its peer connections, so a
//! hook also works while a rolling update changes their client TLS.

use std::time::Duration;

use bytes::Bytes;
use http::Method;
use raftcache_admin_model::user_input::parse_address;
use raftcache_admin_model::{Change, EvictionPage, NodeOrder};
use raftcache_client::Security;

use super::cluster_view::ClusterView;
use crate::connection::http_client::HttpClient;
use crate::connection::security_args::SecurityArgs;
use crate::connection::target::json;
use crate::exit::Error;

pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
pub struct HttpAdminArgs {
    /// HTTP address of a node
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:8081", value_parser = parse_address)]
    http: String,
    #[command(flatten)]
    security: SecurityArgs,
}

pub(super) struct HttpAdmin {
    addr: String,
    security: Security,
}

impl TryFrom<HttpAdminArgs> for HttpAdmin {
    type Error = Error;

    fn try_from(mut args: HttpAdminArgs) -> Result<Self, Error> {
        let addrs = std::slice::from_mut(&mut args.http);
        let security = args.security.load(Security::builder().env(), addrs)?;
        Ok(HttpAdmin { addr: args.http, security })
    }
}

impl HttpAdmin {
    pub(super) async fn view(&self) -> anyhow::Result<ClusterView> {
        json(&self.call(Method::GET, "/admin/cluster/status", Bytes::new()).await?)
    }

    pub(super) async fn eviction(&self) -> anyhow::Result<EvictionPage> {
        json(&self.call(Method::GET, "/admin/eviction", Bytes::new()).await?)
    }

    pub(super) async fn set_shard_memory(&self, bytes: u64) -> anyhow::Result<()> {
        let order = serde_json::json!({ "shard_memory": format!("{bytes}B") });
        self.call(Method::POST, "/admin/eviction", order.to_string().into()).await?;
        Ok(())
    }

    pub(super) async fn change(&self, node: u64, change: Change) -> anyhow::Result<()> {
        let order = NodeOrder { node, change, accept_data_loss: false, dry_run: false };
        self.call(Method::POST, "/admin/nodes", serde_json::to_vec(&order)?.into()).await?;
        Ok(())
    }

    /// One round of draining all nodes above `pods`. Returns 0 when they are drained, else about how many replicas they
    /// hold. Several callers may run it at once.
    pub(super) async fn drain_above(&self, view: &ClusterView, pods: u64) -> anyhow::Result<usize> {
        view.check_remaining(pods).map_err(Error::Usage)?;
        let (orders, left) = view.drain_orders(pods);
        for (node, change) in orders {
            self.change(node, change).await?;
        }
        Ok(left)
    }

    async fn call(&self, method: Method, path: &str, body: Bytes) -> Result<String, Error> {
        let client = HttpClient { security: &self.security, timeout: CALL_TIMEOUT };
        let answer = client.call(&self.addr, method, path, body).await;
        let (code, body) = answer.map_err(|error| Error::Unavailable(format!("{error:#}")))?;
        let text = String::from_utf8_lossy(&body);
        if code == 200 {
            return Ok(text.into_owned());
        }
        let problem: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
        let detail = problem["detail"].as_str().unwrap_or(&text);
        let text = format!("{} answered {code}: {detail:.300}", self.addr);
        Err(if matches!(code, 401 | 403) { Error::Denied(text) } else { Error::Unavailable(text) })
    }
}
