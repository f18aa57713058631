//! Tells leaders that the disks of their followers are nearly full. A follower cannot refuse entries: a flush would wait
//! behind them. The frame holds the free bytes and the reserve, each as a little-endian `u64`.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::transport::PeerRefusal;
use raftcache_core::types::NodeId;
use raftcache_storage::health::LowSpace;
use tokio::sync::Notify;

/// A peer that has not repeated its report for this long has space again, or is down.
const REPORT_LASTS: Duration = Duration::from_secs(2);
/// Equal disks with the same keys differ by about this much, in old log files and snapshots.
const EQUAL_DISKS_DIFFER_BYTES: u64 = 256 << 20;

#[derive(Debug, Default)]
pub(crate) struct PeerSpace {
    /// Held briefly, never across an await.
    reports: Mutex<BTreeMap<NodeId, (LowSpace, Instant)>>,
    /// A peer's disk has become critical.
    pub(crate) worsened: Notify,
}

pub(crate) fn encode(low: LowSpace) -> Bytes {
    Bytes::from([low.free_bytes.to_le_bytes(), low.reserve_bytes.to_le_bytes()].concat())
}

impl PeerSpace {
    pub(crate) fn receive(&self, from: NodeId, mut frame: Bytes) -> Result<Bytes, PeerRefusal> {
        let (Ok(free_bytes), Ok(reserve_bytes)) = (frame.try_get_u64_le(), frame.try_get_u64_le())
        else {
            return Err(PeerRefusal("malformed report of disk space".to_owned()));
        };
        let low = LowSpace { free_bytes, reserve_bytes };
        if self.reports.lock().insert(from, (low, now())).is_none() {
            self.worsened.notify_one();
        }
        Ok(Bytes::new())
    }

    /// The peers whose disks are critical.
    pub(crate) fn critical(&self) -> BTreeMap<NodeId, LowSpace> {
        let mut reports = self.reports.lock();
        reports.retain(|_, (_, at)| at.elapsed() < REPORT_LASTS);
        reports.iter().map(|(node, (low, _))| (*node, *low)).collect()
    }
}

/// The reserve for which a leader refuses to add data, if any. Of its `voters`, `available` are connected, and those of
/// `critical` are nearly full. One full disk stops no writes, unless the majority needs it or the leader's is next.
pub(crate) fn blocking_reserve(
    critical: &[LowSpace],
    (available, voters): (usize, usize),
    own_free_bytes: Option<u64>,
) -> Option<u64> {
    let is_needed = available.saturating_sub(critical.len()) <= voters / 2;
    let is_alike = |low: &LowSpace| {
        let near = low.free_bytes.saturating_add(EQUAL_DISKS_DIFFER_BYTES);
        low.free_bytes > 0 && own_free_bytes.is_some_and(|free| free < near)
    };
    critical.iter().find(|low| is_needed || is_alike(low)).map(|low| low.reserve_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_full_follower_stops_writes_only_if_it_is_needed_or_the_leader_is_next() {
        let [low, stopped] = [3, 0].map(|free_bytes| LowSpace { free_bytes, reserve_bytes: 9 });
        assert_eq!(blocking_reserve(&[low], (3, 3), Some(1 << 30)), None);
        assert_eq!(blocking_reserve(&[low], (2, 3), None), Some(9));
        assert_eq!(blocking_reserve(&[low, stopped], (3, 3), None), Some(9));
        assert_eq!(blocking_reserve(&[low], (3, 3), Some(1 << 27)), Some(9));
        assert_eq!(blocking_reserve(&[stopped], (3, 3), Some(1 << 27)), None);
    }
}
