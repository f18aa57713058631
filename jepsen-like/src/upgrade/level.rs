//! Raises the cluster's level, and checks the level and the stored documents and filters before and after.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail, ensure};
use redis::{Connection, RedisResult, cmd};
use serde_json::json;

use super::{ANSWERS, Progress, SETTLES, wait_for};
use crate::cluster::{Node, Processes, Table};
use crate::wire::{order, page};

/// Keys that are tried to find one for each shard: four for each slot.
const KEYS_TRIED: u32 = 65_536;

/// Each group has a level of its own, so each is asked.
pub(super) fn key_of_each_shard(table: &Table) -> Vec<String> {
    let mut keys = BTreeMap::new();
    let mut missing = table.shard_count();
    for key in (0..KEYS_TRIED).map(|number| format!("jepsen-level:{number}")) {
        missing -= usize::from(keys.insert(table.shard_of(&key), key).is_none());
        if missing == 0 {
            break;
        }
    }
    keys.into_values().collect()
}

/// The cluster's level, as this node knows it.
pub(super) async fn of_cluster(node: &Node) -> anyhow::Result<u64> {
    let (status, page) = page(node, "/status", ANSWERS).await?;
    ensure!(status == 200, "the status of {}: {page}", node.name);
    page["status"]["level"].as_u64().with_context(|| format!("{} reports no level", node.name))
}

/// Before `finish`, every node is at the old level and has what the old build wrote.
pub(super) async fn is_kept(nodes: &[Node], keys: &[String], old_level: u64) -> anyhow::Result<()> {
    for node in nodes {
        let level = of_cluster(node).await?;
        ensure!(level == old_level, "{} is at level {level} before finish", node.name);
    }
    modules_are_kept(nodes, keys).await?;
    modules_work(nodes, keys).await
}

fn finish_command(processes: &Processes, node: &Node) -> anyhow::Result<String> {
    let args = ["upgrade", "finish", "--yes", "--addr", &node.grpc];
    tokio::task::block_in_place(|| processes.command(&args, SETTLES))
}

/// While a node runs the old build, the command exits with 2.
pub(super) fn finish_is_refused(processes: &Processes, node: &Node) -> anyhow::Result<()> {
    match finish_command(processes, node) {
        Ok(said) => bail!("finish succeeds although a node runs the old build: {said}"),
        Err(error) if error.to_string().contains("exit status: 2:") => Ok(()),
        Err(error) => Err(error.context("finish must be refused while a node runs the old build")),
    }
}

/// One attempt. Any failure means that it is to be repeated.
pub(super) async fn order_finish(node: &Node) -> Progress {
    match order(node, "/admin/upgrade/finish", json!({}), ANSWERS).await {
        Ok(answer) if answer["finished"] == true => Progress::Reached,
        Ok(answer) => Progress::NotYet(answer.to_string()),
        Err(error) => Progress::NotYet(format!("{error:#}")),
    }
}

/// Repeats the order until it is done. Then the command must agree, and so must every node.
pub(super) async fn finish(processes: &Processes) -> anyhow::Result<()> {
    let nodes = processes.nodes();
    wait_for("finish", async || Ok(order_finish(&nodes[0]).await)).await?;
    finish_command(processes, &nodes[1])?;
    for node in &nodes {
        let look = async || {
            let (_, page) = page(node, "/admin/upgrade", ANSWERS).await?;
            let raised = page["finished"] == true && page["level"] == page["target_level"];
            Ok(if raised { Progress::Reached } else { Progress::NotYet(page.to_string()) })
        };
        wait_for(&format!("the new level at {}", node.name), look).await?;
    }
    Ok(())
}

/// Runs commands on a new connection of the clients' user. The inner error is that of the node or the connection.
pub(super) fn exchange<T>(
    node: &Node,
    commands: impl FnOnce(&mut Connection) -> RedisResult<T>,
) -> anyhow::Result<RedisResult<T>> {
    exchange_as(node, node.clients.security.credentials(), commands)
}

pub(super) fn exchange_as<T>(
    node: &Node,
    credentials: Option<(&str, &[u8])>,
    commands: impl FnOnce(&mut Connection) -> RedisResult<T>,
) -> anyhow::Result<RedisResult<T>> {
    let address = node.resp.as_ref().context("a node without a Redis port")?;
    let client = redis::Client::open(format!("redis://{address}/"))?;
    Ok(tokio::task::block_in_place(|| {
        let mut connection = client.get_connection_with_timeout(ANSWERS)?;
        connection.set_read_timeout(Some(ANSWERS))?;
        if let Some((user, password)) = credentials {
            cmd("AUTH").arg(user).arg(password).exec(&mut connection)?;
        }
        commands(&mut connection)
    }))
}

/// Commands that create a document and a filter in the slot of `key`. Both may be repeated.
fn module_writes(key: &str) -> [redis::Cmd; 2] {
    [
        cmd("JSON.SET").arg(format!("{{{key}}}json")).arg("$").arg("[1,2]").take(),
        cmd("BF.ADD").arg(format!("{{{key}}}bloom")).arg("item").take(),
    ]
}

/// Every node writes and reads a document and a filter in every shard.
pub(super) async fn modules_work(nodes: &[Node], keys: &[String]) -> anyhow::Result<()> {
    read_modules_after(nodes, keys, |key| module_writes(key).into()).await
}

/// Every node still reads the documents and filters that `modules_work` wrote.
pub(super) async fn modules_are_kept(nodes: &[Node], keys: &[String]) -> anyhow::Result<()> {
    read_modules_after(nodes, keys, |_| Vec::new()).await
}

async fn read_modules_after(
    nodes: &[Node],
    keys: &[String],
    writes: fn(&str) -> Vec<redis::Cmd>,
) -> anyhow::Result<()> {
    for (node, key) in nodes.iter().flat_map(|node| keys.iter().map(move |key| (node, key))) {
        let commands = |open: &mut Connection| -> RedisResult<(Option<String>, bool)> {
            writes(key).iter().try_for_each(|write| write.exec(open))?;
            let element = cmd("JSON.GET").arg(format!("{{{key}}}json")).arg("$[1]").query(open)?;
            Ok((element, cmd("BF.EXISTS").arg(format!("{{{key}}}bloom")).arg("item").query(open)?))
        };
        let look = async || match exchange(node, commands)? {
            Ok((Some(element), true)) if element == "[2]" => Ok(Progress::Reached),
            Ok(found) => bail!("{}: JSON.GET and BF.EXISTS give {found:?}", node.name),
            Err(error) => Ok(Progress::NotYet(error.to_string())),
        };
        wait_for(&format!("a document and a filter at {}", node.name), look).await?;
    }
    Ok(())
}
