//! The node's clocks, compared with those of its peers.
//!
//! Nodes poll each other's clocks: four times when they meet, then every two seconds. The time that a majority
//! agrees on is the cluster's wall clock, whatever the local one shows (`raftcache_core::time::log_time`,
//! docs/adr/0005-log-time.md).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use raftcache_core::time::log_time::{Deviation, OwnClocks, PeerClocks, Pong};
use raftcache_core::types::{GroupId, NodeId, wire};
use tokio_util::sync::CancellationToken;

use super::{FrameKind, SharedTransport};
use crate::metrics::Metrics;
use crate::runtime::clock::{Instant, SharedClock, now};
use crate::runtime::task;

/// An earlier wall clock counts as unset: 2024-01-01, microseconds since the Unix epoch.
const WALL_EARLIEST_US: i64 = 1_704_067_200_000_000;

/// The number of initial probes of a new peer, and their interval.
const INITIAL_PROBES: u32 = 4;
const INITIAL_PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// The interval of later probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The interval after a probe that got no reply.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// A slower reply is useless as a measurement.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a starting node waits for its peers' clocks before it reports the wall time as unknown.
const STARTUP_GRACE_US: u64 = 1_000_000;
/// How often the list of nodes is checked for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the offset of the cluster's wall clock from the boot clock is cached.
const OFFSET_CACHE_US: u64 = 100_000;

#[derive(Debug)]
struct ClockState {
    peers: PeerClocks,
    /// Configured nodes, this one included; 0 while the cluster is not known.
    nodes: usize,
    /// The cached offset: the boot clock when it was computed, and the cluster's wall clock minus the boot clock.
    /// Both in microseconds.
    wall_offset: Option<(u64, Option<i64>)>,
}

/// The clocks of this node and of its cluster.
#[derive(Debug)]
pub struct ClusterClock {
    clock: SharedClock,
    started_us: u64,
    /// Held briefly.
    state: Mutex<ClockState>,
    /// Caches `deviation().is_some()` for the read path.
    deviates: AtomicBool,
}

impl ClusterClock {
    /// The clock of a node that knows no other node yet, nor whether there are any.
    pub fn new(clock: SharedClock) -> Arc<Self> {
        let peers = PeerClocks::new(WALL_EARLIEST_US);
        let state = ClockState { peers, nodes: 0, wall_offset: None };
        let started_us = clock.boot_us();
        let (state, deviates) = (Mutex::new(state), AtomicBool::new(false));
        Arc::new(ClusterClock { clock, started_us, state, deviates })
    }

    /// Microseconds of the boot clock (see `Clock::boot_us`).
    pub fn boot_us(&self) -> u64 {
        self.clock.boot_us()
    }

    /// This node's own wall clock, milliseconds since the Unix epoch.
    pub fn own_wall_ms(&self) -> u64 {
        self.clock.wall_ms()
    }

    fn own(&self, nodes: usize) -> OwnClocks {
        OwnClocks { boot_us: self.clock.boot_us(), wall_us: self.clock.wall_us(), nodes }
    }

    /// The wall time that a majority of the nodes agrees on, microseconds since the Unix epoch. `None` if no
    /// majority agrees, or the cluster is not known.
    pub fn wall_us(&self) -> Option<i64> {
        let mut state = self.state.lock();
        if state.nodes == 0 {
            return None;
        }
        let own = self.own(state.nodes);
        let offset_us = match state.wall_offset {
            Some((at_us, offset_us)) if own.boot_us.saturating_sub(at_us) < OFFSET_CACHE_US => {
                offset_us
            }
            _ => {
                let wall_us = state.peers.wall_us(own);
                let offset_us = wall_us.map(|us| us.saturating_sub_unsigned(own.boot_us));
                state.wall_offset = Some((own.boot_us, offset_us));
                offset_us
            }
        };
        offset_us.map(|offset_us| offset_us.saturating_add_unsigned(own.boot_us))
    }

    /// True if the cluster's wall time is unknown and the node has only just started, so it may be known soon.
    pub fn may_know_soon(&self) -> bool {
        let age_us = self.clock.boot_us().saturating_sub(self.started_us);
        age_us < STARTUP_GRACE_US && self.wall_us().is_none()
    }

    /// This node's wall time, or that of the majority while this node's clocks are wrong.
    pub fn corrected_wall_ms(&self) -> u64 {
        let majority_us = self.deviates().then(|| self.wall_us()).flatten();
        majority_us
            .and_then(|us| u64::try_from(us / 1_000).ok())
            .unwrap_or_else(|| self.own_wall_ms())
    }

    /// How this node's clocks are wrong, if a majority says so.
    pub fn deviation(&self) -> Option<Deviation> {
        let state = self.state.lock();
        if state.nodes == 0 {
            return None;
        }
        state.peers.deviation(self.own(state.nodes))
    }

    /// True if a majority said, a tenth of a second ago at most, that this node's clocks are wrong.
    pub fn deviates(&self) -> bool {
        self.deviates.load(Ordering::Relaxed)
    }

    /// Sets the nodes of the cluster.
    pub fn configure(&self, nodes: &BTreeSet<NodeId>) {
        let mut state = self.state.lock();
        state.peers.retain(|peer| nodes.contains(&peer));
        if state.nodes != nodes.len() {
            (state.nodes, state.wall_offset) = (nodes.len(), None);
        }
    }

    /// The reply to a peer's probe: the boot clock and the wall clock.
    pub fn answer(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(16);
        out.put_u64_le(self.clock.boot_us());
        out.put_i64_le(self.clock.wall_us());
        out.freeze()
    }

    /// Probes `peer` once. Returns the round trip, or `None` if it did not reply.
    async fn probe(&self, transport: &SharedTransport, peer: NodeId) -> Option<Duration> {
        let sent_us = self.clock.boot_us();
        let (group, deadline) = (GroupId::CONTROLLER, now() + PROBE_TIMEOUT);
        let call = transport.call(peer, group, FrameKind::Clock, Bytes::new(), deadline);
        let mut answer = call.await.ok()?;
        let boot_us = self.clock.boot_us();
        let peer_boot_us = wire::get_u64(&mut answer, "boot clock of a peer");
        let wall_us = wire::get_u64(&mut answer, "wall clock of a peer").map(u64::cast_signed);
        let (Ok(peer_boot_us), Ok(wall_us)) = (peer_boot_us, wall_us) else { return None };
        let round_trip_us = boot_us.saturating_sub(sent_us);
        let mut state = self.state.lock();
        state.peers.measured(peer, Pong { boot_us, round_trip_us, peer_boot_us, wall_us });
        state.wall_offset = None;
        Some(Duration::from_micros(round_trip_us))
    }

    /// Probes all of `nodes` except `own`, until cancelled.
    pub async fn run(
        self: Arc<Self>,
        own: NodeId,
        transport: SharedTransport,
        nodes: impl Fn() -> BTreeSet<NodeId>,
        metrics: Arc<Metrics>,
        cancel: CancellationToken,
    ) {
        let probe = || Arc::clone(&self).probe_all(own, &transport, &nodes, &metrics, &cancel);
        task::restarted("clocks", probe).await;
    }

    async fn probe_all(
        self: Arc<Self>,
        own: NodeId,
        transport: &SharedTransport,
        nodes: &impl Fn() -> BTreeSet<NodeId>,
        metrics: &Metrics,
        cancel: &CancellationToken,
    ) {
        // Consecutive replies, and the time of the next probe; `None` while a probe is in flight.
        let mut peers: BTreeMap<NodeId, (u32, Option<Instant>)> = BTreeMap::new();
        let mut probes = FuturesUnordered::new();
        loop {
            let configured = nodes();
            self.configure(&configured);
            self.deviates.store(self.deviation().is_some(), Ordering::Relaxed);
            let removed = peers.keys().filter(|peer| !configured.contains(peer));
            removed.for_each(|peer| metrics.peers.on_remove(*peer));
            peers.retain(|peer, _| configured.contains(peer));
            let at = now();
            for peer in configured.into_iter().filter(|peer| *peer != own) {
                let (_, next) = peers.entry(peer).or_insert((0, Some(at)));
                if next.take_if(|next| *next <= at).is_some() {
                    let (this, transport) = (Arc::clone(&self), Arc::clone(transport));
                    probes.push(async move { (peer, this.probe(&transport, peer).await) });
                }
            }
            let next = peers.values().filter_map(|(_, next)| *next).min();
            let wake = next.map_or(at + POLL_INTERVAL, |next| next.min(at + POLL_INTERVAL));
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                Some((peer, round_trip)) = probes.next(), if !probes.is_empty() => {
                    if let Some((answers, next)) = peers.get_mut(&peer) {
                        metrics.peers.on_probe(peer, round_trip);
                        *answers = if round_trip.is_some() { answers.saturating_add(1) } else { 0 };
                        *next = Some(now() + match *answers {
                            0 => RETRY_INTERVAL,
                            1..INITIAL_PROBES => INITIAL_PROBE_INTERVAL,
                            _ => PROBE_INTERVAL,
                        });
                    }
                }
                () = tokio::time::sleep_until(wake) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::BoxFuture;

    use super::*;
    use crate::runtime::sim_clock::SimClock;
    use crate::transport::sim::SimNetwork;
    use crate::transport::{Handler, PeerRefusal};

    const WALL_MS: u64 = 1_800_000_000_000;

    struct Answers(Arc<ClusterClock>);

    impl Handler for Answers {
        fn handle(
            &self,
            _: NodeId,
            _: GroupId,
            kind: FrameKind,
            _: Bytes,
        ) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
            assert_eq!(kind, FrameKind::Clock);
            let answer = self.0.answer();
            Box::pin(async move { Ok(answer) })
        }
    }

    /// Three nodes whose walls are ahead by so much, after they have asked each other for three seconds.
    async fn three(ahead_ms: [i64; 3]) -> Vec<(Arc<SimClock>, Arc<ClusterClock>)> {
        let network = SimNetwork::new(3);
        let cancel = CancellationToken::new();
        let ids: BTreeSet<NodeId> = (1..=3).map(NodeId).collect();
        let mut nodes = Vec::new();
        for (id, ahead_ms) in ids.iter().zip(ahead_ms) {
            let clock = SimClock::new(WALL_MS);
            clock.jump(ahead_ms);
            let cluster = ClusterClock::new(clock.clone());
            assert_eq!(cluster.wall_us(), None, "no cluster is known");
            network.register(*id, Arc::new(Answers(Arc::clone(&cluster))));
            nodes.push((clock, cluster));
        }
        for (id, (_, cluster)) in ids.iter().zip(&nodes) {
            let (transport, configured) = (network.transport(*id), ids.clone());
            let nodes = move || configured.clone();
            let run =
                Arc::clone(cluster).run(*id, transport, nodes, Metrics::new(), cancel.clone());
            drop(task::spawn("clocks", run));
        }
        tokio::time::sleep(Duration::from_secs(3)).await;
        nodes
    }

    /// These bytes belong to level 1.
    #[tokio::test(start_paused = true)]
    async fn the_bytes_of_an_answer_are_golden() {
        let answer = ClusterClock::new(SimClock::new(WALL_MS)).answer();
        assert_eq!(wire::hex(&answer), "00ca9a3b000000000080982817650600");
    }

    #[tokio::test(start_paused = true)]
    async fn two_of_three_agree_on_the_wall_and_the_third_knows_that_it_is_off() {
        let nodes = three([0, 3_600_000, 100]).await;
        for (_, cluster) in &nodes {
            let wall_ms = cluster.wall_us().expect("two agree") / 1_000;
            let expected_ms = i64::try_from(WALL_MS).unwrap() + 3_000;
            assert!((expected_ms..expected_ms + 110).contains(&wall_ms), "{wall_ms}");
        }
        assert_eq!(nodes[0].1.deviation(), None);
        let Some(Deviation::Wall { ahead_ms }) = nodes[1].1.deviation() else { panic!("an hour") };
        assert!((3_599_800..=3_600_000).contains(&ahead_ms), "{ahead_ms}");
        nodes[1].0.jump(-3_600_000);
        assert_eq!(nodes[1].1.deviation(), None, "it was set");
    }

    #[tokio::test(start_paused = true)]
    async fn without_agreement_there_is_no_wall() {
        for (_, cluster) in three([0, 2_000, 4_000]).await {
            assert_eq!((cluster.wall_us(), cluster.deviation()), (None, None));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn one_node_alone_has_its_own_wall() {
        let cluster = ClusterClock::new(SimClock::new(WALL_MS));
        cluster.configure(&BTreeSet::from([NodeId(1)]));
        assert_eq!(cluster.wall_us(), Some(i64::try_from(WALL_MS * 1_000).unwrap()));
        let unset = ClusterClock::new(SimClock::new(60_000));
        unset.configure(&BTreeSet::from([NodeId(1)]));
        assert_eq!(unset.wall_us(), None, "1970");
    }
}
