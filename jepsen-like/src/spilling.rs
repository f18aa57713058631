//! Turns compression and a tiny disk tier on, makes values that need both, and proves by the nodes' metrics that both
//! were used.

use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use raftcache_client::shared::random::Random;
use serde::Serialize;
use serde_json::json;

use crate::cluster::Node;
use crate::wire::page;
use crate::workloads::caller::Book;

/// Letters that no codec shrinks below the 512 bytes from which a value spills.
const NOISE_BYTES: usize = 1_100;
/// Metrics are read throughout the run, because a restart resets them.
const POLL: Duration = Duration::from_millis(500);

/// The number, followed by letters that depend on it. Both codecs halve it at least, and it still spills.
pub fn large_value(number: i64) -> String {
    let mut random = Random::new(number.cast_unsigned());
    let noise = (0..NOISE_BYTES).map(|_| char::from(b'a' + (random.bits() % 26) as u8));
    format!("{number}:{}", String::from_iter(noise).repeat(3))
}

/// The number of a [`large_value`], if every byte is right.
pub fn large_number(value: &str) -> Option<i64> {
    value.split_once(':')?.0.parse().ok().filter(|number| large_value(*number) == value)
}

/// The sections of the configuration for the node at this position. Codec and memory differ between nodes.
pub fn settings(at: usize, data_dir: &Path) -> String {
    let (codec, memory) = (["zstd", "lz4"][at % 2], ["1B", "8KiB", "64KiB"][at % 3]);
    format!(
        "[cache]\ncompression = {codec:?}\n[tier]\ndir = {:?}\nmemory_max = {memory:?}\n",
        data_dir.join("tier")
    )
}

/// The highest values that any observed node reported.
#[derive(Default, Debug, Serialize)]
pub struct SpillCounts {
    pub saved_bytes: u64,
    pub demotions: u64,
    pub reads: u64,
    pub blocking_reads: u64,
    pub read_errors: u64,
}

impl SpillCounts {
    /// Takes the text of a node's `/metrics`.
    pub fn observe(&mut self, metrics: &str) {
        let sum = |name: &str| -> u64 {
            let lines = metrics
                .lines()
                .filter_map(|line| line.strip_prefix("raftcache_")?.strip_prefix(name));
            let samples = lines.filter(|rest| rest.starts_with([' ', '{']));
            samples.filter_map(|rest| rest.rsplit(' ').next()?.parse::<u64>().ok()).sum()
        };
        for (highest, value) in [
            (&mut self.saved_bytes, sum("shard_plain_bytes").saturating_sub(sum("shard_bytes"))),
            (&mut self.demotions, sum("tier_demotions_total")),
            (&mut self.reads, sum("tier_reads_total")),
            (&mut self.blocking_reads, sum("tier_blocking_reads_total")),
            (&mut self.read_errors, sum("tier_read_errors_total")),
        ] {
            *highest = value.max(*highest);
        }
    }

    /// # Errors
    /// Unless values were compressed, spilled, and read from the disk without blocking.
    pub fn check(&self) -> anyhow::Result<()> {
        ensure!(self.saved_bytes > 0, "no value was compressed: {self:?}");
        ensure!(self.demotions > 0, "no value was spilled: {self:?}");
        ensure!(self.reads > 0, "no value was read from the tier: {self:?}");
        ensure!(self.blocking_reads == 0, "a read of the tier blocked a replica: {self:?}");
        Ok(())
    }
}

/// Does `work` while it observes the nodes, if they have a tier.
///
/// # Errors
/// If `work` or [`SpillCounts::check`] fails.
pub async fn exercise(
    has_tier: bool,
    nodes: &[Node],
    book: &Book,
    work: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    if !has_tier {
        return work.await;
    }
    let mut counts = SpillCounts::default();
    let mut observe_all = async || {
        for node in nodes {
            // A node may be down or paused.
            if let Ok((_, text)) = page(node, "/metrics", POLL).await {
                counts.observe(text.as_str().unwrap_or_default());
            }
        }
    };
    let watch = async {
        loop {
            tokio::time::sleep(POLL).await;
            observe_all().await;
        }
    };
    let worked = tokio::select! {
        worked = work => worked,
        never = watch => never,
    };
    observe_all().await;
    eprintln!("compression and tier: {}", json!(counts));
    book.fact("tier", json!(counts));
    worked.and(counts.check())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workloads::{FOREIGN, number};

    #[test]
    fn a_large_value_with_any_wrong_byte_is_foreign() {
        let value = large_value(7);
        assert_eq!(number(&value), 7);
        let short = &value[..value.len() - 1];
        for wrong in [short.to_owned(), format!("{short}!"), value.replace('7', "8")] {
            assert_eq!(number(&wrong), FOREIGN);
        }
    }
}
