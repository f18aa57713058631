//! Lets a script queue for the reply budget before it runs, if its last reply was large (INV-8, INV-10).
//!
//! Only a run tells the size of a reply, and a log entry has room for one large reply. Without a forecast, a crowd of such
//! scripts would keep postponing each other and all small ones at their leader, and those that have run would find no room.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;

use futures_util::FutureExt as _;
use parking_lot::{Mutex, RwLock};
use raftcache_base::runtime::clock::Instant;
use raftcache_core::shard::machine::declared_keys;
use raftcache_core::types::limits::{BATCH_BYTES_MAX, REPLIES_FREE_BYTES};
use raftcache_core::types::script::ScriptSha;
use raftcache_core::types::{Command, Resource, ShardAnswer, ShardId};
use tokio::sync::OwnedMutexGuard;

use super::{Dispatcher, RetryState, ShardRequest};
use crate::routing::local_group::LocalGroup;

const SCRIPTS_MAX: usize = 256;

/// parking_lot: each map is held for a look-up.
#[derive(Default)]
pub(crate) struct LargeScriptReplies {
    /// The scripts whose last reply was large.
    last: RwLock<BTreeMap<ScriptSha, LastReply>>,
    /// The node sends a shard one script at a time whose reply fills an entry. tokio: held across its attempts.
    turns: Mutex<BTreeMap<ShardId, Arc<tokio::sync::Mutex<()>>>>,
}

/// What a shard request holds for its reply.
#[derive(Default)]
pub(super) struct ReplyRoom {
    /// The reply budget has granted room.
    pub(super) has_room: bool,
    /// It has passed `reserve_expected`.
    is_expected: bool,
    /// Invariant: not held while the request waits for a limit, whose room may belong to those behind it.
    pub(super) turn: Option<OwnedMutexGuard<()>>,
}

#[derive(Clone, Copy)]
struct LastReply {
    bytes: usize,
    /// The size of the keys that the call declared.
    stored_bytes: usize,
}

/// The request's command, and its first script. Built-in commands share one hash.
#[inline]
fn script_of(request: &ShardRequest) -> Option<(&Command, ScriptSha)> {
    let command = request.command()?;
    Some((command, command.scripts().find(|script| !script.is_command())?.source.sha))
}

impl<G: LocalGroup> Dispatcher<G> {
    /// The bytes to reserve before the next attempt. A call with far smaller keys must not wait with the large ones.
    #[inline]
    pub(super) fn expected_reply(&self, retry: &RetryState<'_, G>) -> Option<usize> {
        let (command, sha) = script_of(retry.request)?;
        let last = *self.script_replies.last.read().get(&sha)?;
        let may_wait = retry.request.caller.budget.is_queueing()
            && !retry.reply.is_expected
            && !retry.attempts.may_have_been_proposed();
        (may_wait && self.stored_bytes(command) >= last.stored_bytes / 2).then_some(last.bytes)
    }

    /// Waits until a reply of about `bytes` fits, and then for the turn of `shard`. The request keeps both through its
    /// attempts. It needs no turn at the coordinator, whose queue keeps its place.
    pub(super) async fn reserve_expected(
        &self,
        retry: &mut RetryState<'_, G>,
        bytes: usize,
        shard: Option<ShardId>,
        began: Instant,
    ) {
        let budget = &retry.request.caller.budget;
        let has_room = std::mem::replace(&mut retry.reply.has_room, true);
        retry.reply.is_expected = true;
        let turn = shard.filter(|_| bytes >= BATCH_BYTES_MAX);
        let turn = turn
            .map(|shard| Arc::clone(self.script_replies.turns.lock().entry(shard).or_default()));
        let mut ready = pin!(async move {
            if !has_room {
                budget.wait_for(budget.bytes() + bytes + bytes / 16).await;
            }
            Some(turn?.lock_owned().await)
        });
        retry.reply.turn = match ready.as_mut().now_or_never() {
            Some(turn) => turn,
            None => {
                let _counted = self.measures.waits.begin(Resource::ReplyBytes.label());
                self.wait_unproposed(retry, Resource::ReplyBytes, began, ready).await
            }
        };
    }

    #[inline]
    pub(super) fn note_reply(&self, retry: &RetryState<'_, G>, answer: &ShardAnswer) {
        let Some((command, sha)) = script_of(retry.request) else { return };
        let bytes = answer.payload_bytes();
        if bytes > REPLIES_FREE_BYTES {
            let last = LastReply { bytes, stored_bytes: self.stored_bytes(command) };
            let mut known = self.script_replies.last.write();
            if known.len() == SCRIPTS_MAX && !known.contains_key(&sha) {
                known.clear();
            }
            known.insert(sha, last);
        } else if retry.reply.is_expected {
            self.script_replies.last.write().remove(&sha);
        }
    }

    fn stored_bytes(&self, command: &Command) -> usize {
        let table = self.router.table();
        declared_keys(command).filter_map(|key| self.coordinator.stored_bytes(&table, key)).sum()
    }
}
