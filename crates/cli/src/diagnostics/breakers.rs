//! `raftcache circuit-breakers`: the circuit breakers of all nodes, from their HTTP ports.

use std::io::stdout;
use std::process::ExitCode;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use futures_util::future::join_all;
use http::Method;
use raftcache_admin_model::BreakersPage;

use crate::connection::target::{Target, TargetArgs};
use crate::{block_on, exit};

pub fn run(args: TargetArgs) -> anyhow::Result<ExitCode> {
    let target = Target::try_from(args)?;
    block_on(async {
        let nodes = target.diagnose(target.page()).await?.table.nodes;
        let answers = join_all(nodes.iter().map(|node| ask(&target, &node.http_addr))).await;
        let mut pages = Vec::new();
        for (node, answer) in nodes.iter().zip(answers) {
            match answer {
                Ok(page) => pages.push(page),
                Err(error) if error.is::<exit::Error>() => return Err(error),
                Err(error) => eprintln!("warning: node {}: {error:#}", node.node.0),
            }
        }
        if pages.is_empty() {
            bail!(exit::Error::Unavailable("no node answered on its HTTP port".to_owned()));
        }
        target.show(&pages, |pages| pages.iter().map(lines).collect(), &mut stdout())?;
        Ok(if pages.len() == nodes.len() { ExitCode::SUCCESS } else { ExitCode::from(exit::NO) })
    })
}

async fn ask(target: &Target, addr: &str) -> anyhow::Result<BreakersPage> {
    let path = "/admin/circuit-breakers";
    let (code, body) = target.http().call(addr, Method::GET, path, Bytes::new()).await?;
    match code {
        200 => serde_json::from_slice(&body).with_context(|| format!("{addr} sent no breakers")),
        401 | 403 => bail!(exit::Error::Usage(format!(
            "{addr} answered {code}: the list needs a user with @admin who may read all keys"
        ))),
        404 => bail!("{addr} runs a release without circuit breakers"),
        _ => bail!("{addr} answered {code}: {:.200}", String::from_utf8_lossy(&body)),
    }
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
