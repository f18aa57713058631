//! Connections to the cluster that a command targets. `--addr` takes the gRPC addresses of nodes.

use std::io::{Write, stdout};
use std::time::Duration;

use anyhow::Context as _;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use raftcache_admin_model::StatusPage;
use raftcache_admin_model::user_input::{address_list, parse_address};
use raftcache_base::runtime::clock::now;
use raftcache_client::pb;
use raftcache_client::pb::admin_service_client::AdminServiceClient;
use raftcache_client::pb::cache_service_client::CacheServiceClient;
use raftcache_client::pb::error_detail::Outcome;
use raftcache_client::shared::channel::Channel;
use raftcache_client::shared::error_detail::detail_of;
use raftcache_client::shared::stream::TlsFailure;
use raftcache_client::{self as client, Security};
use raftcache_core::text::units::time;
use raftcache_core::types::NodeId;
use raftcache_core::types::limits::{DEADLINE_MS_DEFAULT, FRAME_BYTES_MAX};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::transport::Endpoint;
use tonic::{Code, Request, Status};

use crate::cluster_clock;
use crate::connection::http_client::HttpClient;
use crate::connection::ports::{self, PortKind, explain};
use crate::connection::security_args::SecurityArgs;
use crate::exit::{self, Error};

/// The nodes of `raftcache dev`.
const ADDRS_DEFAULT: [&str; 3] = ["127.0.0.1:8080", "127.0.0.1:8082", "127.0.0.1:8084"];

/// A connection to one node.
pub type Admin = AdminServiceClient<Channel>;

/// The cluster that a command talks to, and the options that all such commands share.
#[derive(Clone, Debug)]
pub struct Target {
    /// `host:port` of some nodes' gRPC ports.
    pub addrs: Vec<String>,
    pub timeout: Duration,
    /// Print results as JSON.
    pub json: bool,
    pub security: Security,
}

#[derive(Debug, clap::Args)]
pub struct TargetArgs {
    /// gRPC addresses of nodes; one reachable node is enough
    #[arg(long, value_name = "HOST:PORT,...", env = "RAFTCACHE_ADDR", value_delimiter = ',',
          default_values = ADDRS_DEFAULT, value_parser = parse_address)]
    addr: Vec<String>,
    /// Timeout over all attempts, in milliseconds or as a duration such as 2s
    #[arg(long, value_name = "MS", default_value_t = DEADLINE_MS_DEFAULT,
          value_parser = time::parse_millis)]
    timeout_ms: u64,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    security: SecurityArgs,
}

impl TryFrom<TargetArgs> for Target {
    type Error = Error;

    fn try_from(mut args: TargetArgs) -> Result<Self, Error> {
        args.addr = address_list(args.addr);
        let security = args.security.load(Security::builder().env(), &mut args.addr)?;
        let timeout = Duration::from_millis(args.timeout_ms);
        Ok(Target { addrs: args.addr, timeout, json: args.json, security })
    }
}

impl Target {
    /// Runs `work`. If no node replied, probes the addresses to give a more specific error.
    ///
    /// # Errors
    /// If `work` fails.
    pub async fn diagnose<T>(
        &self,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let error = match work.await {
            Err(error) if is_unreachable(&error) => error,
            // Another kind of TLS port refuses a handshake for gRPC.
            Err(error) if self.security.has_tls() && is_denied(&error) => {
                ports::check(&self.addrs, &self.security, PortKind::Grpc).await?;
                return Err(error);
            }
            other => return other,
        };
        Err(explain(&self.addrs, &self.security, PortKind::Grpc)
            .await
            .map_or(error, anyhow::Error::from))
    }

    /// Prints an answer, as JSON or as text.
    ///
    /// # Errors
    /// If standard output fails.
    pub fn show<T: Serialize>(
        &self,
        answer: &T,
        text: impl FnOnce(&T) -> String,
    ) -> anyhow::Result<()> {
        self.show_to(answer, text, &mut stdout())
    }

    pub(crate) fn show_to<T: Serialize>(
        &self,
        answer: &T,
        text: impl FnOnce(&T) -> String,
        out: &mut dyn Write,
    ) -> anyhow::Result<()> {
        match self.json {
            true => writeln!(out, "{}", serde_json::to_string_pretty(answer)?)?,
            false => out.write_all(text(answer).as_bytes())?,
        }
        Ok(())
    }

    /// The status page of the first node that replies.
    pub(crate) async fn page(&self) -> anyhow::Result<StatusPage> {
        Ok(self.first_node(&|_| Ok(())).await?.1)
    }

    /// `page`, for a command's first contact.
    pub(crate) async fn diagnosed_page(&self) -> anyhow::Result<StatusPage> {
        self.diagnose(self.page()).await
    }

    pub(crate) fn http(&self) -> HttpClient<'_> {
        HttpClient { security: &self.security, timeout: self.timeout }
    }

    /// Wraps a message in a request with the command's timeout.
    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.timeout);
        request
    }

    /// Connects to the first node that replies.
    pub(crate) async fn admin(&self) -> anyhow::Result<Admin> {
        Ok(self.diagnose(self.first_node(&|_| Ok(()))).await?.0)
    }

    /// Connects to the first node that has joined a cluster.
    pub(crate) async fn member(&self) -> anyhow::Result<(Admin, StatusPage)> {
        let fits = |page: &StatusPage| match page.table.shards.is_empty() {
            true => Err("has not joined a cluster yet"),
            false => Ok(()),
        };
        self.diagnose(self.first_node(&fits)).await
    }

    /// The first node that answers with a page that `fits`. A connection is not enough: a paused process accepts one.
    pub(crate) async fn first_node(
        &self,
        fits: &(dyn Fn(&StatusPage) -> Result<(), &'static str> + Sync),
    ) -> anyhow::Result<(Admin, StatusPage)> {
        let ask = async |addr: &str| {
            let (admin, page) = admin_with_page(addr, self).await?;
            fits(&page).map_err(|problem| Error::Unavailable(format!("{addr} {problem}")))?;
            anyhow::Ok((admin, page))
        };
        let asked_at = now();
        let mut answers: FuturesUnordered<_> = self.addrs.iter().map(|addr| ask(addr)).collect();
        let mut failure = anyhow::Error::from(Error::Usage("--addr names no node".to_owned()));
        while let Some(answer) = answers.next().await {
            match answer {
                Ok((admin, page)) => {
                    cluster_clock::observe(&page, asked_at);
                    return Ok((admin, page));
                }
                // A node that is down must not hide a wrong password.
                Err(_) if is_denied(&failure) => {}
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// Connects to a node by its id.
    ///
    /// # Errors
    /// If no node knows its address, or it cannot be reached.
    pub(crate) async fn connect_node(
        &self,
        node: NodeId,
        reply_timeout: Duration,
    ) -> anyhow::Result<AdminServiceClient<Channel>> {
        let requests = self.addrs.iter().map(async |addr| (addr, page(addr, self).await));
        let pages: Vec<_> = join_all(requests).await;
        let pages = pages.iter().filter_map(|(addr, page)| Some((*addr, page.as_ref().ok()?)));
        let own = pages.clone().find(|(_, page)| page.status.node == node);
        let mut listed = pages.flat_map(|(_, page)| &page.table.nodes);
        let listed = listed.find(|summary| summary.node == node).map(|summary| &summary.grpc_addr);
        let addr = own.map(|(addr, _)| addr).or(listed);
        let addr = addr.with_context(|| format!("no node knows the address of node {}", node.0))?;
        connect_admin(addr, self, reply_timeout).await
    }
}

pub(crate) async fn connect_admin(
    addr: &str,
    target: &Target,
    reply_timeout: Duration,
) -> anyhow::Result<AdminServiceClient<Channel>> {
    let client = AdminServiceClient::new(connect(addr, target, reply_timeout).await?);
    Ok(client.max_decoding_message_size(FRAME_BYTES_MAX))
}

/// Parses a node's JSON reply.
///
/// # Errors
/// If the reply has another schema: the node runs another version.
pub fn json<T: DeserializeOwned>(text: &str) -> anyhow::Result<T> {
    serde_json::from_str(text).context("cannot parse the node's reply; it may run another version")
}

/// The error for a call that failed on TLS, credentials or rights.
pub(crate) fn denial(addr: &str, status: &Status) -> Option<Error> {
    let problem = match status.code() {
        Code::Unauthenticated | Code::PermissionDenied => status.message().to_owned(),
        _ => TlsFailure::of_status(status)?.to_string(),
    };
    Some(Error::Denied(format!("cannot ask {addr}: {problem}")))
}

fn is_denied(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(Error::Denied(_)))
        || error.downcast_ref::<client::Error>().is_some_and(|error| error.reason == "tls")
}

/// Whether no node replied at all.
fn is_unreachable(error: &anyhow::Error) -> bool {
    let client = error.chain().find_map(|cause| cause.downcast_ref::<client::Error>());
    let ours = || matches!(error.downcast_ref(), Some(Error::Unavailable(_)));
    client.map_or_else(ours, |error| error.reason == "unreachable")
}

async fn connect(addr: &str, target: &Target, reply_timeout: Duration) -> anyhow::Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{addr}"))
        .map_err(|error| Error::Usage(format!("{addr} is not an address: {error}")))?;
    let endpoint = endpoint.timeout(reply_timeout);
    Channel::connect(&endpoint, &target.security, target.timeout)
        .await
        .map_err(|error| unavailable(addr, &error))
}

/// The innermost cause: tonic's own message is only "transport error".
pub(crate) fn innermost(error: &(dyn std::error::Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.last().map_or_else(String::new, ToString::to_string)
}

fn unavailable(addr: &str, error: &(dyn std::error::Error + 'static)) -> anyhow::Error {
    if let Some(failure) = TlsFailure::find(error) {
        return Error::Denied(format!("cannot ask {addr}: {failure}")).into();
    }
    Error::Unavailable(format!("cannot ask {addr}: {}", innermost(error))).into()
}

/// The error for a failed administrative call. It ends with the outcome: "not `done`" or "may have been `done`".
pub fn refused(status: &Status, done: &str) -> Error {
    let detail = detail_of(status).unwrap_or_default();
    let may = if detail.outcome() == Outcome::Rejected { "not" } else { "may have been" };
    let text = format!("{} ({may} {done})", status.message());
    match exit::of_reason(&detail.reason) {
        exit::USAGE => Error::Usage(text),
        _ => Error::Unavailable(text),
    }
}

fn call_error(addr: &str, status: &Status) -> anyhow::Error {
    if let Some(denial) = denial(addr, status) {
        return denial.into();
    }
    match std::error::Error::source(status) {
        Some(cause) => unavailable(addr, cause),
        None => Error::Unavailable(format!("cannot ask {addr}: {}", status.message())).into(),
    }
}

/// Fetches a node's status page.
///
/// # Errors
/// If the node cannot be reached, does not answer in time, or answers something else.
pub(crate) async fn page(addr: &str, target: &Target) -> anyhow::Result<StatusPage> {
    Ok(admin_with_page(addr, target).await?.1)
}

async fn admin_with_page(addr: &str, target: &Target) -> anyhow::Result<(Admin, StatusPage)> {
    let mut client = connect_admin(addr, target, target.timeout).await?;
    let answer = client.status(pb::StatusRequest {}).await;
    let json = answer.map_err(|status| call_error(addr, &status))?.into_inner().json;
    let page = serde_json::from_str(&json).with_context(|| format!("{addr} sent no status"))?;
    Ok((client, page))
}

/// Whether a node takes requests, and if it does not, why.
///
/// # Errors
/// Fails as `page` does.
pub(crate) async fn health(addr: &str, target: &Target) -> anyhow::Result<pb::HealthResponse> {
    let mut client = CacheServiceClient::new(connect(addr, target, target.timeout).await?);
    let answer = client.health(pb::HealthRequest {}).await;
    Ok(answer.map_err(|status| call_error(addr, &status))?.into_inner())
}
