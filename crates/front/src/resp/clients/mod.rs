//! The registry of connected clients, behind `CLIENT LIST`, `CLIENT KILL` and `INFO`.
//!
//! `client.rs` has one client. `filter.rs` selects those to list or kill, and `pause.rs` has `CLIENT PAUSE`. `survey.rs` adds
//! clients up, and `line.rs` describes one. `departure.rs` closes them when the node stops, and `idle_timer.rs` finds
//! the idle ones. `efforts.rs` passes their counts on.
//!
//! An id of `ids.rs` names a client in the whole cluster. `peers.rs` reaches the clients of other nodes with the frames of
//! `peer_frame.rs`, and `remote_redirects.rs` sends them invalidations.

mod client;
pub(super) mod departure;
pub(super) mod efforts;
pub(super) mod filter;
mod idle_timer;
mod ids;
pub(super) mod line;
pub(super) mod pause;
pub(super) mod peer_frame;
pub(super) mod peers;
pub(super) mod remote_redirects;
mod revocation;
pub(super) mod survey;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::text::units::time::millis;
use raftcache_core::types::{NodeId, RespValue};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

pub(super) use self::client::{
    BlockedClient, BufferSizes, Client, ClientState, ClientType, Endpoints, TrackingState,
};
use self::ids::ClientIds;
use self::pause::Pause;
use self::peer_frame::UnblockRequest;
use self::peers::ClientPeers;
use self::survey::DepartedClients;
use super::monitors::Monitors;
use super::statistics::rate::Rate;
use super::statistics::samples::InfoSamples;
use super::statistics::usage::Usage;
use super::statistics::{ErrorCounts, InfoStatistics, InfoTotals};
use crate::socket::unix_socket::{SocketFile, UNIX_PEER};

/// The clients of one front end.
#[derive(Debug)]
pub(super) struct Clients {
    pub(super) ids: ClientIds,
    /// Set before the first client connects, for the data ports of a node.
    peers: OnceLock<Arc<ClientPeers>>,
    /// parking_lot: held while a list is written, never across an await.
    by_id: Mutex<BTreeMap<u64, Arc<Client>>>,
    /// The last reply of `TIME`, microseconds since the Unix epoch.
    pub(super) last_time_us: AtomicU64,
    /// Commands read since the start.
    pub(super) commands: AtomicU64,
    pub(super) rate: Rate,
    pub(super) pause: Pause,
    /// One permit, for a long read whose client has either given up or half-closed late.
    pub(super) doubtful_reads: Arc<Semaphore>,
    pub(super) monitors: Arc<Monitors>,
    /// parking_lot: held for one count or one report.
    pub(super) statistics: Mutex<InfoStatistics>,
    /// parking_lot: as `statistics`.
    pub(super) samples: Mutex<InfoSamples>,
    /// Statistics that clients have handed over. parking_lot: as `by_id`, and always locked before it, so that a
    /// disconnecting client is counted exactly once.
    departed: Mutex<DepartedClients>,
    started: Instant,
    /// The node's mode. A status takes too long for a command that follows every write, as `WAITAOF` does.
    pub(super) durability: OnceLock<String>,
    /// Set before the first client connects, if the node has one.
    pub(super) unix_socket: OnceLock<Arc<SocketFile>>,
    /// Forty hexadecimal digits, drawn at the start.
    pub(super) run_id: String,
}

/// Keeps a client in the registry until dropped.
#[derive(Debug)]
pub(super) struct Registration {
    clients: Arc<Clients>,
    pub(super) client: Arc<Client>,
    /// Milliseconds from `Clients::started` to `Client::since`.
    since_ms: u64,
}

impl Default for Clients {
    fn default() -> Self {
        let (high, low) = (rand::random::<u128>(), rand::random::<u32>());
        Clients {
            last_time_us: AtomicU64::new(0),
            ids: ClientIds::default(),
            peers: OnceLock::new(),
            by_id: Mutex::default(),
            commands: AtomicU64::new(0),
            rate: Rate::default(),
            pause: Pause::default(),
            doubtful_reads: Arc::new(Semaphore::new(1)),
            monitors: Arc::default(),
            statistics: Mutex::default(),
            samples: Mutex::default(),
            departed: Mutex::default(),
            started: now(),
            durability: OnceLock::new(),
            unix_socket: OnceLock::new(),
            run_id: format!("{high:032x}{low:08x}"),
        }
    }
}

impl Clients {
    pub(super) fn of_node(node: NodeId) -> Arc<Self> {
        Arc::new(Clients { ids: ClientIds::of_node(node), ..Clients::default() })
    }

    /// Registers a new client. `stop` is cancelled when the node stops.
    pub(super) fn add(
        self: &Arc<Self>,
        endpoints: Endpoints,
        stop: &CancellationToken,
    ) -> Registration {
        let id = self.ids.issue();
        let unix_socket = self.unix_socket.get().filter(|_| endpoints.peer == UNIX_PEER).cloned();
        let client = Arc::new(Client::new(id, endpoints, unix_socket, stop.child_token()));
        self.by_id.lock().insert(id, Arc::clone(&client));
        let since_ms = millis(client.since - self.started);
        Registration { clients: Arc::clone(self), client, since_ms }
    }

    pub(super) fn find(&self, id: u64) -> Option<Arc<Client>> {
        self.by_id.lock().get(&id).cloned()
    }

    pub(super) fn count(&self) -> usize {
        self.by_id.lock().len()
    }

    /// Connections accepted since the start.
    pub(super) fn total(&self) -> u64 {
        self.ids.issued()
    }

    /// Milliseconds since the front end was opened.
    pub(super) fn uptime_ms(&self) -> u64 {
        millis(now() - self.started)
    }

    /// The clients that match, except those that are being closed.
    fn matching(&self, filter: impl Fn(&Client) -> bool) -> Vec<Arc<Client>> {
        let clients = self.by_id.lock();
        let open = clients.values().filter(|client| !client.closing.is_cancelled());
        open.filter(|client| filter(client)).cloned().collect()
    }

    /// One line a client.
    pub(super) fn list(&self, filter: impl Fn(&Client) -> bool) -> String {
        self.matching(filter).iter().map(|client| client.render(true)).collect()
    }

    /// Closes the matching connections, except `own`. Returns their number, and whether `own` matches.
    pub(super) fn kill(&self, filter: impl Fn(&Client) -> bool, own: u64) -> (usize, bool) {
        let (own_client, others): (Vec<_>, Vec<_>) =
            self.matching(filter).into_iter().partition(|client| client.id == own);
        for client in &others {
            client.presence.get().inspect(|presence| presence.mark_left());
            client.closing.cancel();
        }
        (others.len(), !own_client.is_empty())
    }

    /// Closes the matching connections after the replies to their running commands. Returns their number.
    pub(super) fn drain(&self, filter: impl Fn(&Client) -> bool) -> usize {
        let clients = self.matching(filter);
        clients.iter().for_each(|client| client.drain());
        clients.len()
    }

    /// Drains the connections to a port, except those that have sent `READONLY`.
    pub(super) fn close_writers(&self, port: u16) -> usize {
        self.drain(|client| client.is_at_port(port) && !client.state.lock().readonly)
    }

    /// Clients that wait in a blocking command or for the end of a pause.
    pub(super) fn blocked(&self) -> usize {
        let waiting = self.by_id.lock().values().filter(|client| client.is_waiting()).count();
        waiting + self.pause.waiting()
    }

    /// Ends a client's blocking command. False if it does not wait, or its pop has begun.
    pub(super) fn unblock(&self, request: UnblockRequest) -> bool {
        let Some(client) = self.find(request.id) else { return false };
        let reply = match request.fails {
            true => RespValue::error("UNBLOCKED client unblocked via CLIENT UNBLOCK"),
            false => RespValue::NullArray,
        };
        // Sent under the lock, so that `BlockedClient::end` finds either the sender or the reply.
        let mut unblock = client.unblock.lock();
        unblock.take().is_some_and(|sender| sender.send(reply).is_ok())
    }

    /// `CONFIG RESETSTAT`.
    pub(super) fn reset_statistics(&self, totals_at_reset: InfoTotals) {
        *self.statistics.lock() = InfoStatistics { totals_at_reset, ..InfoStatistics::default() };
        self.rate.reset();
        let mut departed = self.departed.lock();
        self.by_id.lock().values().for_each(|client| departed.take_usage(client));
        departed.usage = Usage::default();
    }

    /// Command statistics of all clients since the start or the last reset.
    pub(super) fn usage(&self) -> Usage {
        let departed = self.departed.lock();
        let mut usage = departed.usage.clone();
        for client in self.by_id.lock().values() {
            usage.take(&mut client.state().usage);
        }
        usage
    }
}

impl Registration {
    /// Records that commands arrived `at` this time: resets the client's idle time, and feeds the rate.
    pub(super) fn received(&self, commands: usize, at: Instant) {
        let at_ms = millis(at - self.clients.started);
        self.client.active_ms.store(at_ms.saturating_sub(self.since_ms), Ordering::Relaxed);
        self.clients.rate.add(commands, at_ms);
    }

    /// Moves these counts to `INFO errorstats`.
    #[cold]
    pub(super) fn take_errors(&self, errors: &mut ErrorCounts) {
        self.clients.statistics.lock().errors.add(errors);
        *errors = ErrorCounts::default();
    }

    /// Moves the client's command statistics to those of the node. They take 240 bytes for each command.
    pub(super) fn hand_over_usage(&self) {
        self.clients.departed.lock().take_usage(&self.client);
        self.client.update(|state| state.usage = Usage::default());
    }

    /// Counts dispatched commands, and shows the last one in `CLIENT LIST`.
    pub(super) fn dispatched(&self, commands: u64, last: &'static str) {
        self.clients.commands.fetch_add(commands, Ordering::Relaxed);
        self.client.update(|state| state.last_command = last);
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.client.closing.cancel();
        let mut departed = self.clients.departed.lock();
        self.clients.by_id.lock().remove(&self.client.id);
        departed.add(&self.client);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoints(port: u16) -> Endpoints {
        let local = Some(([127, 0, 0, 1], 7001).into());
        Endpoints { peer: ([127, 0, 0, 1], port).into(), local, fd: 9 }
    }

    /// go-redis refuses a name that it does not know, redis-py misses those that it reads as numbers.
    #[tokio::test]
    async fn a_line_has_the_fields_of_redis_in_their_order() {
        let clients = Arc::<Clients>::default();
        let registration = clients.add(endpoints(1), &CancellationToken::new());
        let names = |line: &str| -> Vec<String> {
            let fields = line.trim_end().split(' ').map(|field| field.split_once('=').unwrap().0);
            fields.map(str::to_owned).collect()
        };
        let of_redis = "id addr laddr fd name age idle flags db sub psub ssub multi qbuf qbuf-free argv-mem \
                        multi-mem rbs rbp obl oll omem tot-mem events cmd user redir resp lib-name lib-ver";
        assert_eq!(names(&registration.client.line()), of_redis.split(' ').collect::<Vec<_>>());
        let unlisted = line::unlisted_client(None, "a b=c");
        assert_eq!(names(&unlisted), names(&registration.client.line()));
        assert!(unlisted.starts_with("id=0 addr=?:0 ") && unlisted.contains(" user=a?b?c "));
        registration.client.update(|state| state.library = "lib".to_owned());
        assert!(registration.client.line().ends_with(" resp=2 lib-name=lib lib-ver=\n"));
        assert!(
            registration.client.line().contains(" addr=127.0.0.1:1 laddr=127.0.0.1:7001 fd=9 ")
        );
        let line = registration.client.line();
        assert!(line.contains(" flags=N ") && line.contains(" cmd=NULL "), "{line}");
        registration.client.update(|state| {
            state.queued = Some(0);
            state.no_evict = true;
        });
        assert!(registration.client.line().contains(" flags=xe "));
    }

    #[tokio::test]
    async fn a_killed_client_is_gone_at_once() {
        let (clients, stop) = (Arc::<Clients>::default(), CancellationToken::new());
        let registration: Vec<Registration> =
            (1..=4).map(|port| clients.add(endpoints(port), &stop)).collect();
        let ids = || Vec::from_iter(clients.matching(|_| true).iter().map(|client| client.id));
        assert_eq!(ids(), [1, 2, 3, 4]);
        assert_eq!(clients.kill(|client| client.id <= 2, 2), (1, true));
        assert!(
            registration[0].client.closing.is_cancelled()
                && !registration[1].client.closing.is_cancelled()
        );
        assert_eq!(ids(), [2, 3, 4]);
        stop.cancel();
        assert!(registration[1].client.closing.is_cancelled());
    }

    #[tokio::test]
    async fn what_clients_called_is_known_when_they_have_left() {
        let (clients, stop) = (Arc::<Clients>::default(), CancellationToken::new());
        for port in 1..=3 {
            let registration = clients.add(endpoints(port), &stop);
            registration.client.update(|state| state.usage.of("get").calls += 1);
            assert_eq!(clients.usage().sorted()[0].1.calls, u64::from(port));
        }
        assert_eq!(clients.usage().sorted()[0].1.calls, 3);
    }
}
