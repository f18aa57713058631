//! One client, as its connection and other clients see it.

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
use raftcache_core::types::{Database, RespValue};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::idle_timer::IdleTimer;
use super::survey::ClientTraffic;
use crate::front_end::NamedClient;
use crate::resp::invalidations::Invalidations;
use crate::resp::statistics::usage::Usage;
use crate::socket::unix_socket::SocketFile;

#[derive(Clone, Copy, Debug)]
pub(in crate::resp) struct Endpoints {
    pub(in crate::resp) peer: SocketAddr,
    /// `None` if the connection was gone before it could be asked.
    pub(in crate::resp) local: Option<SocketAddr>,
    /// File descriptor.
    pub(in crate::resp) fd: i32,
}

#[derive(Debug)]
pub(in crate::resp) struct Client {
    pub(in crate::resp) id: u64,
    pub(super) endpoints: Endpoints,
    /// Set for a client of the Unix socket.
    pub(super) unix_socket: Option<Arc<SocketFile>>,
    pub(super) since: Instant,
    /// Milliseconds from `since` to its last command.
    pub(super) active_ms: AtomicU64,
    /// The time that the requests of its current batch have run. Only the connection uses it.
    ran_ns: AtomicU64,
    /// Cancelled by `CLIENT KILL`, when the node stops, and when the connection has ended.
    pub(in crate::resp) closing: CancellationToken,
    /// Set by the connection's `Wire`.
    pub(in crate::resp) presence: OnceLock<Arc<ClientPresence>>,
    pub(in crate::resp) invalidations: Invalidations,
    pub(in crate::resp) traffic: ClientTraffic,
    pub(in crate::resp) idle_timer: IdleTimer,
    /// parking_lot: held for a copy, never across an await.
    pub(super) state: Mutex<ClientState>,
    /// Takes the reply of `CLIENT UNBLOCK` while the client waits in a blocking command. parking_lot: as `state`.
    pub(super) unblock: Mutex<Option<oneshot::Sender<RespValue>>>,
}

/// One wait of a blocking command, as other clients see it.
pub(in crate::resp) struct BlockedClient {
    client: Arc<Client>,
    reply: Option<oneshot::Receiver<RespValue>>,
}

impl BlockedClient {
    pub(in crate::resp) fn new(client: &Arc<Client>) -> Self {
        BlockedClient { client: Arc::clone(client), reply: None }
    }

    /// From now on the client counts as blocked, and can be unblocked.
    pub(in crate::resp) fn show(&mut self) {
        if self.reply.is_none() {
            let (sender, receiver) = oneshot::channel();
            (*self.client.unblock.lock(), self.reply) = (Some(sender), Some(receiver));
        }
    }

    /// The reply that `CLIENT UNBLOCK` chose. Only `end` may follow it.
    pub(in crate::resp) async fn unblocked(&mut self) -> RespValue {
        match &mut self.reply {
            Some(reply) => reply.await.expect("only `end` drops the sender unused"),
            None => std::future::pending().await,
        }
    }

    /// Returns the reply of a `CLIENT UNBLOCK` that `unblocked` has not returned.
    pub(in crate::resp) fn end(self) -> Option<RespValue> {
        self.client.unblock.lock().take();
        self.reply?.try_recv().ok()
    }
}

/// The sizes of a connection's buffers as last reported, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(in crate::resp) struct BufferSizes {
    /// Read and not yet parsed.
    pub(in crate::resp) input: usize,
    /// Free capacity of the input buffer.
    pub(in crate::resp) input_free: usize,
    /// Arguments of a partly read command.
    pub(in crate::resp) arguments: usize,
    /// Commands that wait for `EXEC`.
    pub(in crate::resp) queued: usize,
    /// Replies not yet written.
    pub(in crate::resp) output: usize,
    /// Capacity of the output buffer.
    pub(in crate::resp) output_capacity: usize,
}

impl BufferSizes {
    /// The memory of a client with these buffers.
    pub(super) fn client_bytes(self) -> usize {
        let BufferSizes { input, input_free, arguments, queued, output_capacity, .. } = self;
        size_of::<Client>() + input + input_free + arguments + queued + output_capacity
    }
}

/// `CLIENT TRACKING`, as other commands report it.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::resp) struct TrackingState {
    /// `None` if tracking is off; 0 without `REDIRECT`.
    pub(in crate::resp) redirect: Option<u64>,
    pub(in crate::resp) is_broadcast: bool,
    pub(in crate::resp) has_broken_redirect: bool,
}

impl TrackingState {
    pub(in crate::resp) fn redirect_id(self) -> i64 {
        self.redirect.map_or(-1, u64::cast_signed)
    }
}

/// The state of a client that `CLIENT LIST` and `INFO` report.
#[derive(Clone, Debug, Default)]
pub(in crate::resp) struct ClientState {
    pub(in crate::resp) name: String,
    /// `None` before the client has authenticated.
    pub(in crate::resp) user: Option<Arc<User>>,
    /// The connection is closed once these prove no user.
    pub(in crate::resp) credentials: Option<Credentials>,
    /// It is being closed, but gets the replies to its running commands first.
    pub(in crate::resp) is_draining: bool,
    /// Since it was last idle, it has sent more than one read or one short batch takes.
    pub(in crate::resp) is_in_long_pipeline: bool,
    /// It has sent `INFO`, so it may remember the node's role.
    pub(in crate::resp) has_read_info: bool,
    pub(in crate::resp) library: String,
    pub(in crate::resp) library_version: String,
    pub(in crate::resp) protocol: Protocol,
    pub(in crate::resp) database: Database,
    pub(in crate::resp) readonly: bool,
    /// Blocked by `CLIENT PAUSE`.
    pub(in crate::resp) blocked: bool,
    /// Their number, by `ChannelKind`.
    pub(in crate::resp) subscriptions: [usize; 3],
    pub(in crate::resp) tracking: TrackingState,
    /// Set by `CLIENT NO-EVICT ON`.
    pub(in crate::resp) no_evict: bool,
    pub(in crate::resp) no_touch: bool,
    pub(in crate::resp) is_monitor: bool,
    /// Set by `CLIENT CAPA redirect`.
    pub(in crate::resp) understands_redirect: bool,
    /// Commands queued behind `MULTI`; `None` outside of it.
    pub(in crate::resp) queued: Option<usize>,
    /// Keys under `WATCH`.
    pub(in crate::resp) watched: usize,
    /// Empty before the first command, and after an unknown one.
    pub(in crate::resp) last_command: &'static str,
    pub(in crate::resp) usage: Usage,
    /// The calls that have moved from `usage` to the node's.
    pub(super) reset_calls: u64,
    pub(super) buffers: BufferSizes,
    /// The peak of `BufferSizes::output`.
    pub(super) output_peak: usize,
}

/// The `TYPE` of `CLIENT LIST` and `CLIENT KILL`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::resp) enum ClientType {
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
    pub(in crate::resp) fn kind(&self) -> ClientType {
        if self.subscriptions == [0; 3] { ClientType::Normal } else { ClientType::PubSub }
    }

    pub(in crate::resp) fn user_name(&self) -> &str {
        self.user.as_deref().map_or(DEFAULT_USER, User::name)
    }

    fn hold(&mut self, buffers: BufferSizes) {
        self.buffers = buffers;
        self.output_peak = self.output_peak.max(buffers.output);
    }
}

impl Client {
    pub(super) fn new(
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
    pub(in crate::resp) fn unlisted(id: u64) -> Self {
        let endpoints = Endpoints { peer: (Ipv4Addr::UNSPECIFIED, 0).into(), local: None, fd: -1 };
        Client::new(id, endpoints, None, CancellationToken::new())
    }

    /// Closes the connection after the replies to its running commands.
    pub(super) fn drain(&self) {
        self.update(|state| state.is_draining = true);
        self.closing.cancel();
    }

    /// An invalidation was due for the closed connection `target`.
    pub(in crate::resp) fn report_broken_redirect(&self, target: u64) {
        let mut state = self.state.lock();
        if state.tracking.redirect == Some(target) {
            state.tracking.has_broken_redirect = true;
            self.invalidations.push_broken_redirect(target);
        }
    }

    /// The time that its requests have run since the last call.
    #[inline]
    pub(in crate::resp) fn take_ran_ns(&self) -> u64 {
        self.ran_ns.swap(0, Ordering::Relaxed)
    }

    pub(in crate::resp) fn address(&self) -> SocketAddr {
        self.endpoints.peer
    }

    pub(in crate::resp) fn is_at_port(&self, port: u16) -> bool {
        self.endpoints.local.is_some_and(|local| local.port() == port)
    }

    /// The fields `addr` and `laddr` of `CLIENT LIST`.
    pub(in crate::resp) fn listed_addresses(&self) -> [String; 2] {
        [Some(self.endpoints.peer), self.endpoints.local].map(|address| match &self.unix_socket {
            Some(file) => file.client_address(),
            None => address.map(|address| address.to_string()).unwrap_or_default(),
        })
    }

    /// The client's address in the lines of `MONITOR`.
    pub(in crate::resp) fn monitored_address(&self) -> String {
        match &self.unix_socket {
            Some(file) => format!("unix:{}", file.path.display()),
            None => self.endpoints.peer.to_string(),
        }
    }

    pub(in crate::resp) fn age_ms(&self) -> u64 {
        millis(now() - self.since)
    }

    pub(in crate::resp) fn idle_ms(&self) -> u64 {
        self.age_ms().saturating_sub(self.active_ms.load(Ordering::Relaxed))
    }

    /// The user as of the last command.
    pub(in crate::resp) fn user(&self) -> Option<Arc<User>> {
        self.state.lock().user.clone()
    }

    /// The user of the last command, with the rules that it has now.
    pub(in crate::resp) fn current_user(&self, auth: &Authenticator) -> Option<Arc<User>> {
        auth.user(self.user()?.name().as_bytes())
    }

    /// Whether the client may learn that this key has changed.
    pub(in crate::resp) fn may_read(&self, auth: &Authenticator, key: &[u8]) -> bool {
        !auth.has_users()
            || self.current_user(auth).is_some_and(|user| user.rights().has_key(key, Access::READ))
    }

    /// The protocol, and whether the client is a subscriber.
    pub(in crate::resp) fn push_mode(&self) -> (Protocol, bool) {
        let state = self.state.lock();
        (state.protocol, state.kind() == ClientType::PubSub)
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.unblock.lock().is_some()
    }

    pub(in crate::resp) fn update(&self, change: impl FnOnce(&mut ClientState)) {
        change(&mut self.state.lock());
    }

    pub(in crate::resp) fn inspect<T>(&self, read: impl FnOnce(&ClientState) -> T) -> T {
        read(&self.state.lock())
    }

    pub(in crate::resp) fn state(&self) -> ClientState {
        self.state.lock().clone()
    }

    pub(in crate::resp) fn set_buffers(&self, buffers: BufferSizes) {
        self.update(|state| state.hold(buffers));
    }

    /// Records the reply bytes that the client must read before its connection continues.
    pub(in crate::resp) fn set_output_bytes(&self, output: usize) {
        self.update(|state| {
            let output_capacity = state.buffers.output_capacity.max(output);
            state.hold(BufferSizes { output, output_capacity, ..state.buffers });
        });
    }
}
