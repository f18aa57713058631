//! `raftcache check`: every node verifies the memory of its replicas.

use std::process::ExitCode;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_admin_model::CheckPage;
use raftcache_client::pb;

use crate::connection::every_node::answered;
use crate::connection::target::{Target, TargetArgs, connect_admin, json, refused};
use crate::{block_on, exit, render};

const CHECK_TIMEOUT: Duration = Duration::from_secs(600);

pub fn run(target: TargetArgs) -> anyhow::Result<ExitCode> {
    block_on(check(&target.try_into()?))
}

/// Runs the check on every node and writes the results. Exit code 1 if a replica is damaged or a node does not reply.
///
/// # Errors
/// If no node answers.
async fn check(target: &Target) -> anyhow::Result<ExitCode> {
    let nodes = target.diagnosed_page().await?.table.nodes;
    let ask = |addr: String| async move {
        let mut admin = connect_admin(&addr, target, CHECK_TIMEOUT).await?;
        let answer = admin.check(pb::CheckRequest {}).await;
        let answer = answer.map_err(|status| refused(&status, "checked"))?;
        json::<CheckPage>(&answer.into_inner().json)
    };
    let answers = join_all(nodes.iter().map(|node| ask(node.grpc_addr.clone()))).await;
    let pages = answered(nodes.iter().map(|node| node.node), answers)?;
    let intact = pages.iter().flat_map(|page| &page.replicas).all(|replica| replica.intact);
    target.show(&pages, |pages| render::checks(pages))?;
    Ok(exit::of(intact && pages.len() == nodes.len()))
}
