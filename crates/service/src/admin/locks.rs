//! Lists and breaks locks for operators.
//!
//! A break adds no rule of apply: it reads the holder, and unlocks in the holder's name.

use raftcache_base::runtime::clock::Instant;
use raftcache_core::types::commands::{HeldLock, ListLocks};
use raftcache_core::types::{
    Command, Error, Level, Lock, Reply, ShardAnswer, TransactionStep, Unlock, Watch,
};

use crate::execute::Inner;
use crate::request::{Caller, Multi, Operation, Request, Response};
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
            steps.push(Command::Lock(Lock::of_grace(key.clone(), token, grace_ms)));
        }
        let steps = steps.into_iter().map(TransactionStep::Write).collect();
        let multi = Multi::transaction(vec![Watch::of(key, Some(token))], steps);
        let request = Request::internal(Operation::Multi(multi), deadline);
        let options = &self.dispatcher.options;
        match self.execute_with(request, (&options.limits, &options.cache), None, false).await? {
            Response::Shard(ShardAnswer::Written(Reply::Aborted { .. })) => Ok(false),
            Response::Multi(results) => {
                let mut results = results.into_iter();
                let unlocked = results.next().ok_or_else(ShardAnswer::mismatch)??;
                if let Some(Err(error)) = results.next() {
                    tracing::warn!(%error, "a broken lock is free at once, without its grace period");
                }
                Ok(matches!(unlocked, ShardAnswer::Written(Reply::Deleted { .. })))
            }
            _ => Err(ShardAnswer::mismatch()),
        }
    }
}
