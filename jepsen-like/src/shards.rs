//! Shards come, are split and go again, beside whatever else happens to the cluster.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use raftcache_client::shared::clock::now;
use serde_json::{Value, json};

use crate::cluster::{Cluster, Node, Shape};
use crate::nemesis::Timing;
use crate::wire::{NoRoom, order, page};
use crate::workloads::caller::Book;

/// Longest that slots may take to move, faults included.
const SETTLES: Duration = Duration::from_secs(180);
/// Longest that one node may take to answer.
const ANSWERS: Duration = Duration::from_secs(5);
/// Between two looks.
const LOOK: Duration = Duration::from_millis(100);

/// What an operator wants of the shards.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    /// Half as many more.
    Grow,
    /// The first gives half of its slots to a new one.
    Split,
    /// Removes shards until the cluster has as many as at the start.
    Shrink,
}

const STEPS: [Step; 3] = [Step::Grow, Step::Split, Step::Shrink];

/// What a node knows of the shards.
#[derive(Debug)]
struct Seen {
    /// Their numbers.
    shards: Vec<u64>,
    /// No slot is on its way, or about to be.
    rests: bool,
    /// The epoch of the routing table that the other fields come from.
    epoch: u64,
}

async fn look(node: &Node) -> anyhow::Result<Seen> {
    let slots = order(node, "/admin/slots", json!({}), ANSWERS).await?;
    let (_, status) = page(node, "/status", ANSWERS).await?;
    let shards = status["table"]["shards"].as_array().context("no list of shards")?;
    let rests = slots["left"] == 0 && slots["migrations"].as_array().is_some_and(Vec::is_empty);
    let epoch = status["table"]["epoch"].as_u64().context("no epoch")?;
    let shards = shards.iter().filter_map(|shard| shard["shard"].as_u64()).collect();
    Ok(Seen { shards, rests, epoch })
}

/// A run on automatic shards proves nothing unless they have split, nor one with `--gather` unless slots have gathered.
pub(crate) async fn expect_splits(cluster: &Cluster, book: &Book) -> anyhow::Result<()> {
    if matches!(cluster, Cluster::Processes(own) if own.shape().shards == Shape::AUTO_SHARDS) {
        let shards = look(&cluster.nodes()[0]).await?.shards.len();
        eprintln!("one shard has split into {shards}");
        book.fact("automatic_shards", shards);
        ensure!(shards > 1, "no automatic split has happened");
    }
    if matches!(cluster, Cluster::Processes(own) if own.shape().shards == Shape::UNSET_SHARDS) {
        let (_, status) = page(&cluster.nodes()[0], "/status", ANSWERS).await?;
        let layout = status["table"]["slot_layout"]["text"].as_str();
        eprintln!("{}", layout.context("the slots have never gathered")?);
    }
    Ok(())
}

/// The orders that lead from these shards to what the step wants; none if they are there.
fn orders(step: Step, before: &[u64], usual: usize, shards: &[u64]) -> Vec<Value> {
    match step {
        Step::Grow => {
            let more = (usual + usual.div_ceil(2)).saturating_sub(shards.len());
            if more == 0 { Vec::new() } else { vec![json!({ "add": more })] }
        }
        Step::Split if shards.len() > before.len() => Vec::new(),
        Step::Split => vec![json!({ "split": before[0] })],
        Step::Shrink => shards.iter().skip(usual).map(|one| json!({ "remove": one })).collect(),
    }
}

/// Does a step and waits until slots rest. Nodes may be away, and an order without an answer may have been heard: so it is
/// asked what there is before anything is ordered. False if it is refused for lack of room while no slot moves.
async fn perform(
    nodes: &[Node],
    step: Step,
    usual: usize,
    newest: &mut u64,
) -> anyhow::Result<bool> {
    let (mut before, ends) = (None, now() + SETTLES);
    for node in nodes.iter().cycle() {
        let done = async {
            let Seen { shards, rests, epoch } = look(node).await?;
            ensure!(epoch >= *newest, "{} is cut off, and has an old table", node.name);
            *newest = epoch;
            let before: &Vec<u64> = before.get_or_insert_with(|| shards.clone());
            let orders = orders(step, before, usual, &shards);
            let done = rests && orders.is_empty();
            for (at, wanted) in orders.into_iter().enumerate() {
                match order(node, "/admin/slots", wanted, ANSWERS).await {
                    // Slots that move take room twice: a later attempt may be accepted.
                    Err(error) if rests && at == 0 && error.is::<NoRoom>() => {
                        eprintln!("shards: refused: {error}");
                        return Ok(Some(false));
                    }
                    answer => drop(answer?),
                }
            }
            anyhow::Ok(done.then_some(true))
        };
        let done = done.await;
        if let Ok(Some(accepted)) = done {
            return Ok(accepted);
        }
        ensure!(now() < ends, "slots still move after {SETTLES:?}: {step:?}, {done:?}");
        tokio::time::sleep(LOOK).await;
    }
    bail!("no node")
}

/// Changes shards until the time is over, at last back to as many as there were. Each change is noted in the history.
///
/// # Errors
/// If one does not end in time.
pub async fn run(nodes: &[Node], timing: Timing, book: &Book) -> anyhow::Result<()> {
    let first = nodes.first().context("no node")?;
    let Seen { shards, epoch: mut newest, .. } = look(first).await?;
    let usual = shards.len();
    for step in STEPS.iter().cycle() {
        if now() + timing.calm > timing.ends && *step != Step::Shrink {
            break;
        }
        tokio::time::sleep(timing.calm).await;
        let from_us = book.now_us();
        let target = match step {
            Step::Grow => format!("{usual} become {}", usual + usual.div_ceil(2)),
            Step::Split => "the first is split".to_owned(),
            Step::Shrink => format!("{usual} are left"),
        };
        eprintln!("{:>6.1} s  shards: {target}", from_us as f64 / 1e6);
        let accepted = perform(nodes, *step, usual, &mut newest).await?;
        let target = if accepted { target } else { format!("{target}: refused, no room") };
        book.fault("shards", &target, from_us);
    }
    if !perform(nodes, Step::Shrink, usual, &mut newest).await? {
        book.fact("shards_left", format!("more than {usual}: no room to remove them"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_that_were_heard_are_not_given_again() {
        let before = [0, 1, 2, 3];
        let of = |step, shards: &[u64]| orders(step, &before, 4, shards);
        assert_eq!(of(Step::Grow, &before), [json!({ "add": 2 })]);
        assert_eq!(of(Step::Grow, &[0, 1, 2, 3, 4]), [json!({ "add": 1 })]);
        assert!(of(Step::Grow, &[0, 1, 2, 3, 4, 5]).is_empty());
        assert_eq!(of(Step::Split, &before), [json!({ "split": 0 })]);
        assert!(of(Step::Split, &[0, 1, 2, 3, 4]).is_empty());
        let removes = [json!({ "remove": 4 }), json!({ "remove": 7 })];
        assert_eq!(of(Step::Shrink, &[0, 1, 2, 3, 4, 7]), removes);
        assert!(of(Step::Shrink, &before).is_empty());
    }
}
