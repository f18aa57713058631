//! Nodes come, are drained, die, get new disks and go, one after the other, as operators would have it. Each step ends
//! when the cluster has settled.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use raftcache_client::shared::clock::now;
use serde_json::{Value, json};

use crate::cluster::{Node, Processes};
use crate::wire::{order, page};

/// Longest that replicas may take to move.
const SETTLES: Duration = Duration::from_secs(180);
/// Longest that one node may take to answer.
const ANSWERS: Duration = Duration::from_secs(20);
/// Between two looks.
const LOOK: Duration = Duration::from_millis(100);

/// One thing that an operator does, or that happens to him.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// A node comes and takes its share.
    Comes,
    /// The node at this position is drained.
    Drained(usize),
    /// It takes replicas again.
    Joins(usize),
    /// It is killed, and others take over what it held.
    Dies(usize),
    /// It starts again.
    Returns(usize),
    /// It gets a new disk.
    NewDisk(usize),
    /// The last node is drained, stopped and removed.
    Goes,
}

/// From three nodes to five, through the worst, and back. The first three have the controller.
pub const STEPS: [Step; 9] = [
    Step::Comes,
    Step::Comes,
    Step::Drained(0),
    Step::Joins(0),
    Step::Dies(1),
    Step::Returns(1),
    Step::NewDisk(2),
    Step::Goes,
    Step::Goes,
];

impl Step {
    /// In words.
    pub fn describe(self, nodes: usize) -> String {
        match self {
            Step::Comes => format!("node {} comes", nodes + 1),
            Step::Drained(at) => format!("node {} is drained", at + 1),
            Step::Joins(at) => format!("node {} takes replicas again", at + 1),
            Step::Dies(at) => format!("node {} dies, others take over", at + 1),
            Step::Returns(at) => format!("node {} is back", at + 1),
            Step::NewDisk(at) => format!("node {} gets a new disk", at + 1),
            Step::Goes => format!("node {nodes} is drained and removed"),
        }
    }
}

/// What a node says of all nodes.
///
/// # Errors
/// If it does not answer.
pub async fn listed(node: &Node) -> anyhow::Result<Vec<Value>> {
    let (_, answer) = page(node, "/admin/nodes", ANSWERS).await?;
    answer["nodes"].as_array().cloned().context("no list of nodes")
}

/// Does a step and waits until the cluster has settled.
///
/// # Errors
/// If the cluster refuses, or does not settle in time.
pub async fn perform(processes: &mut Processes, step: Step) -> anyhow::Result<()> {
    let change = |at: usize, change: &str| json!({ "node": at + 1, "change": change });
    match step {
        Step::Comes => {
            let at = processes.add()?.context("no spare node is left")?;
            holds(processes, at, true).await
        }
        Step::Drained(at) => {
            tell(processes, at, change(at, "drain")).await?;
            holds(processes, at, false).await
        }
        Step::Joins(at) => {
            tell(processes, at, change(at, "join")).await?;
            holds(processes, at, true).await
        }
        Step::Dies(at) => {
            processes.kill(at)?;
            holds(processes, at, false).await
        }
        Step::Returns(at) => {
            processes.start(at)?;
            holds(processes, at, true).await
        }
        Step::NewDisk(at) => {
            processes.wipe(at)?;
            processes.start(at)?;
            // Until then the others do not know that it has lost anything.
            ready(processes, at).await?;
            holds(processes, at, true).await
        }
        Step::Goes => {
            let at = processes.nodes().len() - 1;
            tell(processes, at, change(at, "drain")).await?;
            holds(processes, at, false).await?;
            tokio::task::block_in_place(|| processes.remove_last())?;
            tell(processes, at, change(at, "remove")).await
        }
    }
}

/// Orders it of another node than the one it is about.
async fn tell(processes: &Processes, about: usize, change: Value) -> anyhow::Result<()> {
    let nodes = processes.nodes();
    let asked = nodes.iter().enumerate().find(|(at, _)| *at != about).context("one node alone")?.1;
    order(asked, "/admin/nodes", change, ANSWERS).await.map(|_| ())
}

async fn ready(processes: &Processes, at: usize) -> anyhow::Result<()> {
    let (nodes, ends) = (processes.nodes(), now() + SETTLES);
    loop {
        let why = match page(&nodes[at], "/ready", ANSWERS).await {
            Ok((200, _)) => return Ok(()),
            Ok((_, page)) => page["not_ready_because"].to_string(),
            Err(error) => format!("{error:#}"),
        };
        ensure!(now() < ends, "{} is not ready: {why}", nodes[at].name);
        tokio::time::sleep(LOOK).await;
    }
}

/// Waits until the node at this position holds replicas, or none, and no replica moves any more.
async fn holds(processes: &Processes, about: usize, some: bool) -> anyhow::Result<()> {
    let (nodes, ends) = (processes.nodes(), now() + SETTLES);
    let mut asked = nodes.iter().enumerate().filter(|(at, _)| *at != about).cycle();
    loop {
        let Some((_, other)) = asked.next() else { bail!("one node alone") };
        let look = async {
            let moves = json!({ "dry_run": true });
            let moves = order(other, "/admin/rebalance", moves, ANSWERS).await?;
            anyhow::Ok((listed(other).await?, moves["moves"].clone()))
        };
        let seen = match look.await {
            Ok((all, moves)) => {
                let node = all.iter().find(|node| node["node"] == about + 1);
                let held = node.is_some_and(|node| node["holds"].as_u64() > Some(0));
                let settled = moves.as_array().is_some_and(Vec::is_empty);
                if held == some && settled {
                    return Ok(());
                }
                format!("{moves}, {node:?}")
            }
            // It may be the one that was killed a moment ago.
            Err(error) => format!("{error:#}"),
        };
        ensure!(now() < ends, "replicas still move after {SETTLES:?}: {seen}");
        tokio::time::sleep(LOOK).await;
    }
}
