//! Finds every node, for commands that ask each one and must work in a cluster that is misconfigured or not formed.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_admin_model::{StatusPage, TableSummary};
use raftcache_core::types::NodeId;

use crate::connection::target::{Admin, Target, connect_admin, page};
use crate::exit::Error;

/// The routing table, and a gRPC address for each node. An address of `--addr` wins over the advertised one.
pub async fn find(target: &Target) -> anyhow::Result<(TableSummary, BTreeMap<NodeId, String>)> {
    let mut table = target.diagnosed_page().await?.table;
    let mut addrs = BTreeMap::new();
    let pages = join_all(target.addrs.iter().map(|addr| page(addr, target))).await;
    for (addr, page) in target.addrs.iter().zip(pages) {
        // If it is a member, the caller reports it under its advertised address.
        let Ok(page) = page else { continue };
        addrs.insert(page.status.node, addr.clone());
        if page.table.epoch > table.epoch {
            table = page.table;
        }
    }
    for node in &table.nodes {
        addrs.entry(node.node).or_insert_with(|| node.grpc_addr.clone());
    }
    Ok((table, addrs))
}

/// Connects to `addr`, unless another node than `node` answers there.
pub async fn connect(
    target: &Target,
    (node, addr): (NodeId, &str),
    reply_timeout: Duration,
) -> anyhow::Result<(Admin, StatusPage)> {
    let page = page(addr, target).await?;
    if page.status.node != node {
        let problem = format!("{addr} leads to node {} from here", page.status.node.0);
        return Err(Error::Unavailable(problem).into());
    }
    Ok((connect_admin(addr, target, reply_timeout).await?, page))
}

/// The answers of the nodes that gave one, with a warning for each other node.
///
/// # Errors
/// A usage error, such as a missing right: every node refuses alike.
pub(crate) fn answered<T>(
    nodes: impl Iterator<Item = NodeId>,
    answers: Vec<anyhow::Result<T>>,
) -> anyhow::Result<Vec<T>> {
    let mut pages = Vec::new();
    for (node, answer) in nodes.zip(answers) {
        match answer {
            Ok(page) => pages.push(page),
            Err(error) if matches!(error.downcast_ref(), Some(Error::Usage(_))) => {
                return Err(error);
            }
            Err(error) => eprintln!("warning: node {}: {error:#}", node.0),
        }
    }
    Ok(pages)
}
