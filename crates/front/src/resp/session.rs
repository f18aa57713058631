//! The state of one Redis connection: its modes, its transaction and its watches.
//!
//! This is not a session for request ids. RESP has none, so a client that reconnects cannot name an earlier
//! request. The node's own retries carry ids from its pool (`service::retries::request_ids`); an id per connection
//! would only add another limit.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::codec::resp::encode::Protocol;
use raftcache_core::redis::plan::Plan;
use raftcache_core::redis::row::{Row, Run};
use raftcache_core::redis::scripts::functions::QueuedFunctions;
use raftcache_core::redis::server::ServerCommand;
use raftcache_core::types::RespValue;
use raftcache_core::types::commands::fields::Limits;
use raftcache_core::types::script::ScriptSha;
use raftcache_core::types::{Database, RequestLimits, ShardId};
use raftcache_service::BatchPermit;

use super::budget::BufferOverdraft;
use super::clients::Registration;
use super::login::Login;
use super::master_scan::SlotsVersion;
use super::resp_options::Redirect;
use super::statistics::ErrorCounts;
use super::statistics::usage::BatchUsage;
use super::subscriptions::Subscriptions;
use super::tracking::Tracking;
use super::transaction::phases::QueueOrder;
use super::watched_keys::WatchedKeys;
use super::written_slots::WrittenSlots;
use crate::front_end::FrontEnd;

pub(super) struct Session {
    pub(super) registration: Registration,
    pub(super) login: Login,
    pub(super) protocol: Protocol,
    pub(super) database: Database,
    /// Reads may be answered by any replica, as old as the configuration allows.
    pub(super) readonly: bool,
    /// Set by `CLIENT NO-TOUCH ON`.
    pub(super) no_touch: bool,
    /// Set by `CLIENT NO-EVICT ON`.
    pub(super) no_evict: bool,
    /// From `resp.redirect`, or set by `CLIENT REDIRECT`.
    pub(super) redirect: Redirect,
    redirect_default: Redirect,
    /// The version at which the client last read the cluster's slot map.
    pub(super) slots_read: Option<SlotsVersion>,
    /// Between `MULTI` and `EXEC`.
    pub(super) queue: Option<MultiState>,
    pub(super) nested: Nested,
    /// Keys that must not change until `EXEC`.
    pub(super) watches: WatchedKeys,
    /// The running `EXEC` has changed libraries, so its failure is no longer a rejection.
    pub(super) has_changed_libraries: bool,
    /// The limits in force, which follow from `cluster_limits`.
    pub(super) limits: Limits,
    cluster_limits: RequestLimits,
    /// `None` without a subscription or `MONITOR`.
    pub(super) subscriptions: Option<Box<Subscriptions>>,
    /// `None` unless `CLIENT TRACKING` is on.
    pub(super) tracking: Option<Box<Tracking>>,
    pub(super) written: WrittenSlots,
    pub(super) replies: ReplyMode,
    /// Set by `QUIT`, and by a `CLIENT KILL` of this connection.
    pub(super) close_after_reply: bool,
    /// The output may hold the reply of a pop, and so the only copy of an element.
    pub(super) has_unsent_pop: bool,
    /// `Row::in_sequence` of `command`.
    pub(super) in_sequence: bool,
    /// The last script whose reply was too large for a sequence.
    pub(super) large_reply_script: Option<ScriptSha>,
    /// Most value-returning commands in one request. It doubles while their replies fit the budget.
    pub(super) value_replies_max: usize,
    /// The same for a batch with pops. It follows the size of their replies.
    pub(super) pop_replies_max: usize,
    /// Ends the batch after this command, because a pause may block the next.
    pub(super) yields: bool,
    /// The table name of the command dispatched last; empty if it was refused.
    pub(super) command: &'static str,
    /// Command statistics not yet published to the client registry.
    pub(super) usage: BatchUsage,
    /// Error replies since `publish_errors`.
    pub(super) errors: ErrorCounts,
    /// The last command as `CLIENT LIST` shows it: also one that was refused.
    pub(super) last_command: &'static str,
    pub(super) burst: Burst,
    /// Held while a batch runs, unless the batch is small. Drop it before a wait whose length a client decides.
    pub(super) batch_permit: Option<BatchPermit>,
    /// Held while the connection finishes a command that exceeds the shared buffers.
    pub(super) overdraft: Option<BufferOverdraft>,
}

/// What the current command is a part of. A part must not block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Nested {
    No,
    Transaction,
    Script,
}

/// What is looked up or counted once for commands that are dispatched without a wait between them.
#[derive(Default)]
pub(super) struct Burst {
    pub(super) commands: u64,
    pub(super) wall_ms: Option<u64>,
    /// Decides only about redirects. The service routes by its own.
    pub(super) table: Option<Arc<RoutingTable>>,
    /// Shards whose commands were found to need no redirect.
    pub(super) own_shards: Vec<ShardId>,
    /// One of the commands is a `LOCK.RELEASE`.
    pub(super) has_release: bool,
}

/// Small, because the sizes of the values are unknown at first.
const VALUE_REPLIES_INITIAL: usize = 32;
const POP_REPLIES_INITIAL: usize = 8;

/// Commands that wait for `EXEC`.
#[derive(Debug, Default)]
pub(super) struct MultiState {
    pub(super) requests: Vec<(&'static Row, Vec<Bytes>)>,
    /// Bytes that their arguments take.
    pub(super) bytes: usize,
    /// A command was refused, so `EXEC` will abort.
    pub(super) dirty: bool,
    pub(super) functions: QueuedFunctions,
    pub(super) order: QueueOrder,
    /// The node had no spare memory, and has dropped the commands.
    pub(super) is_abandoned: bool,
    pub(super) plans: QueuedPlans,
}

impl MultiState {
    /// The rows of the queued commands, in order.
    pub(super) fn rows(&self) -> impl Iterator<Item = &'static Row> {
        self.requests.iter().map(|(row, _)| *row)
    }

    pub(super) fn has_writes(&self) -> bool {
        self.rows().any(|row| row.writes)
    }
}

/// Memory of a plan for each argument of its command, besides a copy of that argument.
const PLAN_ARGUMENT_BYTES: usize = 128;
/// Memory for the plans of one transaction. `EXEC` plans the commands beyond it again.
const PLANS_BYTES_MAX: usize = 32 * 1024;

/// The plans that were made to check the queued commands, so that `EXEC` need not make them again.
#[derive(Debug, Default)]
pub(super) struct QueuedPlans {
    /// Each with its command's place in the queue, ascending. Never locked: a session must be `Sync`, and a plan is not.
    plans: Mutex<Vec<(usize, Plan)>>,
    bytes: usize,
}

impl QueuedPlans {
    /// Keeps a plan of steps. Those depend only on the arguments, the database and the limits.
    pub(super) fn keep(&mut self, place: usize, args: &[Bytes], plan: Plan) {
        let bytes: usize = args.iter().map(|argument| PLAN_ARGUMENT_BYTES + argument.len()).sum();
        if matches!(plan, Plan::Step { .. } | Plan::Steps { .. })
            && self.bytes + bytes <= PLANS_BYTES_MAX
        {
            self.bytes += bytes;
            self.plans.get_mut().push((place, plan));
        }
    }

    /// For each place of the queue, the plan that was kept. It never ends.
    pub(super) fn by_place(self) -> impl Iterator<Item = Option<Plan>> + Send {
        let mut plans = self.plans.into_inner().into_iter().peekable();
        (0_usize..).map(move |place| plans.next_if(|(at, _)| *at == place).map(|(_, plan)| plan))
    }
}

/// Arguments below this are copied when they are kept, bytes.
const OWNED_BYTES_MAX: usize = 16 * 1024;

/// Copies the short arguments of a command that is kept, so that they do not pin the whole read buffer. They share one
/// allocation.
pub(super) fn detach_all(args: &[Bytes]) -> Vec<Bytes> {
    let is_short = |argument: &Bytes| argument.len() < OWNED_BYTES_MAX;
    let short = || args.iter().filter(|argument| is_short(argument));
    let mut copy = Vec::<u8>::with_capacity(short().map(Bytes::len).sum());
    short().for_each(|argument| copy.extend_from_slice(argument));
    let mut copy = Bytes::from(copy);
    Vec::from_iter(args.iter().map(|argument| match is_short(argument) {
        true => copy.split_to(argument.len()),
        false => argument.clone(),
    }))
}

/// Which replies the client wants (`CLIENT REPLY`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ReplyMode {
    All,
    /// All but that of the next command.
    SkipNext,
    /// All but that of this command.
    Skip,
    None,
}

impl Session {
    /// Bytes of what is queued and watched.
    #[inline]
    pub(super) fn held_bytes(&self) -> usize {
        let queued = self.queue.as_ref().map_or(0, |queue| queue.bytes + queue.plans.bytes);
        queued + self.watches.bytes()
    }

    /// Looks up the limits in force. Returns true if they have changed.
    #[inline]
    pub(super) fn follow_limits(&mut self, front: &FrontEnd) -> bool {
        let cluster = front.service.request_limits();
        let has_changed = cluster != self.cluster_limits;
        if has_changed {
            (self.limits, self.cluster_limits) = (front.limits.commands.within(cluster), cluster);
            if let Some(queue) = &mut self.queue {
                queue.plans = QueuedPlans::default();
            }
        }
        has_changed
    }

    pub(super) fn new(registration: Registration, front: &FrontEnd) -> Self {
        let (redirect, cluster_limits) =
            (front.limits.resp.redirect, front.service.request_limits());
        Session {
            login: Login::new(Arc::clone(&registration.client)),
            registration,
            protocol: Protocol::default(),
            database: Database::ZERO,
            readonly: false,
            no_touch: false,
            no_evict: false,
            redirect,
            redirect_default: redirect,
            slots_read: None,
            queue: None,
            nested: Nested::No,
            watches: WatchedKeys::default(),
            has_changed_libraries: false,
            limits: front.limits.commands.within(cluster_limits),
            cluster_limits,
            subscriptions: None,
            tracking: None,
            written: WrittenSlots::default(),
            replies: ReplyMode::All,
            close_after_reply: false,
            has_unsent_pop: false,
            in_sequence: true,
            large_reply_script: None,
            value_replies_max: VALUE_REPLIES_INITIAL,
            pop_replies_max: POP_REPLIES_INITIAL,
            yields: false,
            command: "",
            usage: BatchUsage::default(),
            errors: ErrorCounts::default(),
            last_command: "",
            burst: Burst::default(),
            batch_permit: None,
            overdraft: None,
        }
    }

    /// Publishes what the burst counted, and forgets what it looked up.
    pub(super) fn end_burst(&mut self) {
        let Burst { commands, wall_ms, table, own_shards, has_release } = &mut self.burst;
        if *commands > 0 {
            self.registration.dispatched(*commands, self.last_command);
        }
        (*commands, *wall_ms, *table, *has_release) = (0, None, None, false);
        own_shards.clear();
    }

    /// `RESET`. The client stays registered.
    pub(super) fn reset(&mut self) {
        self.login = Login::new(Arc::clone(&self.registration.client));
        self.protocol = Protocol::default();
        self.select(Database::ZERO);
        self.readonly = false;
        self.no_touch = false;
        self.redirect = self.redirect_default;
        self.slots_read = None;
        self.subscriptions = None;
        self.tracking = None;
        self.queue = None;
        self.watches = WatchedKeys::default();
        self.replies = ReplyMode::All;
        self.registration.client.update(|state| {
            state.name.clear();
            state.protocol = Protocol::default();
            state.readonly = false;
            state.no_touch = false;
            state.queued = None;
            state.watched = 0;
        });
    }

    /// Publishes the number of subscriptions to `CLIENT LIST`, and leaves the subscribed mode after the last.
    pub(super) fn subscriptions_changed(&mut self) {
        self.subscriptions.take_if(|it| !it.has_names() && it.monitoring.is_none());
        if let Some(counts) = self.subscriptions.as_deref().map(Subscriptions::counts) {
            self.registration.client.update(|state| state.subscriptions = counts);
        }
    }

    /// In RESP2 a client cannot tell a reply from a message, so a subscriber has only a few commands.
    #[inline]
    pub(super) fn is_in_subscribed_mode(&self) -> bool {
        self.subscriptions.as_deref().is_some_and(Subscriptions::has_names)
            && self.protocol == Protocol::Resp2
    }

    /// The error reply if the subscribed mode forbids this command.
    #[inline]
    pub(super) fn check_subscribed_mode(&self, command: &Row) -> Option<RespValue> {
        use ServerCommand::{Ping, Quit, Reset, Subscribe, Unsubscribe};
        let is_forbidden = self.is_in_subscribed_mode()
            && !matches!(
                command.run,
                Run::Server(Subscribe(_) | Unsubscribe(_) | Ping | Quit | Reset)
            );
        is_forbidden.then(|| Session::subscribed_mode_error(command))
    }

    #[cold]
    pub(super) fn subscribed_mode_error(command: &Row) -> RespValue {
        RespValue::error(format!(
            "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are \
                 allowed in this context",
            command.name
        ))
    }

    /// `SELECT`.
    pub(super) fn select(&mut self, database: Database) {
        self.database = database;
        self.registration.client.update(|state| state.database = database);
    }

    /// Whether the client gets `MOVED` for keys that another node leads.
    #[inline]
    pub(super) fn is_redirected(&self) -> bool {
        match self.redirect {
            Redirect::Moved => true,
            Redirect::Forward => false,
            Redirect::Auto => self.slots_read.is_some(),
        }
    }

    /// Marks the open transaction dirty after a refused command, so that `EXEC` aborts.
    pub(super) fn mark_dirty(&mut self) {
        if let Some(queue) = &mut self.queue {
            queue.dirty = true;
        }
    }

    /// Publishes the length of the `MULTI` queue and the number of watched keys to `CLIENT LIST`.
    pub(super) fn publish_queued(&self) {
        let queued = self.queue.as_ref().map(|queue| queue.requests.len());
        self.registration.client.update(|state| {
            state.queued = queued;
            state.watched = self.watches.count();
        });
    }

    /// Returns whether there were any.
    #[inline]
    pub(super) fn publish_errors(&mut self) -> bool {
        let has_errors = self.errors.total > 0;
        if has_errors {
            self.registration.take_errors(&mut self.errors);
        }
        has_errors
    }

    /// `MULTI`.
    pub(super) fn multi(&mut self) -> RespValue {
        if self.queue.is_some() {
            return RespValue::error("ERR MULTI calls can not be nested");
        }
        self.queue = Some(MultiState::default());
        self.publish_queued();
        RespValue::OK
    }

    /// `DISCARD`.
    pub(super) fn discard(&mut self) -> RespValue {
        if self.queue.take().is_none() {
            return RespValue::error("ERR DISCARD without MULTI");
        }
        self.unwatch()
    }

    /// `UNWATCH`.
    pub(super) fn unwatch(&mut self) -> RespValue {
        self.watches = WatchedKeys::default();
        self.publish_queued();
        RespValue::OK
    }

    /// Starts a command. Returns true if its reply is suppressed.
    #[inline]
    pub(super) fn begin(&mut self) -> bool {
        if self.replies == ReplyMode::SkipNext {
            self.replies = ReplyMode::Skip;
        }
        self.is_silent()
    }

    /// Whether `CLIENT REPLY` suppresses the current command's reply.
    #[inline]
    pub(super) fn is_silent(&self) -> bool {
        self.replies != ReplyMode::All
    }

    /// Closes the connection after the earlier replies. The current command gets none, and later ones are dropped.
    pub(super) fn drop_client(&mut self) {
        (self.replies, self.close_after_reply) = (ReplyMode::None, true);
    }

    /// Ends the current command.
    #[inline]
    pub(super) fn end(&mut self) {
        if let Some(tracking) = &mut self.tracking {
            tracking.is_caching_set &=
                self.queue.is_some() || self.last_command.starts_with("client|");
        }
        if self.replies == ReplyMode::Skip {
            self.replies = ReplyMode::All;
        }
    }
}
