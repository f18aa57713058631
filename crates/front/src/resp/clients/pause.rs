//! `CLIENT PAUSE`: blocks all commands, or all writes, of this node's Redis clients.
//!
//! A node obeys its own pause and the cluster's. Nodes exchange the cluster's pause, and keep the highest version.
//!
//! Paused nodes repeat their version (`peers.rs`). So a node that was away learns of a pause or of its end, and a late
//! frame brings no pause back.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::watch;
use raftcache_core::codec::resp::parse::Parsed;
use raftcache_core::redis::command_table;
use raftcache_core::redis::row::{Row, Run};
use raftcache_core::redis::server::ServerCommand;
use raftcache_core::text::units::time::millis;
use raftcache_core::types::Error;
use raftcache_core::types::script::ScriptSha;
use raftcache_script::declares_no_writes;
use raftcache_service::Execute;

use super::peer_frame::ClusterPause;
use crate::resp::session::Session;

/// Caps a pause, so that its end is a valid `Instant`.
const LONGEST: Duration = Duration::from_secs(100 * 365 * 24 * 3_600);
/// For reading the flags of stored code at the controller.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Paused {
    until: Instant,
    /// Reads are paused too.
    all: bool,
}

/// Adds a pause to the one `before`. Overlapping pauses merge into the later end and the wider scope.
fn merged(before: Option<Paused>, length: Duration, all: bool) -> Paused {
    let until = now() + length.min(LONGEST);
    match before {
        Some(before) => Paused { until: until.max(before.until), all: all || before.all },
        None => Paused { until, all },
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Pauses {
    of_node: Option<Paused>,
    of_cluster: Option<Paused>,
    /// Of `of_cluster`. The high half counts its changes. The low half is random, so that two changes never tie.
    version: u64,
}

#[derive(Clone, Copy, Debug)]
pub(in crate::resp) enum PauseChange {
    Begin { length: Duration, all: bool },
    End,
}

#[derive(Debug, Default)]
pub(in crate::resp) struct Pause {
    paused: watch::Sender<Pauses>,
    /// Whether a pause may be active; saves each batch of commands a lock. Changed under the lock of `paused`.
    any: AtomicBool,
    waiting: AtomicUsize,
}

/// A client that waits: shown as blocked and counted, until dropped.
struct Waiting<'a> {
    count: &'a AtomicUsize,
    session: &'a Session,
}

impl<'a> Waiting<'a> {
    fn new(count: &'a AtomicUsize, session: &'a Session, command: &'static str) -> Self {
        session.registration.client.update(|state| {
            state.blocked = true;
            state.last_command = command;
        });
        count.fetch_add(1, Ordering::Relaxed);
        Waiting { count, session }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.session.registration.client.update(|state| state.blocked = false);
        self.count.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Pause {
    /// Clears the expired pauses, and makes a change. Returns the new state.
    fn update(&self, change: impl FnOnce(&mut Pauses)) -> Pauses {
        let mut after = Pauses::default();
        self.paused.send_if_modified(|pauses| {
            for paused in [&mut pauses.of_node, &mut pauses.of_cluster] {
                paused.take_if(|paused| paused.until <= now());
            }
            // Waiters have their own timers, so an expiry wakes none.
            let before = *pauses;
            change(pauses);
            after = *pauses;
            self.any.store(after.of_node.or(after.of_cluster).is_some(), Ordering::Relaxed);
            after != before
        });
        after
    }

    /// Starts a pause of this node alone.
    pub(in crate::resp) fn begin(&self, length: Duration, all: bool) {
        self.update(|pauses| pauses.of_node = Some(merged(pauses.of_node, length, all)));
    }

    /// Ends the pause of this node alone.
    pub(in crate::resp) fn end(&self) {
        self.update(|pauses| pauses.of_node = None);
    }

    /// Changes the cluster's pause at this node. Returns the new version.
    pub(in crate::resp) fn change_cluster(&self, change: PauseChange) -> u64 {
        let changed = self.update(|pauses| {
            pauses.of_cluster = match change {
                PauseChange::Begin { length, all } => Some(merged(pauses.of_cluster, length, all)),
                PauseChange::End => None,
            };
            pauses.version =
                (((pauses.version >> 32) + 1) << 32) | u64::from(rand::random::<u32>());
        });
        changed.version
    }

    pub(in crate::resp) fn has_version(&self, version: u64) -> bool {
        self.paused.borrow().version == version
    }

    pub(super) fn of_cluster(&self) -> ClusterPause {
        let Pauses { of_cluster, version, .. } = self.update(|_| {});
        // Rounded up, so that no node ends the pause early.
        let left_ms = |paused: Paused| millis(paused.until.saturating_duration_since(now())) + 1;
        let all = of_cluster.is_some_and(|paused| paused.all);
        ClusterPause { version, left_ms: of_cluster.map_or(0, left_ms), all }
    }

    /// Takes another node's view of the cluster's pause if that is newer. Returns the view that holds.
    pub(super) fn adopt(
        &self,
        ClusterPause { version, left_ms, all }: ClusterPause,
    ) -> ClusterPause {
        self.update(|pauses| {
            if version > pauses.version {
                let length = Duration::from_millis(left_ms);
                pauses.of_cluster = (left_ms > 0).then(|| merged(None, length, all));
                pauses.version = version;
            }
        });
        self.of_cluster()
    }

    /// Whether a pause may be active. The commands of a batch are then checked one by one.
    #[inline]
    pub(in crate::resp) fn is_on(&self) -> bool {
        self.any.load(Ordering::Relaxed)
    }

    /// Clients that wait.
    pub(in crate::resp) fn waiting(&self) -> usize {
        self.waiting.load(Ordering::Relaxed)
    }

    /// Waits until no pause blocks `request`.
    pub(in crate::resp) async fn pass(
        &self,
        service: &dyn Execute,
        session: &Session,
        request: &Parsed,
    ) {
        if !self.is_on() {
            return;
        }
        // A malformed command is refused in any case.
        let Parsed::Arguments(args) = request else { return };
        let Some(Ok(row)) = command_table::resolve(args) else { return };
        if row.name == "client|unpause" {
            return;
        }
        let writes = Box::pin(runs_write(service, session, row, args)).await;
        if self.holds_until(writes).is_some() {
            let _waiting = Waiting::new(&self.waiting, session, row.name);
            self.ended(writes).await;
        }
    }

    /// The end of the pause that blocks a write, or a read, now.
    pub(in crate::resp) fn holds_until(&self, writes: bool) -> Option<Instant> {
        if !self.is_on() {
            return None;
        }
        let Pauses { of_node, of_cluster, .. } = self.update(|_| {});
        let holding = of_node.into_iter().chain(of_cluster).filter(|paused| paused.all || writes);
        holding.map(|paused| paused.until).max()
    }

    /// Waits until no pause blocks a write, or a read.
    pub(in crate::resp) async fn ended(&self, writes: bool) {
        let mut paused = self.paused.subscribe();
        while let Some(until) = self.holds_until(writes) {
            // Another pause, its end, or the end of this one. The sender lives as long as the node.
            let _ = tokio::time::timeout_at(until, paused.changed()).await;
        }
    }
}

/// Whether a command, or one that an `EXEC` would run, may write.
async fn runs_write(service: &dyn Execute, session: &Session, row: &Row, args: &[Bytes]) -> bool {
    let deadline = now() + LOOKUP_TIMEOUT;
    let Some(queue) = session.queue.as_ref().filter(|_| row.name == "exec") else {
        return may_write(service, row, args, deadline).await;
    };
    for (row, args) in &queue.requests {
        if may_write(service, row, args, deadline).await {
            return true;
        }
    }
    false
}

/// Whether a command writes, publishes, or runs code without the flag `no-writes`.
async fn may_write(service: &dyn Execute, row: &Row, args: &[Bytes], deadline: Instant) -> bool {
    if !row.runs_writing_script() {
        return row.writes || matches!(row.run, Run::Server(ServerCommand::Publish(_)));
    }
    let found = has_no_writes_flag(service, row, &args[1], deadline).await;
    !found
        .inspect_err(|error| tracing::debug!(%error, "a script with unknown flags is paused"))
        .unwrap_or(false)
}

/// `code` is the text, the digest or the name that the command takes. As in Redis, unknown code lacks the flag.
async fn has_no_writes_flag(
    service: &dyn Execute,
    row: &Row,
    code: &[u8],
    deadline: Instant,
) -> Result<bool, Error> {
    match row.name {
        "eval" => Ok(declares_no_writes(code)),
        "evalsha" => {
            let Some(sha) = ScriptSha::parse(code) else { return Ok(false) };
            let source = service.find_script(sha, deadline).await?;
            Ok(source.is_some_and(|source| declares_no_writes(&source.text)))
        }
        _ => {
            let libraries = service.libraries(deadline).await?;
            Ok(libraries.function(code).is_some_and(|function| function.info.is_read_only()))
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::FrontLimits;
    use crate::resp::tests::{front, session};

    fn request(line: &'static str) -> Parsed {
        Parsed::Arguments(line.split(' ').map(|word| word.as_bytes().into()).collect())
    }

    #[tokio::test(start_paused = true)]
    async fn the_newest_pause_of_the_cluster_holds_beside_that_of_the_node() {
        let (one, other, second) = (Pause::default(), Pause::default(), Duration::from_secs(1));
        one.change_cluster(PauseChange::Begin { length: 9 * second, all: false });
        let begun = one.of_cluster();
        other.adopt(begun);
        let until = other.holds_until(true).unwrap();
        assert!(until >= now() + 9 * second && other.holds_until(false).is_none());
        tokio::time::advance(second).await;
        other.adopt(begun);
        assert_eq!(other.holds_until(true), Some(until), "a repeat does not lengthen it");

        other.begin(second, true);
        let version = other.change_cluster(PauseChange::End);
        one.adopt(other.adopt(begun));
        assert!(one.has_version(version) && !one.is_on(), "a late frame brings no pause back");
        assert_eq!(other.holds_until(true), Some(now() + second));
    }

    #[tokio::test(start_paused = true)]
    async fn clients_wait_for_the_later_end_and_some_do_not_wait() {
        let (resp, _) = front(FrontLimits::default());
        let (session, pause) = (session(&resp), &resp.clients.pause);
        let (get, set) = (request("GET k"), request("SET k v"));
        let service = &*resp.front.service;
        let began = now();
        pause.pass(service, &session, &set).await;
        pause.begin(Duration::from_millis(400), false);
        pause.begin(Duration::from_millis(100), false);
        assert!(pause.pass(service, &session, &get).now_or_never().is_some(), "it does not write");
        assert!(
            pause.pass(service, &session, &request("SET k")).now_or_never().is_some(),
            "it is refused"
        );
        pause.pass(service, &session, &set).await;
        assert_eq!(now() - began, Duration::from_millis(400));
        assert!(!pause.is_on(), "it ran out: commands go together again");

        pause.begin(Duration::MAX, true);
        assert!(pause.pass(service, &session, &get).now_or_never().is_none());
        let unpause = request("CLIENT UNPAUSE");
        assert!(
            pause.pass(service, &session, &unpause).now_or_never().is_some(),
            "it ends the pause"
        );
        let mut waits = Box::pin(pause.pass(service, &session, &get));
        assert!(futures_util::poll!(waits.as_mut()).is_pending());
        assert_eq!(pause.waiting(), 1);
        let line = session.registration.client.line();
        assert!(line.contains(" flags=b ") && line.contains(" cmd=get "), "{line}");
        pause.end();
        waits.await;
        assert_eq!(pause.waiting(), 0);
        assert!(session.registration.client.line().contains(" flags=N "));
        assert_eq!(now() - began, Duration::from_millis(400));
    }
}
