//! `CLIENT TRACKING ... REDIRECT` to a client of another node (docs/adr/0018-leaders-and-clients.md).
//!
//! The *tracker* redirects to a *proxy*: an unlisted `Client` with the id of the *target*. One link for each node sends the
//! proxies' invalidations there, and names all targets in a heartbeat. Neither node trusts the other to stay: without
//! heartbeats the targets lose their whole caches, and without answers the trackers are closed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::{Wake, Waker};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::transport;
use raftcache_core::types::{Error, NodeId, Reason};
use tokio::sync::Notify;
use tokio::time::{sleep, sleep_until, timeout_at};

use super::Client;
use super::peer_frame::{ClientsRequest, InvalidateRequest, TargetInvalidations};
use super::peers::{self, TICK};
use crate::resp::shared::Resp;

/// A node waits so long for an answer or a heartbeat, and so long for the next before it acts again.
const SILENCE_MAX: Duration = Duration::from_secs(1);
/// By then a silent node has closed its trackers, or answers none of their reads.
const FORGET_AFTER: Duration = Duration::from_secs(5);
/// The invalidations of further proxies wait for the next frame.
const FRAME_KEY_BYTES: usize = 2 << 20;

/// Its locks are parking_lot's: held briefly, never across an await.
#[derive(Debug, Default)]
pub(super) struct RemoteRedirects {
    /// By the node of the targets.
    links: Mutex<BTreeMap<NodeId, Arc<RedirectLink>>>,
    /// The targets at this node, by the node of their trackers.
    incoming: Mutex<BTreeMap<NodeId, IncomingRedirects>>,
}

#[derive(Debug)]
struct IncomingRedirects {
    targets: BTreeSet<u64>,
    heard_at: Instant,
    /// When the targets lose their caches, unless a frame comes first.
    reset_at: Instant,
}

#[derive(Debug, Default)]
struct RedirectLink {
    redirects: Mutex<Vec<Arc<RemoteRedirect>>>,
    signal: Arc<PushSignal>,
}

#[derive(Debug)]
struct RemoteRedirect {
    tracker: Arc<Client>,
    /// Its `closing` is cancelled once the target is gone.
    proxy: Arc<Client>,
}

/// Wakes a link when one of its proxies gets an invalidation.
#[derive(Debug, Default)]
struct PushSignal(Notify);

impl Wake for PushSignal {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// Finds the target of `proxy` at another node, and starts to send it the proxy's invalidations. False if there is none.
///
/// # Errors
/// The target's node does not answer, or the cluster's level is too low.
pub(in crate::resp) async fn connect(
    resp: &Resp,
    tracker: &Arc<Client>,
    proxy: &Arc<Client>,
) -> Result<bool, Error> {
    let Some(own) = resp.clients.peers.get() else { return Ok(false) };
    for node in peers::owners(resp, &[proxy.id])? {
        let targets = vec![TargetInvalidations { id: proxy.id, ..Default::default() }];
        let request = ClientsRequest::Invalidate(InvalidateRequest { targets, is_complete: false });
        let answer = peers::ask(resp, node, request, peers::command_deadline(resp)).await;
        let answer = answer.map_err(|error| Reason::ReadFailed { detail: error.to_string() })?;
        if answer.gone.is_empty() {
            let link = Arc::clone(own.redirects.links.lock().entry(node).or_default());
            proxy.invalidations.wake_on_push(&Waker::from(Arc::clone(&link.signal)));
            let (tracker, proxy) = (Arc::clone(tracker), Arc::clone(proxy));
            link.redirects.lock().push(Arc::new(RemoteRedirect { tracker, proxy }));
            return Ok(true);
        }
    }
    Ok(false)
}

impl RemoteRedirects {
    /// Passes invalidations to this node's targets. Returns the ids of those that are gone.
    pub(super) fn receive(
        &self,
        resp: &Resp,
        from: NodeId,
        request: InvalidateRequest,
    ) -> Vec<u64> {
        let budget = resp.relay.tracked.lock().invalidation_budget();
        let (mut gone, mut incoming) = (Vec::new(), self.incoming.lock());
        let earlier = incoming.remove(&from).filter(|_| !request.is_complete);
        let mut targets = earlier.map(|it| it.targets).unwrap_or_default();
        for TargetInvalidations { id, keys, is_everything } in request.targets {
            let Some(target) = resp.clients.find(id).filter(|it| !it.closing.is_cancelled()) else {
                gone.push(id);
                continue;
            };
            targets.insert(id);
            keys.iter().for_each(|key| target.invalidations.push(Some(&key[..]), &budget));
            if is_everything {
                target.invalidations.push_everything();
            }
        }
        let (heard_at, reset_at) = (now(), now() + SILENCE_MAX);
        incoming.insert(from, IncomingRedirects { targets, heard_at, reset_at });
        gone
    }

    /// Runs the links, and watches for silent nodes. Never returns.
    pub(super) async fn run(&self, resp: &Resp) {
        let (mut started, mut links) = (BTreeSet::new(), FuturesUnordered::new());
        loop {
            for (node, link) in self.links.lock().iter() {
                if started.insert(*node) {
                    links.push(Arc::clone(link).run(resp, *node));
                }
            }
            self.reset_targets_of_silent_nodes(resp);
            tokio::select! {
                biased;
                () = sleep(TICK) => {}
                Some(()) = links.next() => {}
            }
        }
    }

    fn reset_targets_of_silent_nodes(&self, resp: &Resp) {
        self.incoming.lock().retain(|_, incoming| {
            if now() < incoming.reset_at {
                return true;
            }
            incoming.reset_at = now() + SILENCE_MAX;
            for target in incoming.targets.iter().filter_map(|id| resp.clients.find(*id)) {
                target.invalidations.push_everything();
            }
            incoming.heard_at.elapsed() < FORGET_AFTER
        });
    }
}

impl RemoteRedirect {
    /// Whether the tracker's options still name the proxy.
    fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.proxy) > 1
    }
}

impl RedirectLink {
    /// Never returns.
    async fn run(self: Arc<Self>, resp: &Resp, node: NodeId) {
        let mut heartbeat_at = now();
        let mut failing_since: Option<Instant> = None;
        // The other node may know targets, so it must hear that none is left.
        let mut has_targets = true;
        loop {
            let is_complete = now() >= heartbeat_at;
            if is_complete {
                heartbeat_at = now() + TICK;
            }
            let due = self.take_due(is_complete);
            let ends_last = is_complete && std::mem::take(&mut has_targets);
            has_targets |= !due.is_empty();
            let sent = match !due.is_empty() || ends_last {
                true => send(resp, node, due, is_complete).await,
                false => Ok(()),
            };
            if let Err(error) = sent {
                // A single failure may come from a stall of this process.
                if failing_since.get_or_insert_with(now).elapsed() >= SILENCE_MAX {
                    self.close_trackers(&error);
                }
                sleep_until(heartbeat_at).await;
                continue;
            }
            failing_since = None;
            // A time-out means that the next heartbeat is due.
            let _ = timeout_at(heartbeat_at, self.signal.0.notified()).await;
        }
    }

    /// Takes the invalidations for one frame. A heartbeat also has the targets without any.
    fn take_due(&self, is_heartbeat: bool) -> Vec<(Arc<RemoteRedirect>, TargetInvalidations)> {
        let mut redirects = self.redirects.lock();
        redirects.retain(|it| it.is_in_use() || it.proxy.invalidations.has_any());
        let (mut due, mut bytes, mut first_deferred) = (Vec::new(), 0, None);
        for (at, redirect) in redirects.iter().enumerate() {
            let proxy = &redirect.proxy;
            let mut target = TargetInvalidations { id: proxy.id, ..Default::default() };
            let has_any = proxy.invalidations.has_any();
            if proxy.closing.is_cancelled() {
                if has_any {
                    drop(proxy.invalidations.take());
                    redirect.tracker.report_broken_redirect(proxy.id);
                }
                continue;
            }
            if has_any && bytes < FRAME_KEY_BYTES {
                let batch = proxy.invalidations.take();
                bytes += batch.bytes();
                match batch.bytes() <= FRAME_KEY_BYTES {
                    true => (target.keys, target.is_everything) = batch.into_parts(),
                    false => target.is_everything = true,
                }
            } else if has_any {
                first_deferred.get_or_insert(at);
            }
            if has_any || is_heartbeat {
                due.push((Arc::clone(redirect), target));
            }
        }
        if let Some(at) = first_deferred {
            redirects.rotate_left(at);
            self.signal.0.notify_one();
        }
        due
    }

    /// The targets may still be connected, so their caches would stay stale. RESP2 has no message for that.
    fn close_trackers(&self, error: &transport::Error) {
        let mut closed = 0;
        for redirect in self.redirects.lock().iter() {
            if redirect.is_in_use() && !redirect.proxy.closing.is_cancelled() {
                redirect.tracker.drain();
                closed += 1;
            }
            redirect.proxy.closing.cancel();
        }
        if closed > 0 {
            tracing::info!(closed, %error, "closed clients whose invalidations cannot be redirected");
        }
    }
}

/// Sends one frame. The next `take_due` finds what did not arrive.
async fn send(
    resp: &Resp,
    node: NodeId,
    due: Vec<(Arc<RemoteRedirect>, TargetInvalidations)>,
    is_complete: bool,
) -> Result<(), transport::Error> {
    let (mut redirects, mut targets) = (Vec::new(), Vec::new());
    for (redirect, target) in due {
        redirects.push((redirect, target.is_everything || !target.keys.is_empty()));
        targets.push(target);
    }
    let request = ClientsRequest::Invalidate(InvalidateRequest { targets, is_complete });
    let answer = peers::ask(resp, node, request, now() + SILENCE_MAX).await;
    let gone = BTreeSet::from_iter(answer.iter().flat_map(|answer| answer.gone.iter().copied()));
    for (redirect, had_any) in redirects {
        let (proxy, is_gone) = (&redirect.proxy, gone.contains(&redirect.proxy.id));
        if is_gone {
            proxy.closing.cancel();
        }
        if answer.is_err() || (is_gone && had_any) {
            proxy.invalidations.push_everything();
        }
    }
    answer.map(drop)
}
