//! The busiest names of one period, in bounded memory.
//!
//! Two HeavyKeeper sketches (Gong et al., USENIX ATC 2018) choose the names, one by samples and one by bytes. A name's
//! load is summed while either sketch ranks it.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use heavykeeper::TopK;

use super::load_report::{KeyLoad, Subject};

/// Names that one sketch ranks.
pub(super) const RANKED_MAX: usize = 64;
/// Caps a sample's weight, because a collision costs one step for each unit.
const SAMPLE_KIB_MAX: u64 = 256;

/// A copy costs less than a new sketch. The fixed seed does no harm: the items are hashes with the node's seed.
static EMPTY: LazyLock<TopK<u64>> = LazyLock::new(|| TopK::with_seed(RANKED_MAX, 2048, 2, 0.9, 1));

/// Allocates at its first sample.
#[derive(Default)]
pub(super) struct Sketch {
    /// By samples, and by whole KiB.
    rankings: [Option<TopK<u64>>; 2],
    rows: BTreeMap<u64, (Subject, KeyLoad)>,
}

impl Sketch {
    /// Adds a sample that stands for `stride` operations of `bytes` each.
    pub(super) fn add(
        &mut self,
        hash: u64,
        stride: u64,
        bytes: u64,
        subject: impl FnOnce() -> Subject,
    ) {
        let mut has_entered = false;
        for (at, weight) in [(0, 1), (1, (bytes / 1024).min(SAMPLE_KIB_MAX))] {
            if weight == 0 {
                continue;
            }
            let ranking = self.rankings[at].get_or_insert_with(|| EMPTY.clone());
            let (evicted, entered) = ranking.add_with_evicted(&hash, weight);
            has_entered |= entered;
            if let Some(evicted) = evicted
                && !self.rankings.iter().flatten().any(|ranking| ranking.contains_top_k(&evicted))
            {
                self.rows.remove(&evicted);
            }
        }
        let load = |samples: u64| KeyLoad {
            samples,
            requests: samples * stride,
            bytes: samples * stride * bytes,
        };
        if let Some((_, known)) = self.rows.get_mut(&hash) {
            known.add(load(1));
        } else if has_entered {
            // Includes the samples from before the name was ranked.
            let samples = self.rankings[0].as_ref().map_or(0, |ranking| ranking.count(&hash));
            self.rows.insert(hash, (subject(), load(samples.max(1))));
        }
    }

    pub(super) fn into_rows(self) -> impl Iterator<Item = (Subject, KeyLoad)> {
        self.rows.into_values()
    }
}
