//! Routes the scripts that declare no key, and `SCRIPT KILL`.

use futures_util::future::join_all;
use raftcache_core::types::database::key_in_slot;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{
    Command, Error, Reason, Reply, Script, ShardAnswer, TransactionStep, Watch,
};

use super::api::Response;
use super::local_group::LocalGroup;
use super::shards::{Caller, Shards, Unit};

/// Gives the keyless scripts of a transaction a slot of the transaction, so that they do not make it span shards.
pub(super) fn route_keyless(steps: &mut [TransactionStep], watches: &[Watch]) {
    let is_keyless = |step: &TransactionStep| matches!(step, TransactionStep::Write(Command::Script(script)) if script.is_keyless);
    let named = steps.iter().filter(|step| !is_keyless(step)).find_map(TransactionStep::key);
    let Some(key) = named.or(watches.first().map(|watch| &watch.key)) else { return };
    // Not the key itself, which may be long: the transaction's size was checked.
    let key = key_in_slot(slot_of(key));
    for step in steps {
        if let TransactionStep::Write(Command::Script(script)) = step
            && script.is_keyless
        {
            script.keys = vec![key.clone()];
        }
    }
}

impl<G: LocalGroup> Shards<G> {
    /// Runs a script that declares no key. If it uses a key of another shard it had no effect, and runs there once more.
    /// Not under a caller's request id: a retry would look for its reply at the first shard (INV-6).
    pub(super) async fn keyless_script(
        &self,
        mut script: Box<Script>,
        caller: Caller,
    ) -> Result<ShardAnswer, Error> {
        match self.run(&Unit::new(Command::Script(script.clone()), caller.clone())?).await {
            Err(Error { reason: Reason::ForeignKey { slot }, .. })
                if caller.request_id.is_none() =>
            {
                script.keys = vec![key_in_slot(slot)];
                self.run(&Unit::new(Command::Script(script), caller)?).await
            }
            result => result,
        }
    }

    /// Ends the busy script of every shard.
    pub(super) async fn kill_scripts(&self, caller: Caller) -> Result<Response, Error> {
        let table = self.placed(caller.deadline).await?;
        let kill = |shard| self.ask_shard(shard, Command::KillScript.into(), caller.clone());
        let results = join_all(table.shards.keys().copied().map(kill)).await;
        if results.contains(&Ok(ShardAnswer::Written(Reply::Done))) {
            return Ok(Reply::Done.into());
        }
        results.into_iter().find_map(Result::err).map_or(Ok(Reply::NotFound.into()), Err)
    }
}
