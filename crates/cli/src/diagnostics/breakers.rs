//! `raftcache circuit-breakers`: the circuit breakers of all nodes, from their HTTP ports.

use std::process::ExitCode;

use anyhow::{Context as _, bail};
use futures_util::future::join_all;
use http::Method;
use raftcache_admin_model::BreakersPage;

use crate::connection::every_node::answered;
use crate::connection::target::{Target, TargetArgs};
use crate::{block_on, exit};

pub fn run(args: TargetArgs) -> anyhow::Result<ExitCode> {
    let target = Target::try_from(args)?;
    block_on(async {
        let nodes = target.diagnosed_page().await?.table.nodes;
        let answers = join_all(nodes.iter().map(|node| ask(&target, &node.http_addr))).await;
        let pages = answered(nodes.iter().map(|node| node.node), answers)?;
        if pages.is_empty() {
            bail!(exit::Error::Unavailable("no node answered on its HTTP port".to_owned()));
        }
        target.show(&pages, |pages| pages.iter().map(lines).collect())?;
        Ok(exit::of(pages.len() == nodes.len()))
    })
}

async fn ask(target: &Target, addr: &str) -> anyhow::Result<BreakersPage> {
    let needs = "the list needs a user with @admin who may read all keys";
    let body =
        target.http().admin_call(addr, Method::GET, "/admin/circuit-breakers", needs).await?;
    serde_json::from_slice(&body).with_context(|| format!("{addr} sent no breakers"))
}

fn lines(BreakersPage { node, cluster, peers, keys }: &BreakersPage) -> String {
    let (lost, shards) = (cluster.shards_without_quorum.len(), cluster.shards);
    let mut rows =
        vec![(cluster.state, format!("cluster: {lost} of {shards} shards lack a quorum"))];
    rows.extend(peers.iter().map(|peer| {
        let health = match peer.connected {
            true => format!("{} % unanswered", peer.error_percent),
            false => "not connected".to_owned(),
        };
        (peer.state, format!("peer {}: {health}", peer.node.0))
    }));
    rows.extend(keys.iter().map(|key| {
        (key.state, format!("key {} in database {}: {}s", key.key, key.database, key.access))
    }));
    rows.iter().map(|(state, of)| format!("node {}  {:9}  {of}\n", node.0, state.name())).collect()
}
