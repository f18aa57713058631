//! The registry of connected clients, behind `CLIENT LIST`, `CLIENT KILL` and `INFO`.
//!
//! `filter.rs` selects the clients to list or kill, and `pause.rs` has `CLIENT PAUSE`. `survey.rs` adds clients up,
//! and `line.rs` describes one. `departure.rs` closes them when the node stops, and `idle_timer.rs` finds the idle ones.
//! `efforts.rs` passes their counts on.
//!
//! An id of `ids.rs` names a client in the whole cluster. `peers.rs` reaches the clients of other nodes with the frames of
//! `peer_frame.rs`, and `remote_redirects.rs` sends them invalidations.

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
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use raftcache_base::auth::{Authenticator, Credentials, DEFAULT_USER, User};
use raftcache_base::caller::presence::ClientPresence;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::acl::Access;
use raftcache_core::codec::resp::encode::Protocol;
use raftcache_core::text::units::time::millis;
use raftcache_core::types::{Database, NodeId, RespValue};
use tokio::sync::{Semaphore, oneshot};
use tokio_util::sync::CancellationToken;

use self::idle_timer::IdleTimer;
use self::ids::ClientIds;
use self::pause::Pause;
use self::peer_frame::UnblockRequest;
use self::peers::ClientPeers;
use self::survey::{ClientTraffic, DepartedClients};
use super::invalidations::Invalidations;
use super::monitors::Monitors;
use super::statistics::rate::Rate;
use super::statistics::samples::InfoSamples;
use super::statistics::usage::Usage;
use super::statistics::{ErrorCounts, InfoStatistics, InfoTotals};
use crate::front_end::NamedClient;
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

#[derive(Clone, Copy, Debug)]
pub(super) struct Endpoints {
    pub(super) peer: SocketAddr,
    /// `None` if the connection was gone before it could be asked.
    pub(super) local: Option<SocketAddr>,
    /// File descriptor.
    pub(super) fd: i32,
}

#[derive(Debug)]
pub(super) struct Client {
    pub(super) id: u64,
    endpoints: Endpoints,
    /// Set for a client of the Unix socket.
    unix_socket: Option<Arc<SocketFile>>,
    since: Instant,
    /// Milliseconds from `since` to its last command.
    active_ms: AtomicU64,
    /// The time that the requests of its current batch have run. Only the connection uses it.
    ran_ns: AtomicU64,
    /// Cancelled by `CLIENT KILL`, when the node stops, and when the connection has ended.
    pub(super) closing: CancellationToken,
    /// Set by the connection's `Wire`.
    pub(super) presence: OnceLock<Arc<ClientPresence>>,
    pub(super) invalidations: Invalidations,
    pub(super) traffic: ClientTraffic,
    pub(super) idle_timer: IdleTimer,
    /// parking_lot: held for a copy, never across an await.
    state: Mutex<ClientState>,
    /// Takes the reply of `CLIENT UNBLOCK` while the client waits in a blocking command. parking_lot: as `state`.
    unblock: Mutex<Option<oneshot::Sender<RespValue>>>,
}

/// One wait of a blocking command, as other clients see it.
pub(super) struct BlockedClient {
    client: Arc<Client>,
    reply: Option<oneshot::Receiver<RespValue>>,
}

impl BlockedClient {
    pub(super) fn new(client: &Arc<Client>) -> Self {
        BlockedClient { client: Arc::clone(client), reply: None }
    }

    /// From now on the client counts as blocked, and can be unblocked.
    pub(super) fn show(&mut self) {
        if self.reply.is_none() {
            let (sender, receiver) = oneshot::channel();
            (*self.client.unblock.lock(), self.reply) = (Some(sender), Some(receiver));
        }
    }

    /// The reply that `CLIENT UNBLOCK` chose. Only `end` may follow it.
    pub(super) async fn unblocked(&mut self) -> RespValue {
        match &mut self.reply {
            Some(reply) => reply.await.expect("only `end` drops the sender unused"),
            None => std::future::pending().await,
        }
    }

    /// Returns the reply of a `CLIENT UNBLOCK` that `unblocked` has not returned.
    pub(super) fn end(self) -> Option<RespValue> {
        self.client.unblock.lock().take();
        self.reply?.try_recv().ok()
    }
}

/// The sizes of a connection's buffers as last reported, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct BufferSizes {
    /// Read and not yet parsed.
    pub(super) input: usize,
    /// Free capacity of the input buffer.
    pub(super) input_free: usize,
    /// Arguments of a partly read command.
    pub(super) arguments: usize,
    /// Commands that wait for `EXEC`.
    pub(super) queued: usize,
    /// Replies not yet written.
    pub(super) output: usize,
    /// Capacity of the output buffer.
    pub(super) output_capacity: usize,
}

impl BufferSizes {
    /// The memory of a client with these buffers.
    fn client_bytes(self) -> usize {
        let BufferSizes { input, input_free, arguments, queued, output_capacity, .. } = self;
        size_of::<Client>() + input + input_free + arguments + queued + output_capacity
    }
}

/// `CLIENT TRACKING`, as other commands report it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TrackingState {
    /// `None` if tracking is off; 0 without `REDIRECT`.
    pub(super) redirect: Option<u64>,
    pub(super) is_broadcast: bool,
    pub(super) has_broken_redirect: bool,
}

impl TrackingState {
    pub(super) fn redirect_id(self) -> i64 {
        self.redirect.map_or(-1, u64::cast_signed)
    }
}

/// The state of a client that `CLIENT LIST` and `INFO` report.
#[derive(Clone, Debug, Default)]
pub(super) struct ClientState {
    pub(super) name: String,
    /// `None` before the client has authenticated.
    pub(super) user: Option<Arc<User>>,
    /// The connection is closed once these prove no user.
    pub(super) credentials: Option<Credentials>,
    /// It is being closed, but gets the replies to its running commands first.
    pub(super) is_draining: bool,
    /// Since it was last idle, it has sent more than one read or one short batch takes.
    pub(super) is_in_long_pipeline: bool,
    /// It has sent `INFO`, so it may remember the node's role.
    pub(super) has_read_info: bool,
    pub(super) library: String,
    pub(super) library_version: String,
    pub(super) protocol: Protocol,
    pub(super) database: Database,
    pub(super) readonly: bool,
    /// Blocked by `CLIENT PAUSE`.
    pub(super) blocked: bool,
    /// Their number, by `ChannelKind`.
    pub(super) subscriptions: [usize; 3],
    pub(super) tracking: TrackingState,
    /// Set by `CLIENT NO-EVICT ON`.
    pub(super) no_evict: bool,
    pub(super) no_touch: bool,
    pub(super) is_monitor: bool,
    /// Set by `CLIENT CAPA redirect`.
    pub(super) understands_redirect: bool,
    /// Commands queued behind `MULTI`; `None` outside of it.
    pub(super) queued: Option<usize>,
    /// Keys under `WATCH`.
    pub(super) watched: usize,
    /// Empty before the first command, and after an unknown one.
    pub(super) last_command: &'static str,
    pub(super) usage: Usage,
    /// The calls that have moved from `usage` to the node's.
    reset_calls: u64,
    buffers: BufferSizes,
    /// The peak of `BufferSizes::output`.
    output_peak: usize,
}

/// Keeps a client in the registry until dropped.
#[derive(Debug)]
pub(super) struct Registration {
    clients: Arc<Clients>,
    pub(super) client: Arc<Client>,
    /// Milliseconds from `Clients::started` to `Client::since`.
    since_ms: u64,
}

/// The `TYPE` of `CLIENT LIST` and `CLIENT KILL`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ClientType {
    Normal,
    PubSub,
    /// No client has it: no node replicates over this protocol.
    Replication,
}

/// A request that runs for less shares its time with the other commands of its batch, which needs no lock.
const OWN_RUN_NS_MIN: u64 = 100_000;

impl NamedClient for Client {
    fn name(&self) -> String {
        self.state.lock().name.clone()
    }

    fn on_ran(&self, command: Option<&'static str>, ns: u64) {
        // The commands in these two share the time.
        if ns >= OWN_RUN_NS_MIN
            && let Some(command) = command.filter(|name| !matches!(*name, "pipeline" | "exec"))
        {
            return self.update(|state| state.usage.on_long_run(command, ns));
        }
        self.ran_ns
            .store(self.ran_ns.load(Ordering::Relaxed).saturating_add(ns), Ordering::Relaxed);
    }
}

impl ClientState {
    pub(super) fn kind(&self) -> ClientType {
        if self.subscriptions == [0; 3] { ClientType::Normal } else { ClientType::PubSub }
    }

    pub(super) fn user_name(&self) -> &str {
        self.user.as_deref().map_or(DEFAULT_USER, User::name)
    }

    fn hold(&mut self, buffers: BufferSizes) {
        self.buffers = buffers;
        self.output_peak = self.output_peak.max(buffers.output);
    }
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

impl Client {
    fn new(
        id: u64,
        endpoints: Endpoints,
        unix_socket: Option<Arc<SocketFile>>,
        closing: CancellationToken,
    ) -> Self {
        Client {
            id,
            endpoints,
            unix_socket,
            since: now(),
            active_ms: AtomicU64::new(0),
            ran_ns: AtomicU64::new(0),
            closing,
            presence: OnceLock::new(),
            invalidations: Invalidations::default(),
            traffic: ClientTraffic::default(),
            idle_timer: IdleTimer::default(),
            state: Mutex::default(),
            unblock: Mutex::default(),
        }
    }

    /// A client without a connection at this node.
    pub(super) fn unlisted(id: u64) -> Self {
        let endpoints = Endpoints { peer: (Ipv4Addr::UNSPECIFIED, 0).into(), local: None, fd: -1 };
        Client::new(id, endpoints, None, CancellationToken::new())
    }

    /// Closes the connection after the replies to its running commands.
    fn drain(&self) {
        self.update(|state| state.is_draining = true);
        self.closing.cancel();
    }

    /// An invalidation was due for the closed connection `target`.
    pub(super) fn report_broken_redirect(&self, target: u64) {
        let mut state = self.state.lock();
        if state.tracking.redirect == Some(target) {
            state.tracking.has_broken_redirect = true;
            self.invalidations.push_broken_redirect(target);
        }
    }

    /// The time that its requests have run since the last call.
    #[inline]
    pub(super) fn take_ran_ns(&self) -> u64 {
        self.ran_ns.swap(0, Ordering::Relaxed)
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.endpoints.peer
    }

    pub(super) fn is_at_port(&self, port: u16) -> bool {
        self.endpoints.local.is_some_and(|local| local.port() == port)
    }

    /// The fields `addr` and `laddr` of `CLIENT LIST`.
    pub(super) fn listed_addresses(&self) -> [String; 2] {
        [Some(self.endpoints.peer), self.endpoints.local].map(|address| match &self.unix_socket {
            Some(file) => file.client_address(),
            None => address.map(|address| address.to_string()).unwrap_or_default(),
        })
    }

    /// The client's address in the lines of `MONITOR`.
    pub(super) fn monitored_address(&self) -> String {
        match &self.unix_socket {
            Some(file) => format!("unix:{}", file.path.display()),
            None => self.endpoints.peer.to_string(),
        }
    }

    pub(super) fn age_ms(&self) -> u64 {
        millis(now() - self.since)
    }

    pub(super) fn idle_ms(&self) -> u64 {
        self.age_ms().saturating_sub(self.active_ms.load(Ordering::Relaxed))
    }

    /// The user as of the last command.
    pub(super) fn user(&self) -> Option<Arc<User>> {
        self.state.lock().user.clone()
    }

    /// The user of the last command, with the rules that it has now.
    pub(super) fn current_user(&self, auth: &Authenticator) -> Option<Arc<User>> {
        auth.user(self.user()?.name().as_bytes())
    }

    /// Whether the client may learn that this key has changed.
    pub(super) fn may_read(&self, auth: &Authenticator, key: &[u8]) -> bool {
        !auth.has_users()
            || self.current_user(auth).is_some_and(|user| user.rights().has_key(key, Access::READ))
    }

    /// The protocol, and whether the client is a subscriber.
    pub(super) fn push_mode(&self) -> (Protocol, bool) {
        let state = self.state.lock();
        (state.protocol, state.kind() == ClientType::PubSub)
    }

    fn is_waiting(&self) -> bool {
        self.unblock.lock().is_some()
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut ClientState)) {
        change(&mut self.state.lock());
    }

    pub(super) fn inspect<T>(&self, read: impl FnOnce(&ClientState) -> T) -> T {
        read(&self.state.lock())
    }

    pub(super) fn state(&self) -> ClientState {
        self.state.lock().clone()
    }

    pub(super) fn set_buffers(&self, buffers: BufferSizes) {
        self.update(|state| state.hold(buffers));
    }

    /// Records the reply bytes that the client must read before its connection continues.
    pub(super) fn set_output_bytes(&self, output: usize) {
        self.update(|state| {
            let output_capacity = state.buffers.output_capacity.max(output);
            state.hold(BufferSizes { output, output_capacity, ..state.buffers });
        });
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
