//! Turns lease reads on and off, node by node, and proves by the nodes' metrics that leases served reads.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use raftcache_client::shared::clock::{Instant, now};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::cluster::Node;
use crate::wire::{Resp, Wire, page};
use crate::workloads::caller::Book;

const SERVED: &str = "raftcache_lease_reads_total{result=\"served\"} ";
/// The time between two changes, and the longest that a node may take to answer.
const STEP: Duration = Duration::from_millis(500);

/// Changes the setting of one node after the other, until `ends`.
///
/// # Errors
/// Unless the setting was changed to both values, and a lease served a read.
pub(crate) async fn run(
    nodes: &[Node],
    ends: Instant,
    seed: u64,
    book: &Book,
) -> anyhow::Result<()> {
    let mut random = SmallRng::seed_from_u64(!seed);
    let (mut to_lease, mut to_quorum, mut served) = (0_u64, 0_u64, 0_u64);
    for node in nodes.iter().cycle().take_while(|_| now() < ends) {
        let (reads, changes) = match random.random_range(0..3_u8) {
            0 => ("quorum", &mut to_quorum),
            _ => ("lease", &mut to_lease),
        };
        let address = node.resp.as_deref().context("a node has no Redis port")?;
        let mut wire = Wire::Resp(Resp::new(address, &node.clients.security, STEP));
        // A node may be down or paused.
        let answer = Box::pin(wire.call(&["CONFIG", "SET", "linearizable-reads", reads])).await;
        *changes += u64::from(answer.is_ok());
        tokio::time::sleep(STEP).await;
        // The counter is read throughout the run, because a restart resets it.
        if let Ok((_, text)) = page(node, "/metrics", STEP).await {
            served = served.max(text.as_str().and_then(served_reads).unwrap_or(0));
        }
    }
    let summary = format!(
        "{to_lease} times lease, {to_quorum} times quorum; one node served {served} reads by its lease"
    );
    eprintln!("linearizable-reads: {summary}");
    book.fact("leases", summary.as_str());
    ensure!(to_lease > 0 && to_quorum > 0 && served > 0, "the run proves nothing: {summary}");
    Ok(())
}

fn served_reads(metrics: &str) -> Option<u64> {
    metrics.lines().find_map(|line| line.strip_prefix(SERVED))?.parse().ok()
}
