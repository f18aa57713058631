//! Counts or lists the keys of all shards, at one point in time (INV-9, docs/adr/0010-listings.md).
//!
//! A result stands if no shard has applied an entry since a baseline (`baseline_reads`). Otherwise the coordinator holds all
//! shards, and runs the command as it does in a transaction.
//!
//! That run does not count towards gathering the slots, because it names no keys that would keep them gathered.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use raftcache_core::acl::{Access, Rights};
use raftcache_core::cluster::follow_config::FollowPhase;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::commands::{HeldLock, ListLocks, StopCause};
use raftcache_core::types::validate::invalid;
use raftcache_core::types::{
    Answer, Command, Consistency, Error, KeyScope, LimitSetting, Query, Reason, Reply, RespValue,
    Script, ShardAnswer, ShardId, ShardOp, Size, SlotSet,
};

use super::{by_owner, has_moved};
use crate::dispatch::baseline_reads::{ROUNDS_MAX, ReadBaseline};
use crate::dispatch::dispatcher::Dispatcher;
use crate::request::{Caller, KeysRequest, Response, ScanRequest, ShardSpan};
use crate::routing::local_group::LocalGroup;
use crate::safeguards::ServiceSafeguards as _;

/// What a listed key counts for besides its bytes.
const KEY_OVERHEAD_BYTES: usize = 32;
/// A script counts a listed key as at most so many times that much.
const SCRIPT_MEMORY_FACTOR: usize = 3;
/// The bounds of `limits.script_memory_max` and `limits.script_time_max`, which do not apply to a listing (INV-10).
const HELD_BYTES_MAX: usize = 1 << 30;
const HELD_TIME_MAX: Duration = Duration::from_secs(60);

/// The sum over all shards.
struct KeyCount {
    keys: u64,
    /// The state in which each shard has answered.
    states: Vec<(ShardId, ReadBaseline)>,
}

fn listed_bytes(keys: &[Bytes]) -> usize {
    keys.iter().map(|key| key.len() + KEY_OVERHEAD_BYTES).sum()
}

fn too_many_keys(bytes_max: usize) -> Error {
    let problem =
        format!("matches more than {bytes_max} bytes of keys (resp.keys_size_max); use SCAN");
    invalid("pattern", problem).exceeding(LimitSetting::RespKeys)
}

impl<G: LocalGroup> Dispatcher<G> {
    pub(crate) async fn size(
        &self,
        scope: KeyScope,
        consistency: Consistency,
        caller: Caller,
    ) -> Result<Response, Error> {
        let needs_one_state = self.needs_one_state(&scope, consistency, &caller);
        let mut baselines = self.baselines.all();
        for _ in 0..ROUNDS_MAX {
            let KeyCount { keys, states } = self.count_keys(&scope, consistency, &caller).await?;
            if !needs_one_state
                || states.len() == 1
                || states.iter().all(|(shard, state)| baselines.get(shard) == Some(state))
            {
                return Ok(Response::Size(keys));
            }
            self.baselines.learn(states.iter().copied());
            baselines.extend(states);
        }
        let script = Script::listing(vec!["dbsize".into()], scope.database);
        match self.list_held(script, 0, caller).await? {
            RespValue::Integer(keys @ 0..) => Ok(Response::Size(keys.unsigned_abs())),
            _ => Err(ShardAnswer::mismatch()),
        }
    }

    /// Without one state, a key that exists throughout is listed, perhaps twice.
    ///
    /// # Errors
    /// Fails as a scan does, or because the keys exceed `bytes_max`.
    pub(crate) async fn keys(
        &self,
        request: KeysRequest,
        caller: Caller,
    ) -> Result<Response, Error> {
        if let Some(keys) = self.list_pages(&request, &caller).await? {
            return Ok(Response::Scanned { cursor: 0, keys });
        }
        let KeysRequest { scope, pattern, bytes_max, user, .. } = request;
        let args = vec!["keys".into(), pattern.unwrap_or_else(|| "*".into())];
        let script = Script { user, ..Script::listing(args, scope.database) };
        let listed = match self.list_held(script, bytes_max, caller).await {
            Ok(RespValue::Array(listed)) => listed,
            Ok(_) => return Err(ShardAnswer::mismatch()),
            Err(Error {
                reason: Reason::ScriptStopped { cause: StopCause::Memory, .. }, ..
            }) => {
                return Err(too_many_keys(bytes_max));
            }
            Err(error) => return Err(error),
        };
        let key = |item| match item {
            RespValue::Bulk(key) => Ok(key),
            _ => Err(ShardAnswer::mismatch()),
        };
        let keys = listed.into_iter().map(key).collect::<Result<Vec<Bytes>, Error>>()?;
        if listed_bytes(&keys) > bytes_max {
            return Err(too_many_keys(bytes_max));
        }
        Ok(Response::Scanned { cursor: 0, keys })
    }

    /// A cluster client adds up several nodes, and the shards of a follower cluster are not in step anyway.
    fn needs_one_state(&self, scope: &KeyScope, consistency: Consistency, caller: &Caller) -> bool {
        caller.span == ShardSpan::Whole
            && scope.slots.is_none()
            && !consistency.any_replica()
            && self.can_coordinate()
            && self.router.table().follow.phase == FollowPhase::None
            && !is_disabled(Safeguard::ListingsAtOnce)
    }

    async fn count_keys(
        &self,
        scope: &KeyScope,
        consistency: Consistency,
        caller: &Caller,
    ) -> Result<KeyCount, Error> {
        let database = scope.database;
        let slots = scope.slots.clone().unwrap_or_else(SlotSet::all);
        let query_of = |slots| Query::Size(Size { database, slots });
        let mut count = KeyCount { keys: 0, states: Vec::new() };
        for (shard, answer) in self.read_slots(slots, query_of, consistency, caller).await? {
            let ShardAnswer::Read { answer: Answer::Size(keys), freshness } = answer else {
                return Err(ShardAnswer::mismatch());
            };
            count.keys += keys;
            count.states.push((shard, ReadBaseline::of(&freshness)));
        }
        Ok(count)
    }

    /// The page of all shards. Each is read linearizably, but not at the same instant.
    pub(crate) async fn list_locks(
        &self,
        list: &ListLocks,
        caller: &Caller,
    ) -> Result<Vec<HeldLock>, Error> {
        let query_of = |slots| Query::ListLocks(Box::new(ListLocks { slots, ..list.clone() }));
        let (slots, mut page) = (list.slots.clone(), Vec::new());
        for (_, answer) in self.read_slots(slots, query_of, Consistency::Quorum, caller).await? {
            let ShardAnswer::Read { answer: Answer::Locks(locks), .. } = answer else {
                return Err(ShardAnswer::mismatch());
            };
            page.extend(locks);
        }
        list.keep_page(&mut page, |lock| &lock.key);
        Ok(page)
    }

    /// Reads each of the slots once, at the shard that owns it then.
    async fn read_slots(
        &self,
        mut left: SlotSet,
        query_of: impl Fn(SlotSet) -> Query,
        consistency: Consistency,
        caller: &Caller,
    ) -> Result<Vec<(ShardId, ShardAnswer)>, Error> {
        let mut answers = Vec::new();
        while !left.is_empty() {
            let (seen, table) = (self.router.seen(), self.placed(caller.deadline).await?);
            let parts = by_owner(&self.owned_slots.of(&table), &left);
            let reads = parts.iter().map(|(shard, slots)| {
                let query = query_of(slots.clone());
                self.ask_shard(*shard, ShardOp::Read { query, consistency }, caller.clone())
            });
            for (answer, (shard, slots)) in join_all(reads).await.into_iter().zip(&parts) {
                if !has_moved(&answer) {
                    answers.push((*shard, answer?));
                    left.remove_all(slots);
                }
            }
            if !left.is_empty() {
                self.wait_for_migration(seen, caller.deadline).await?;
            }
        }
        Ok(answers)
    }

    /// Scans to the end. `None` as soon as the pages cannot show the one state that they need.
    async fn list_pages(
        &self,
        request: &KeysRequest,
        caller: &Caller,
    ) -> Result<Option<Vec<Bytes>>, Error> {
        let (scope, consistency) = (&request.scope, request.consistency);
        let first = match self.needs_one_state(scope, consistency, caller) {
            true => Some(self.count_keys(scope, consistency, caller).await?.states),
            false => None,
        };
        let rights = request.user.as_ref().map(|user| Rights::parse(&user.rules)).transpose();
        let rights = rights.map_err(|error| Reason::Internal { detail: error.to_string() })?;
        let (mut found, mut bytes, mut cursor) = (Vec::new(), 0, 0);
        loop {
            let scan = ScanRequest {
                scope: scope.clone(),
                cursor,
                count: self.options.limits.scan_keys_max,
                pattern: request.pattern.clone(),
                key_type: None,
                consistency,
            };
            let Response::Scanned { cursor: next, mut keys } =
                self.scan(scan, caller.clone()).await?
            else {
                return Err(ShardAnswer::mismatch());
            };
            if let Some(rights) = &rights {
                keys.retain(|key| rights.has_key(key, Access::READ));
            }
            bytes += listed_bytes(&keys);
            if bytes > request.bytes_max {
                return Err(too_many_keys(request.bytes_max));
            }
            found.extend(keys);
            if let Some(first) = &first
                && self.count_keys(scope, consistency, caller).await?.states != *first
            {
                caller.budget.release(found.iter().map(Bytes::len).sum());
                return Ok(None);
            }
            if next == 0 {
                return Ok(Some(found));
            }
            cursor = next;
            tokio::task::yield_now().await;
        }
    }

    /// The reply of a command that lists up to `bytes_max` of keys, while the coordinator holds all shards.
    async fn list_held(
        &self,
        mut script: Script,
        bytes_max: usize,
        caller: Caller,
    ) -> Result<RespValue, Error> {
        let limits = &mut script.settings.limits;
        limits.script_time_max = HELD_TIME_MAX;
        limits.script_memory_max =
            (SCRIPT_MEMORY_FACTOR * bytes_max).clamp(1 << 20, HELD_BYTES_MAX);
        let caller = Caller { request_id: None, ..caller };
        match self.ask_coordinator(Command::Script(Box::new(script)), caller).await? {
            ShardAnswer::Written(Reply::Resp(reply)) => Ok(reply.unpack()),
            _ => Err(ShardAnswer::mismatch()),
        }
    }
}
