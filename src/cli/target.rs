//! Which cluster a command asks: `--addr` means the same in every one, gRPC addresses of nodes.

use std::io::Write;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::future::{join_all, select_ok};
use raftcache_client as client;
use raftcache_core::types::NodeId;
use raftcache_core::types::limits::{DEADLINE_MS_DEFAULT, FRAME_BYTES_MAX};
use raftcache_core::types::units::time;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use super::exit::{self, Error};
use super::ports::{Port, explain};
use crate::config::parse_address;
use crate::front::grpc::error_status::detail_of;
use crate::front::http::page::StatusPage;
use crate::pb;
use crate::pb::admin_service_client::AdminServiceClient;
use crate::pb::cache_service_client::CacheServiceClient;
use crate::pb::error_detail::Outcome;

/// Where the nodes of `raftcache dev` are.
const ADDRS_DEFAULT: [&str; 3] = ["127.0.0.1:8080", "127.0.0.1:8082", "127.0.0.1:8084"];

/// A connection to one node.
pub(super) type Admin = AdminServiceClient<Channel>;

/// Which cluster to ask, and how.
#[derive(Clone, Debug)]
pub struct Target {
    /// `host:port` of some nodes' gRPC ports.
    pub addrs: Vec<String>,
    /// How long to wait for the answer.
    pub timeout: Duration,
    /// Answer in JSON.
    pub json: bool,
}

#[derive(Debug, clap::Args)]
pub(super) struct TargetArgs {
    /// gRPC addresses of nodes; one that answers is enough
    #[arg(long, value_name = "HOST:PORT,...", env = "RAFTCACHE_ADDR", value_delimiter = ',',
          default_values = ADDRS_DEFAULT, value_parser = parse_address)]
    addr: Vec<String>,
    /// Milliseconds to wait for the answer, over all attempts, or a duration such as 2s
    #[arg(long, value_name = "MS", default_value_t = DEADLINE_MS_DEFAULT,
          value_parser = time::parse_millis)]
    timeout_ms: u64,
    /// Answer in JSON
    #[arg(long)]
    json: bool,
}

impl From<TargetArgs> for Target {
    fn from(args: TargetArgs) -> Self {
        let timeout = Duration::from_millis(args.timeout_ms);
        Target { addrs: args.addr, timeout, json: args.json }
    }
}

impl Target {
    /// Ends with `work`. If nobody answered it, the error says what is at the addresses instead.
    ///
    /// # Errors
    /// Those of `work`, in better words.
    pub async fn ask<T>(&self, work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
        let error = match work.await {
            Err(error) if is_silence(&error) => error,
            other => return other,
        };
        Err(explain(&self.addrs, Port::Grpc).await.map_or(error, anyhow::Error::from))
    }

    /// Writes an answer, as JSON or as text.
    ///
    /// # Errors
    /// `out` takes no more.
    pub(super) fn show<T: Serialize>(
        &self,
        answer: &T,
        text: impl FnOnce(&T) -> String,
        out: &mut impl Write,
    ) -> anyhow::Result<()> {
        match self.json {
            true => writeln!(out, "{}", serde_json::to_string_pretty(answer)?)?,
            false => out.write_all(text(answer).as_bytes())?,
        }
        Ok(())
    }

    /// The page of the first node that answers.
    pub(super) async fn page(&self) -> anyhow::Result<StatusPage> {
        let asked = self.addrs.iter().map(|addr| Box::pin(page(addr, self.timeout)));
        Ok(select_ok(asked).await?.0)
    }

    /// A message whose caller waits so long for the answer.
    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.timeout);
        request
    }

    /// A node that answers.
    pub(super) async fn admin(&self) -> anyhow::Result<Admin> {
        Ok(self.first_node(|_| Ok(())).await?.0)
    }

    /// The first node that answers with a page that `fits`. A connection is not enough: a paused process accepts one.
    pub(super) async fn first_node(
        &self,
        fits: impl Fn(&StatusPage) -> Result<(), &'static str>,
    ) -> anyhow::Result<(Admin, StatusPage)> {
        let ask = async |addr: &str| {
            let (admin, page) = admin_with_page(addr, self.timeout).await?;
            fits(&page).map_err(|problem| Error::Unavailable(format!("{addr} {problem}")))?;
            anyhow::Ok((admin, page))
        };
        Ok(select_ok(self.addrs.iter().map(|addr| Box::pin(ask(addr)))).await?.0)
    }

    /// One node of the cluster, which may take so long to answer.
    ///
    /// # Errors
    /// If nobody knows where it is, or it cannot be reached.
    pub(super) async fn admin_on(
        &self,
        node: NodeId,
        answers: Duration,
    ) -> anyhow::Result<AdminServiceClient<Channel>> {
        let asked = self.addrs.iter().map(async |addr| (addr, page(addr, self.timeout).await));
        let pages: Vec<_> = join_all(asked).await;
        let pages = pages.iter().filter_map(|(addr, page)| Some((*addr, page.as_ref().ok()?)));
        let own = pages.clone().find(|(_, page)| page.status.node == node);
        let mut listed = pages.flat_map(|(_, page)| &page.table.nodes);
        let listed = listed.find(|known| known.node == node).map(|known| &known.grpc_addr);
        let addr = own.map(|(addr, _)| addr).or(listed);
        let addr = addr.with_context(|| format!("no node knows the address of node {}", node.0))?;
        admin_of(addr, self.timeout, answers).await
    }
}

/// One node, which may take so long to be reached and then to answer.
pub(super) async fn admin_of(
    addr: &str,
    connects: Duration,
    answers: Duration,
) -> anyhow::Result<AdminServiceClient<Channel>> {
    let client = AdminServiceClient::new(connect(addr, connects, answers).await?);
    Ok(client.max_decoding_message_size(FRAME_BYTES_MAX))
}

/// What a node sent as JSON.
///
/// # Errors
/// If it is of another kind: the node is newer or older.
pub(super) fn json<T: DeserializeOwned>(text: &str) -> anyhow::Result<T> {
    serde_json::from_str(text).context("the node sent an answer of another kind")
}

/// Nothing came from a node that would tell more.
fn is_silence(error: &anyhow::Error) -> bool {
    let client = error.chain().find_map(|cause| cause.downcast_ref::<client::Error>());
    let ours = || matches!(error.downcast_ref(), Some(Error::Unavailable(_)));
    client.map_or_else(ours, |error| error.reason == "unreachable")
}

async fn connect(addr: &str, connects: Duration, answers: Duration) -> anyhow::Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{addr}"))
        .map_err(|error| Error::Usage(format!("{addr} is not an address: {error}")))?;
    let endpoint = endpoint.connect_timeout(connects).timeout(answers);
    endpoint.connect().await.map_err(|error| unavailable(addr, &error))
}

/// In the words of the innermost cause: tonic's own are "transport error".
fn unavailable(addr: &str, error: &(dyn std::error::Error + 'static)) -> anyhow::Error {
    let causes = std::iter::successors(Some(error), |error| error.source());
    let cause = causes.last().map_or(String::new(), ToString::to_string);
    Error::Unavailable(format!("cannot ask {addr}: {cause}")).into()
}

/// What a node answered that did not do as an operator asked: it was not `done`, or may have been.
pub(super) fn refused(status: &Status, done: &str) -> Error {
    let detail = detail_of(status).unwrap_or_default();
    let may = if detail.outcome() == Outcome::Rejected { "not" } else { "may have been" };
    let text = format!("{} ({may} {done})", status.message());
    match exit::of_reason(&detail.reason) {
        exit::USAGE => Error::Usage(text),
        _ => Error::Unavailable(text),
    }
}

fn no_answer(addr: &str, status: &Status) -> anyhow::Error {
    match std::error::Error::source(status) {
        Some(cause) => unavailable(addr, cause),
        None => Error::Unavailable(format!("cannot ask {addr}: {}", status.message())).into(),
    }
}

/// What a node knows of itself and of the cluster.
///
/// # Errors
/// If the node cannot be reached, does not answer in time, or answers something else.
pub(super) async fn page(addr: &str, timeout: Duration) -> anyhow::Result<StatusPage> {
    Ok(admin_with_page(addr, timeout).await?.1)
}

async fn admin_with_page(addr: &str, timeout: Duration) -> anyhow::Result<(Admin, StatusPage)> {
    let mut client = admin_of(addr, timeout, timeout).await?;
    let answer = client.status(pb::StatusRequest {}).await;
    let json = answer.map_err(|status| no_answer(addr, &status))?.into_inner().json;
    let page = serde_json::from_str(&json).with_context(|| format!("{addr} sent no status"))?;
    Ok((client, page))
}

/// Whether a node takes requests, and if it does not, why.
///
/// # Errors
/// As `page`.
pub(super) async fn health(addr: &str, timeout: Duration) -> anyhow::Result<pb::HealthResponse> {
    let mut client = CacheServiceClient::new(connect(addr, timeout, timeout).await?);
    let answer = client.health(pb::HealthRequest {}).await;
    Ok(answer.map_err(|status| no_answer(addr, &status))?.into_inner())
}
