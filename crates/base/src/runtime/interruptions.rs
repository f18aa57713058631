//! The times at which a node's clients may have given up on it unseen: it stalled, it heard no peer, or a shard had no leader.
//!
//! Their commands are then still in a socket or a queue, and must not run late (docs/adr/0022-clients-wait.md).

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::Duration;

use tokio::sync::Notify;

use super::clock::{Instant, now};
use super::sampler::{self, Sampler};

/// A client may give up on a request that is held up for this long.
pub const CLIENT_PATIENCE: Duration = Duration::from_millis(250);
const STALL_MS: u64 = CLIENT_PATIENCE.as_millis() as u64;
const SAMPLE_MS: u64 = sampler::INTERVAL.as_millis() as u64;
/// After a stall, the node has this long to accept and read what has arrived meanwhile.
const CATCH_UP_MS: u64 = 500;
/// After the node fell silent, a client's kernel may deliver old commands for this long. A longer loss of the link closes the
/// Redis connections.
const RETRANSMIT_MS: u64 = 10_000;
/// A shorter stall costs a node neither its quorum nor its connections.
const LONG_STALL_MS: u64 = 750;
/// Covers a dial that is under way, and the pause before the next.
const RECONNECT_MS: u64 = 2_000;
/// So long after it fell silent, a node that is cut off has closed its Redis connections. No error must come before that close.
const CLOSE_MS: u64 = 3_000;
const NEVER: u64 = u64::MAX;

/// Identifies an interruption. A later one is greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Interruption(u64);

/// Times are milliseconds since `epoch`, and 0 if there was no such event.
#[derive(Debug)]
pub struct Interruptions {
    epoch: Instant,
    /// When the node was last seen running. `NEVER` while stalls are not watched.
    alive_ms: AtomicU64,
    stall_ended_ms: AtomicU64,
    /// The end of the last stall that was no *repeat*: a short one within `CATCH_UP_MS` of another. On a starved node, a
    /// repeat follows each step of a write, so a write that went back for each would never end.
    onset_ended_ms: AtomicU64,
    recovers_until_ms: AtomicU64,
    reconnects_until_ms: AtomicU64,
    /// How much longer all peers may stay silent. It counts samples, so that a stall of this node is no silence.
    silence_left_ms: AtomicU64,
    fell_silent_ms: AtomicU64,
    /// The `fell_silent_ms` of the last silence in which a client connected.
    reached_silence_ms: AtomicU64,
    silence_ended: Notify,
    /// When a shard without a leader last held up a request for `CLIENT_PATIENCE`.
    outage_ms: AtomicU64,
}

impl Default for Interruptions {
    fn default() -> Self {
        Interruptions {
            epoch: now(),
            alive_ms: AtomicU64::new(NEVER),
            stall_ended_ms: AtomicU64::new(0),
            onset_ended_ms: AtomicU64::new(0),
            recovers_until_ms: AtomicU64::new(0),
            reconnects_until_ms: AtomicU64::new(0),
            silence_left_ms: AtomicU64::new(0),
            fell_silent_ms: AtomicU64::new(0),
            reached_silence_ms: AtomicU64::new(0),
            silence_ended: Notify::new(),
            outage_ms: AtomicU64::new(0),
        }
    }
}

impl Interruptions {
    /// Watches the node until it is dropped. `nodes` counts the cluster's members: the clients of a single node have no
    /// other to turn to, and the silence of an only peer says nothing about this node.
    pub async fn watch(&self, sampler: &Sampler, nodes: impl Fn() -> usize) {
        let _unwatch = Unwatch(self);
        loop {
            let at_ms = self.ms(now());
            self.observe(at_ms);
            self.alive_ms.store(if nodes() > 1 { at_ms } else { NEVER }, SeqCst);
            let count_down = |left: u64| (left > 0).then(|| left.saturating_sub(SAMPLE_MS));
            let left = self.silence_left_ms.try_update(Relaxed, Relaxed, count_down);
            if nodes() <= 2 {
                self.fell_silent_ms.store(0, Relaxed);
            } else if left.is_ok_and(|left| left <= SAMPLE_MS) {
                self.fell_silent_ms.store(at_ms, Relaxed);
                self.reconnects_until_ms.fetch_max(at_ms + CLOSE_MS, SeqCst);
            }
            sampler.next().await;
        }
    }

    /// A peer was heard, and will be again within `silence_ms` unless a link fails.
    #[inline]
    pub fn on_peer_heard(&self, silence_ms: u64) {
        // A starved node may not reach `watch` between two stalls, which would then count as a long one.
        self.observe(self.ms(now()));
        let was_silent = self.is_silent();
        self.silence_left_ms.store(silence_ms, Relaxed);
        if was_silent {
            self.begin_reconnect();
            self.silence_ended.notify_waiters();
        }
    }

    /// Whether the node has stopped hearing its peers.
    #[inline]
    pub fn is_silent(&self) -> bool {
        self.silent_since_ms().is_some()
    }

    pub async fn wait_for_peer(&self) {
        let ended = self.silence_ended.notified();
        if self.is_silent() {
            ended.await;
        }
    }

    /// The first client that connects during a silence may have noticed before the peers that the node's link is back.
    pub fn on_client_connected(&self) {
        if let Some(since_ms) = self.silent_since_ms()
            && self.reached_silence_ms.swap(since_ms, Relaxed) != since_ms
        {
            self.begin_reconnect();
        }
    }

    #[inline]
    fn silent_since_ms(&self) -> Option<u64> {
        let is_silent = self.silence_left_ms.load(Relaxed) == 0;
        is_silent.then(|| self.fell_silent_ms.load(Relaxed)).filter(|since_ms| *since_ms > 0)
    }

    #[cold]
    fn begin_reconnect(&self) {
        self.reconnects_until_ms.fetch_max(self.ms(now()) + RECONNECT_MS, SeqCst);
    }

    /// Whether a stall, other than a repeat, has held up a request that was queued at `since`. `at` is the present time.
    pub fn has_stalled(&self, since: Instant, at: Instant) -> bool {
        self.observe(self.ms(at));
        // A stall ends when it is noticed, which may be just after a new request was queued.
        self.onset_ended_ms.load(SeqCst) >= self.ms(since) + STALL_MS
    }

    /// A shard without a leader has held up a request for `CLIENT_PATIENCE`.
    pub fn on_outage(&self) {
        self.outage_ms.store(self.ms(now()), Relaxed);
    }

    /// Whether a request that was queued at `since` may have waited as long behind such a request.
    pub fn has_outage_held_up(&self, since: Instant) -> bool {
        self.outage_ms.load(Relaxed) >= self.ms(since) + STALL_MS
    }

    /// The last known interruption that was not the repeat of a stall.
    pub fn last_onset(&self) -> Interruption {
        Interruption(self.onset_ended_ms.load(SeqCst).max(self.fell_silent_ms.load(Relaxed)))
    }

    /// Whether a long stall has ended so recently that the silence of the peers proves nothing.
    pub fn is_recovering_from_stall(&self) -> bool {
        let at_ms = self.ms(now());
        self.observe(at_ms);
        at_ms < self.recovers_until_ms.load(SeqCst)
    }

    /// Whether the node may be about to reach its peers again, after a stall or a loss of its link.
    pub fn is_reconnecting(&self) -> bool {
        self.is_recovering_from_stall() || self.ms(now()) < self.reconnects_until_ms.load(SeqCst)
    }

    /// The last interruption that may have delayed a request, which `began` on a connection that was `opened` before. `at` is
    /// the present time.
    pub fn last(&self, opened: Instant, began: Instant, at: Instant) -> Option<Interruption> {
        let at_ms = self.ms(at);
        let began_ms = if began == at { at_ms } else { self.ms(began) };
        let stall_ms = self.observe(at_ms);
        let silence_ms = self.fell_silent_ms.load(Relaxed);
        let after_stall = stall_ms > 0 && began_ms < stall_ms + CATCH_UP_MS;
        let after_silence =
            silence_ms > 0 && began_ms < silence_ms + RETRANSMIT_MS && self.ms(opened) < silence_ms;
        let stall = after_stall.then_some(Interruption(stall_ms));
        if after_silence { stall.max(Some(Interruption(silence_ms))) } else { stall }
    }

    /// Returns the end of the last stall. After one, any task may run before `watch` does.
    #[inline]
    fn observe(&self, at_ms: u64) -> u64 {
        let alive_ms = self.alive_ms.load(SeqCst);
        let unseen_ms = at_ms.saturating_sub(alive_ms);
        if unseen_ms >= STALL_MS {
            let last_ms = self.stall_ended_ms.load(SeqCst);
            if unseen_ms >= LONG_STALL_MS || last_ms == 0 || alive_ms >= last_ms + CATCH_UP_MS {
                self.onset_ended_ms.fetch_max(at_ms, SeqCst);
            } else {
                // A starved node hears of its leaders so late that its replicas may miss a quorum that exists.
                self.reconnects_until_ms.fetch_max(at_ms + RECONNECT_MS, SeqCst);
            }
            self.stall_ended_ms.fetch_max(at_ms, SeqCst);
            if unseen_ms >= LONG_STALL_MS {
                self.recovers_until_ms.fetch_max(at_ms + RECONNECT_MS, SeqCst);
            }
        }
        // A busy node that runs `watch` late has not stalled.
        if unseen_ms >= SAMPLE_MS {
            self.alive_ms.fetch_max(at_ms, SeqCst);
        }
        self.stall_ended_ms.load(SeqCst)
    }

    #[inline]
    fn ms(&self, at: Instant) -> u64 {
        at.saturating_duration_since(self.epoch).as_millis() as u64
    }
}

struct Unwatch<'a>(&'a Interruptions);

impl Drop for Unwatch<'_> {
    fn drop(&mut self) {
        self.0.alive_ms.store(NEVER, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{advance, sleep};

    use super::*;

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    async fn watched(nodes: usize, story: impl AsyncFn(&Interruptions)) {
        let node = Interruptions::default();
        let sampler = Sampler::start();
        tokio::select! {
            biased;
            () = node.watch(&sampler, || nodes) => {}
            () = story(&node) => {}
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stall_concerns_the_requests_up_to_shortly_after_it() {
        for (nodes, stall_ms, counts) in [(3, 150, false), (3, 300, true), (1, 300, false)] {
            watched(nodes, async |node| {
                let before = now();
                sleep(ms(1_000)).await;
                advance(ms(stall_ms)).await;
                assert_eq!(node.last(now(), now(), now()).is_some(), counts);
                assert!(!node.has_stalled(now(), now()));
                sleep(ms(1_000)).await;
                assert_eq!(node.last(before, now(), now()), None);
                assert_eq!(node.last(before, before, now()).is_some(), counts);
                assert_eq!(node.has_stalled(before, now()), counts);
            })
            .await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stall_that_is_noticed_late_has_not_held_up_a_request_that_followed_it() {
        watched(3, async |node| {
            let (before, queued) = (now(), now() + ms(400));
            assert!(!node.has_stalled(queued, queued + ms(2)));
            assert!(node.has_stalled(before, queued + ms(2)));
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_short_stall_soon_after_another_is_a_repeat() {
        watched(3, async |node| {
            for (run_ms, stall_ms, is_repeat) in
                [(4, 400, false), (4, 400, true), (4, 800, false), (600, 400, false)]
            {
                sleep(ms(run_ms)).await;
                let (queued, onset) = (now(), node.last_onset());
                advance(ms(stall_ms)).await;
                assert_eq!(node.has_stalled(queued, now()), !is_repeat);
                assert_eq!(node.last_onset() == onset, is_repeat);
                assert!(node.is_reconnecting() || !is_repeat);
            }
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_silence_its_first_client_and_its_end_each_begin_a_reconnect() {
        watched(3, async |node| {
            node.on_client_connected();
            node.on_peer_heard(750);
            assert!(!node.is_reconnecting(), "a start is no silence");
            for _ in 0..2 {
                sleep(ms(3_000)).await;
                assert!(node.is_reconnecting());
                sleep(ms(1_000)).await;
                assert!(!node.is_reconnecting());
                node.on_client_connected();
                assert!(node.is_reconnecting() && !node.is_recovering_from_stall());
                sleep(ms(RECONNECT_MS)).await;
                node.on_client_connected();
                assert!(!node.is_reconnecting(), "only the peers are gone");
                node.on_peer_heard(750);
                assert!(node.is_reconnecting());
            }
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn silence_concerns_the_connections_from_before_it() {
        watched(3, async |node| {
            let opened = now();
            for _ in 0..4 {
                node.on_peer_heard(750);
                sleep(ms(500)).await;
            }
            assert_eq!(node.last(opened, now(), now()), None);
            sleep(ms(3_000)).await;
            assert!(node.last(opened, now(), now()).is_some());
            assert_eq!(node.last(now(), now(), now()), None);
            sleep(ms(RETRANSMIT_MS)).await;
            assert_eq!(node.last(opened, now(), now()), None);
        })
        .await;
    }
}
