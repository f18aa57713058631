//! The states of a node's circuit breakers, and the breakers of its peers (docs/adr/0022).
//!
//! The breakers of keys are in `mitigator`, and that of the cluster is in `cluster_breaker`.
//!
//! A leader is asked even if its breaker is open. So a request for a connected but silent leader waits for its
//! deadline.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_admin_model::{BreakerState, ClusterBreaker, PeerBreaker};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::types::NodeId;

/// Unanswered frames in a row that open the breaker of a peer without earlier errors.
const THRESHOLD_MAX: u32 = 5;
const THRESHOLD_MIN: u32 = 2;
/// The error rate is a moving average over about this many frames.
const AVERAGED_FRAMES: u32 = 20;
/// Each such step of the error rate lowers the threshold by one.
const STEP_PERMILLE: u32 = 200;
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const FORGOTTEN_AFTER: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub struct Breakers {
    pub cluster: ClusterBreaker,
    pub peers: Vec<PeerBreaker>,
    /// Only those that are not closed.
    pub keys: Vec<KeyBreaker>,
}

#[derive(Debug)]
pub struct KeyBreaker {
    pub stored_key: Vec<u8>,
    pub access: &'static str,
    pub state: BreakerState,
}

/// Finds the peers that are connected but do not answer. The transport already refuses frames to the others.
#[derive(Debug, Default)]
pub(crate) struct PeerBreakers {
    /// Invariant: whether `failing` has an entry. So healthy peers cost no lock.
    has_failing: AtomicBool,
    /// parking_lot: held for moments.
    failing: Mutex<BTreeMap<NodeId, PeerErrors>>,
}

#[derive(Clone, Copy, Debug)]
struct PeerErrors {
    permille: u32,
    in_a_row: u32,
    /// The time of the last failure or probe.
    last: Instant,
}

impl PeerErrors {
    fn none(at: Instant) -> Self {
        PeerErrors { permille: 0, in_a_row: 0, last: at }
    }

    fn threshold(&self) -> u32 {
        THRESHOLD_MAX.saturating_sub(self.permille / STEP_PERMILLE).max(THRESHOLD_MIN)
    }

    fn state(&self, at: Instant) -> BreakerState {
        match self.in_a_row >= self.threshold() {
            false => BreakerState::Closed,
            true if at < self.last + PROBE_INTERVAL => BreakerState::Open,
            true => BreakerState::HalfOpen,
        }
    }
}

impl PeerBreakers {
    /// Records the end of a forwarded frame. A refusal is an answer.
    pub(crate) fn record(&self, peer: NodeId, is_answered: bool) {
        if is_answered && !self.has_failing.load(Ordering::Relaxed) {
            return;
        }
        let (at, mut failing) = (now(), self.failing.lock());
        let errors = failing.entry(peer).or_insert(PeerErrors::none(at));
        errors.permille -= errors.permille.div_ceil(AVERAGED_FRAMES);
        if is_answered {
            errors.in_a_row = 0;
        } else {
            errors.permille += 1_000 / AVERAGED_FRAMES;
            (errors.in_a_row, errors.last) = (errors.in_a_row.saturating_add(1), at);
        }
        failing.retain(|_, errors| errors.permille > 0 && at < errors.last + FORGOTTEN_AFTER);
        self.has_failing.store(!failing.is_empty(), Ordering::Relaxed);
    }

    /// Whether to choose this peer where another would do. If its breaker is half open, the caller is the probe.
    pub(crate) fn allows(&self, peer: NodeId) -> bool {
        if !self.has_failing.load(Ordering::Relaxed) {
            return true;
        }
        let (at, mut failing) = (now(), self.failing.lock());
        let Some(errors) = failing.get_mut(&peer) else { return true };
        let state = errors.state(at);
        if state == BreakerState::HalfOpen {
            errors.last = at;
        }
        state != BreakerState::Open
    }

    pub(crate) fn show(&self, node: NodeId, connected: bool, at: Instant) -> PeerBreaker {
        let errors = self.failing.lock().get(&node).copied();
        let errors = errors.filter(|errors| at < errors.last + FORGOTTEN_AFTER);
        let errors = errors.unwrap_or(PeerErrors::none(at));
        let state = if connected { errors.state(at) } else { BreakerState::Open };
        let (error_percent, threshold) = (errors.permille / 10, errors.threshold());
        PeerBreaker { node, state, connected, error_percent, threshold }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_threshold_follows_the_error_rate_and_one_probe_passes() {
        let (breakers, peer) = (PeerBreakers::default(), NodeId(2));
        let failures_to_open = || {
            breakers.record(peer, true);
            (1..10).find(|_| {
                breakers.record(peer, false);
                !breakers.allows(peer)
            })
        };
        assert_eq!(failures_to_open(), Some(THRESHOLD_MAX));
        tokio::time::advance(PROBE_INTERVAL).await;
        assert_eq!([breakers.allows(peer), breakers.allows(peer)], [true, false]);
        (0..100).for_each(|_| breakers.record(peer, false));
        assert_eq!(failures_to_open(), Some(THRESHOLD_MIN));
        (0..200).for_each(|_| breakers.record(peer, true));
        assert!(!breakers.has_failing.load(Ordering::Relaxed));
        assert_eq!(failures_to_open(), Some(THRESHOLD_MAX));
    }
}
