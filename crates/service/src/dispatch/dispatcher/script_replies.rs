//! Lets a script queue for the reply budget before it runs, if its last reply was large (INV-8, INV-10).
//!
//! Only a run tells the size of a reply, and a log entry has room for one large reply. Without a forecast, a crowd of such
//! scripts would keep postponing each other at their leader, and those that have run would find no room.

use std::collections::BTreeMap;
use std::pin::pin;

use futures_util::FutureExt as _;
use parking_lot::RwLock;
use raftcache_base::runtime::clock::Instant;
use raftcache_core::shard::machine::declared_keys;
use raftcache_core::types::limits::REPLIES_FREE_BYTES;
use raftcache_core::types::script::ScriptSha;
use raftcache_core::types::{Command, Resource, ShardAnswer};

use super::{Dispatcher, RetryState, ShardRequest};
use crate::routing::local_group::LocalGroup;

const SCRIPTS_MAX: usize = 256;

/// The scripts whose last reply was large. parking_lot: held for a look-up.
#[derive(Default)]
pub(crate) struct LargeScriptReplies(RwLock<BTreeMap<ScriptSha, LastReply>>);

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
        let last = *self.script_replies.0.read().get(&sha)?;
        let may_wait = retry.request.caller.budget.is_queueing()
            && !retry.has_reply_room
            && !retry.attempts.may_have_been_proposed();
        (may_wait && self.stored_bytes(command) >= last.stored_bytes / 2).then_some(last.bytes)
    }

    /// Waits until a reply of about `bytes` fits. The request keeps that room through all its attempts.
    pub(super) async fn reserve_expected(
        &self,
        retry: &mut RetryState<'_, G>,
        bytes: usize,
        began: Instant,
    ) {
        let budget = &retry.request.caller.budget;
        retry.has_reply_room = true;
        let mut granted = pin!(budget.wait_for(budget.bytes() + bytes + bytes / 16));
        if granted.as_mut().now_or_never().is_none() {
            let _counted = self.measures.waits.begin(Resource::ReplyBytes.label());
            self.wait_unproposed(retry, Resource::ReplyBytes, began, granted).await;
        }
    }

    #[inline]
    pub(super) fn note_reply(&self, retry: &RetryState<'_, G>, answer: &ShardAnswer) {
        let Some((command, sha)) = script_of(retry.request) else { return };
        let bytes = answer.payload_bytes();
        if bytes > REPLIES_FREE_BYTES {
            let last = LastReply { bytes, stored_bytes: self.stored_bytes(command) };
            let mut known = self.script_replies.0.write();
            if known.len() == SCRIPTS_MAX && !known.contains_key(&sha) {
                known.clear();
            }
            known.insert(sha, last);
        } else if retry.has_reply_room {
            self.script_replies.0.write().remove(&sha);
        }
    }

    fn stored_bytes(&self, command: &Command) -> usize {
        let table = self.router.table();
        declared_keys(command).filter_map(|key| self.coordinator.stored_bytes(&table, key)).sum()
    }
}
