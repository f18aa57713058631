//! Checks the defaults that `finish` changes, and that a password guards the cluster throughout.

use anyhow::bail;
use redis::cmd;

use super::level::{exchange, exchange_as};
use super::{Progress, wait_for};
use crate::cluster::{Node, Shape};

/// A parameter of `CONFIG GET`, and its value.
type Setting = (&'static str, &'static str);

/// Before `finish`, a new build leaves the defaults of the old one.
pub(super) async fn are_old(nodes: &[Node], shape: &Shape) -> anyhow::Result<()> {
    let mut expected = vec![("pop-delivery", "at-most-once")];
    if !shape.names_policy() {
        expected.push(("maxmemory-policy", "allkeys-lru"));
    }
    have_values(nodes, &expected).await
}

/// After `finish`, each setting that the nodes do not name has its new default.
pub(super) async fn are_new(nodes: &[Node], shape: &Shape) -> anyhow::Result<()> {
    let mut expected = vec![("pop-delivery", "at-least-once")];
    if !shape.names_policy() {
        let on_loss = if shape.durability == "memory" { "empty" } else { "wait" };
        expected
            .extend([("maxmemory-policy", "volatile-cache-lru"), ("on-majority-loss", on_loss)]);
    }
    have_values(nodes, &expected).await?;
    eprintln!("all nodes have the new defaults: {expected:?}");
    Ok(())
}

async fn have_values(nodes: &[Node], expected: &[Setting]) -> anyhow::Result<()> {
    for node in nodes {
        for (name, value) in expected {
            let get = cmd("CONFIG").arg("GET").arg(name).take();
            let look = async || match exchange(node, |open| get.query::<Vec<String>>(open))? {
                Ok(found) if found == [*name, *value] => Ok(Progress::Reached),
                other => Ok(Progress::NotYet(format!("CONFIG GET gives {other:?}"))),
            };
            wait_for(&format!("{name} {value} at {}", node.name), look).await?;
        }
    }
    Ok(())
}

/// If the cluster has a password, no node serves a client without it.
pub(super) async fn password_is_needed(nodes: &[Node]) -> anyhow::Result<()> {
    for node in nodes.iter().filter(|node| node.clients.security.credentials().is_some()) {
        let look = async || match exchange_as(node, None, |open| cmd("GET").arg("k").exec(open))? {
            Ok(()) => bail!("{} serves a client without the password", node.name),
            Err(error) if error.code() == Some("NOAUTH") => Ok(Progress::Reached),
            Err(error) => Ok(Progress::NotYet(error.to_string())),
        };
        wait_for(&format!("NOAUTH at {}", node.name), look).await?;
    }
    Ok(())
}
