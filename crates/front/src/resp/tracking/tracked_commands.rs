//! Follows the commands of a connection that tracks.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use raftcache_base::auth::Authenticator;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::codec::resp::parse::Parsed;
use raftcache_core::redis::command_table;
use raftcache_core::redis::row::{ChangeProof, Row};
use raftcache_core::redis::scripts::ScriptPlan;
use raftcache_core::redis::scripts::script_reads::attached_reads;
use raftcache_core::types::database::client_key;
use raftcache_core::types::{Command, Error, Query, RespValue, ShardOp, TransactionStep};
use raftcache_service::{Operation, Response};

use super::read_state::{ReadState, RequestReads};
use super::{TrackingMode, TrackingOptions};
use crate::resp::change_relay::{ChangeRelay, FeedDemand, FeedNeed};
use crate::resp::clients::{Client, TrackingState};

/// How often `ends_batch_before` divides one pipeline. Each part costs a round trip to the shards.
const SPLITS_MAX: usize = 8;

/// Tracking ends when this is dropped.
pub struct Tracking {
    demand: FeedDemand,
    client: Arc<Client>,
    pub options: TrackingOptions,
    /// `CLIENT CACHING` applies to the next command or transaction.
    pub is_caching_set: bool,
    has_commands_in_flight: bool,
    has_flushed: bool,
    /// The keys of the writes in flight, and whether the connection may have read each before a write.
    written: BTreeMap<Bytes, bool>,
    /// A script has started since `settle`. It may have read any key before the commands that follow it.
    has_run_script: bool,
    request: Option<RequestReads>,
    /// How often the current pipeline was divided.
    splits: usize,
    /// `NOLOOP`: the writes whose replies are to come, in order, and those of their keys that the table counts.
    unanswered: VecDeque<(&'static str, ChangeProof, Vec<Bytes>)>,
    /// `NOLOOP`: the changes that replies have proved.
    own_changes: BTreeMap<Bytes, i64>,
}

impl Tracking {
    /// `CLIENT TRACKING ON`.
    pub(in crate::resp) fn enable(
        current: &mut Option<Box<Tracking>>,
        relay: &Arc<ChangeRelay>,
        client: &Arc<Client>,
        options: TrackingOptions,
    ) -> Result<(), Error> {
        relay.tracked.lock().enable(client, &options)?;
        let shown = TrackingState {
            redirect: Some(options.redirect.as_ref().map_or(0, |target| target.id)),
            is_broadcast: options.mode == TrackingMode::Broadcast,
            has_broken_redirect: false,
        };
        client.update(|state| state.tracking = shown);
        let tracking = current.get_or_insert_with(|| {
            Box::new(Tracking {
                demand: relay.demand(FeedNeed::Always),
                client: Arc::clone(client),
                options: TrackingOptions::default(),
                is_caching_set: false,
                has_commands_in_flight: false,
                has_flushed: false,
                written: BTreeMap::new(),
                has_run_script: false,
                request: None,
                splits: 0,
                unanswered: VecDeque::new(),
                own_changes: BTreeMap::new(),
            })
        });
        tracking.options = options;
        Ok(())
    }

    fn tracks_reads(&self) -> bool {
        match self.options.mode {
            TrackingMode::AllReads | TrackingMode::Broadcast => true,
            TrackingMode::OptIn => self.is_caching_set,
            TrackingMode::OptOut => !self.is_caching_set,
        }
    }

    /// Makes a script report the keys that it reads. Call this before it starts.
    pub fn on_script(&mut self, plan: &mut ScriptPlan) {
        if let ScriptPlan::Eval(script) | ScriptPlan::EvalSha(script) | ScriptPlan::Fcall(script) =
            plan
            && self.tracks_reads()
            && !script.is_command()
        {
            script.reports_reads = true;
            self.has_commands_in_flight = true;
            self.demand.relay.tracked.lock().begin_script(self.client.id);
        }
    }

    /// Call this before the reply's messages are detached.
    pub fn on_script_reply(&self, reply: &RespValue, auth: &Authenticator) {
        if !matches!(reply, RespValue::Error(_)) {
            self.demand.relay.tracked.lock().end_script(
                self.client.id,
                attached_reads(reply),
                auth,
            );
        }
    }

    /// Call this before a data command starts. A script counts as a read of its declared keys.
    #[inline(never)]
    pub fn on_command(&mut self, row: &Row, args: &[Bytes], key_bytes_max: usize) {
        let keys = row.keys_of(args).filter(|key| key.len() <= key_bytes_max);
        let (tracked, id) = (&self.demand.relay.tracked, self.client.id);
        self.has_commands_in_flight = true;
        if !row.writes {
            if self.tracks_reads() {
                let mut table = tracked.lock();
                keys.for_each(|key| table.begin_read(id, key));
            }
            return;
        }
        self.has_flushed |= matches!(row.name, "flushdb" | "flushall" | "swapdb");
        let (mut table, keys) = (tracked.lock(), Vec::from_iter(keys.cloned()));
        for key in &keys {
            *self.written.entry(key.clone()).or_default() |= table.may_have_read(id, key);
        }
        if self.options.no_loop {
            let mut counted = keys;
            counted.sort_unstable();
            counted.dedup();
            let is_ambiguous = (row.lacks_proof)(args);
            counted.retain(|key| !is_ambiguous && table.begin_own_write(id, key));
            for key in &counted {
                self.own_changes.entry(key.clone()).or_default();
            }
            self.unanswered.push_back((row.name, row.change_proof, counted));
        }
    }

    /// Whether the next command reads a key that a command in flight writes. In a batch of its own, its reply follows the
    /// invalidation of that write, as in Redis.
    #[inline(never)]
    pub fn ends_batch_before(&mut self, next: Option<&Parsed>) -> bool {
        let Some(Parsed::Arguments(args)) = next else {
            self.splits = 0;
            return false;
        };
        if self.written.is_empty()
            || self.splits == SPLITS_MAX
            || !self.tracks_reads()
            || self.options.mode == TrackingMode::Broadcast
        {
            return false;
        }
        let Some(Ok(row)) = command_table::resolve(args) else { return false };
        let reads_written =
            !row.writes && row.keys_of(args).any(|key| self.written.contains_key(key));
        self.splits += usize::from(reads_written);
        reads_written
    }

    /// Call this before each request starts, and `on_response` after it.
    #[inline(never)]
    pub fn on_request(&mut self, operation: &Operation, table: Arc<RoutingTable>) {
        let mut reads = RequestReads { table, keys: Vec::new() };
        match operation {
            Operation::Shard(ShardOp::Read { query, .. }) => add_read(&mut reads, 0, query),
            Operation::Shard(ShardOp::Write(write)) => self.add_write(&mut reads, &write.command),
            Operation::Multi(multi) => {
                for (number, step) in multi.steps.iter().enumerate() {
                    match step {
                        TransactionStep::Read(query) => add_read(&mut reads, number, query),
                        TransactionStep::Write(command) => self.add_write(&mut reads, command),
                    }
                }
            }
            _ => {}
        }
        self.request = (!self.has_run_script && !reads.keys.is_empty()).then_some(reads);
    }

    /// A command without the flag `write` can still run as one. It then reads an unknown state.
    fn add_write(&mut self, reads: &mut RequestReads, command: &Command) {
        self.has_run_script |= command.has_script();
        let is_unread = |key: &[u8]| self.written.get(client_key(key)) == Some(&false);
        reads
            .keys
            .extend(command.keys().filter(|key| !is_unread(key)).map(|key| (key.clone(), None)));
    }

    /// Records the states that the request's reads have seen. `response` is `None` after a failure.
    #[inline(never)]
    pub fn on_response(&mut self, response: Option<&Response>, table: &RoutingTable) {
        let Some(reads) = self.request.take() else { return };
        let mut tracked = self.demand.relay.tracked.lock();
        for (key, step) in &reads.keys {
            let seen = step.and_then(|step| reads.state_of(key, step, response?, table));
            tracked.end_read(self.client.id, client_key(key), seen.unwrap_or(ReadState::Unknown));
        }
    }

    /// Call this for all replies in order, or for none until `settle`.
    #[inline(never)]
    pub fn on_reply(&mut self, command: &str, reply: &RespValue) {
        if self.unanswered.front().is_some_and(|(name, ..)| *name == command)
            && *reply != RespValue::Simple("QUEUED")
            && let Some((_, proof, keys)) = self.unanswered.pop_front()
            && proof.holds_for(reply)
        {
            keys.into_iter().for_each(|key| *self.own_changes.entry(key).or_default() += 1);
        }
    }

    /// Call this when the replies of all started commands are in the output. Their writes invalidate at once, ahead of the
    /// feed, so that a client never finds its own overwritten value in its cache.
    #[inline(never)]
    pub fn settle(&mut self, auth: &Authenticator) {
        if !std::mem::take(&mut self.has_commands_in_flight) {
            return;
        }
        let (mut table, id) = (self.demand.relay.tracked.lock(), self.client.id);
        self.unanswered.clear();
        for (key, changes) in std::mem::take(&mut self.own_changes) {
            table.end_own_writes(id, &key, changes, auth);
        }
        self.has_run_script = false;
        for (key, was_read) in std::mem::take(&mut self.written) {
            table.invalidate_readers(&key, None, |other| {
                other != id || was_read && !self.options.no_loop
            });
        }
        table.settle(id);
        if std::mem::take(&mut self.has_flushed) {
            table.reset_all();
        }
    }
}

fn add_read(reads: &mut RequestReads, step: usize, query: &Query) {
    let step = query.other_keys().is_empty().then_some(step);
    reads.keys.extend(query.keys().map(|key| (key.clone(), step)));
}

impl Drop for Tracking {
    fn drop(&mut self) {
        self.demand.relay.tracked.lock().disable(self.client.id);
        self.client.update(|state| state.tracking = TrackingState::default());
    }
}
