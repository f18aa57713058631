//! Lists and breaks locks for operators.
//!
//! A break adds no rule of apply: it reads the holder, and unlocks in the holder's name.

use raftcache_base::runtime::clock::Instant;
use raftcache_core::shard::digest::mix;
use raftcache_core::types::commands::{HeldLock, ListLocks};
use raftcache_core::types::{
    Command, Error, Level, Lock, Refusal, Reply, ShardAnswer, TransactionStep, UndoCause, Unlock,
};

use crate::execute::Inner;
use crate::request::{Caller, Multi, MultiKind, Operation, Request, Response};
use crate::routing::local_group::LocalGroup;

impl<G: LocalGroup> Inner<G> {
    /// See `Admin::list_locks`.
    pub(crate) async fn list_locks(
        &self,
        list: &ListLocks,
        deadline: Instant,
    ) -> Result<Vec<HeldLock>, Error> {
        self.wait_for_level(Level::LOCK_LISTS, deadline).await?;
        self.dispatcher.router.table().level.allows(Level::LOCK_LISTS)?;
        let caller = Caller { reaches_closed: false, ..Caller::internal(deadline) };
        self.dispatcher.list_locks(list, &caller).await
    }

    /// A number that no client knows: the node's request ids come from its random seed.
    fn nonce(&self) -> Result<u64, Error> {
        let id = self.dispatcher.ids.take()?.id();
        Ok(mix(mix((id.session ^ id.session >> 64) as u64) ^ id.sequence))
    }

    /// See `Admin::break_lock`.
    pub(crate) async fn break_lock(
        &self,
        HeldLock { key, owner, token, .. }: HeldLock,
        grace_ms: u64,
        deadline: Instant,
    ) -> Result<bool, Error> {
        let mut steps = vec![Command::Unlock(Unlock { key: key.clone(), owner, token })];
        if grace_ms > 0 {
            // A lock in its place holds off the next holder. It expires by itself, so no second step can be lost.
            steps.push(Command::Lock(Lock::of_grace(key, token, self.nonce()?, grace_ms)));
        }
        let steps = steps.into_iter().map(TransactionStep::Write).collect();
        // Without room for the second lock, the first one stays.
        let kind = MultiKind::all_or_nothing(Vec::new());
        let multi = Multi { steps, kind, ..Multi::default() };
        let request = Request::internal(Operation::Multi(multi), deadline);
        let options = &self.dispatcher.options;
        match self.execute_with(request, (&options.limits, &options.cache), None, false).await? {
            Response::Multi(_) => Ok(true),
            Response::Shard(ShardAnswer::Written(Reply::Undone { cause, .. })) => match cause {
                UndoCause::Refused(refusal) if *refusal != Refusal::WrongKind => {
                    Err((*refusal).into())
                }
                // Since it was read, the key has got another holder, a value, or nothing.
                _ => Ok(false),
            },
            _ => Err(ShardAnswer::mismatch()),
        }
    }
}
