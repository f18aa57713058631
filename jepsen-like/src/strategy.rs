//! Turns a strategy for hot keys on, and proves by the nodes' metrics that it met the workloads' keys.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use serde_json::json;

use crate::cluster::Node;
use crate::wire::{order, page};
use crate::workloads::caller::Book;

/// Each strategy, with the labels of `METRIC` that it must raise.
pub const STRATEGIES: [(&str, &[&str]); 5] = [
    ("coalesce", &["coalesce"]),
    ("replicate", &["replicate"]),
    ("replicate_and_coalesce", &["coalesce", "replicate"]),
    ("limit", &["limit"]),
    ("all", &["coalesce", "replicate", "limit"]),
];
const METRIC: &str = "raftcache_hot_key_mitigations_total";
/// Counters are read throughout the run, because a restart resets them.
const POLL: Duration = Duration::from_millis(500);
const ORDER_TIMEOUT: Duration = Duration::from_secs(10);

/// Does `work` with the strategy on.
///
/// # Errors
/// If `work` fails, or a part of the strategy was never used.
pub async fn exercise(
    strategy: Option<&str>,
    nodes: &[Node],
    book: &Book,
    work: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let Some(strategy) = strategy else { return work.await };
    let config = json!({
        "mitigation_strategy": strategy,
        "threshold_requests_per_second": 1,
        "detection_window_seconds": 5,
        // The lowest rate whose burst admits two reads at once, which `coalesce` needs.
        "limit_requests_per_second": 10,
    });
    order(&nodes[0], "/admin/hot-key-config", config, ORDER_TIMEOUT).await?;
    let labels = STRATEGIES.iter().filter(|(name, _)| *name == strategy).flat_map(|row| row.1);
    let mut counts = BTreeMap::from_iter(labels.map(|label| (*label, vec![0_u64; nodes.len()])));
    let watch = async {
        for (at, node) in nodes.iter().enumerate().cycle() {
            tokio::time::sleep(POLL).await;
            // A node may be down or paused.
            let Ok((_, text)) = page(node, "/metrics", POLL).await else { continue };
            for (label, highest) in &mut counts {
                let count = text.as_str().and_then(|text| count_of(text, label));
                highest[at] = highest[at].max(count.unwrap_or(0));
            }
        }
        std::future::pending().await
    };
    let worked = tokio::select! {
        worked = work => worked,
        never = watch => never,
    };
    eprintln!("operations on hot keys, by node: {counts:?}");
    book.fact("hot_keys", json!(counts));
    worked?;
    for (label, counts) in counts {
        ensure!(counts.iter().any(|count| *count > 0), "{label} was never used: raise --rate");
    }
    Ok(())
}

fn count_of(metrics: &str, label: &str) -> Option<u64> {
    let label = format!("strategy=\"{label}\"");
    let line = metrics.lines().find(|line| line.starts_with(METRIC) && line.contains(&label))?;
    line.rsplit(' ').next()?.parse().ok()
}
