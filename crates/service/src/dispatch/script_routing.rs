//! Prepares scripts for their way to the leader. Routes those that declare no key, and `SCRIPT KILL`.

use std::collections::BTreeSet;

use futures_util::future::{join, join_all};
use raftcache_core::types::database::key_in_slot;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{
    Command, Error, Reason, Reply, Script, ShardAnswer, ShardOp, TransactionStep, Watch, Write,
};

use crate::dispatch::dispatcher::{Dispatcher, ShardRequest};
use crate::request::{Caller, Operation, Response, ShardSpan};
use crate::routing::local_group::LocalGroup;

/// Prepares the scripts of an operation, before its size is checked.
#[inline]
pub(crate) fn prepare_scripts(span: ShardSpan, operation: &mut Operation) {
    match operation {
        Operation::Multi(multi)
            if !multi.is_pipeline()
                || matches!(multi.steps[..], [TransactionStep::Write(Command::Script(_))]) =>
        {
            prepare_steps(span, &mut multi.steps)
        }
        Operation::Shard(ShardOp::Write(Write { command: Command::Script(script), .. })) => {
            script.may_span = span != ShardSpan::Never;
        }
        _ => {}
    }
}

/// A job queue adds hundreds of jobs in one transaction, each with the same long script and the same keys. The text and
/// the slots travel and count once.
fn prepare_steps(span: ShardSpan, steps: &mut [TransactionStep]) {
    let (mut texts, mut slots) = (BTreeSet::new(), BTreeSet::new());
    for step in steps {
        let TransactionStep::Write(Command::Script(script)) = step else { continue };
        script.may_span = span != ShardSpan::Never;
        if !texts.insert(script.source.sha) {
            script.source.text.clear();
        }
        if !script.is_keyless {
            let mut is_first = true;
            script.keys.retain(|key| slots.insert(slot_of(key)) | std::mem::take(&mut is_first));
        }
    }
}

/// Gives the keyless scripts of a transaction a slot of the transaction, so that they do not make it span shards.
pub(crate) fn route_keyless(steps: &mut [TransactionStep], watches: &[Watch]) {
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

impl<G: LocalGroup> Dispatcher<G> {
    /// Runs a script that declares no key. If it uses a key of another shard and may not span shards, it runs there once
    /// more. Not under a caller's request id: a retry would look for its reply at the first shard (INV-6).
    pub(crate) async fn keyless_script(
        &self,
        mut script: Box<Script>,
        caller: Caller,
    ) -> Result<ShardAnswer, Error> {
        match self
            .run_spanning(&ShardRequest::new(Command::Script(script.clone()), caller.clone())?)
            .await
        {
            Err(Error { reason: Reason::ForeignKey { slot }, .. })
                if caller.request_id.is_none() =>
            {
                script.keys = vec![key_in_slot(slot)];
                self.run(&ShardRequest::new(Command::Script(script), caller)?).await
            }
            result => result,
        }
    }

    /// Ends the busy script of every shard, and the coordinator's.
    pub(crate) async fn kill_scripts(&self, caller: Caller) -> Result<Response, Error> {
        let table = self.placed(caller.deadline).await?;
        let kill = |shard| self.ask_shard(shard, Command::KillScript.into(), caller.clone());
        let at_coordinator = async {
            match self.can_coordinate() {
                true => Some(self.ask_coordinator(Command::KillScript, caller.clone()).await),
                false => None,
            }
        };
        let at_shards = join_all(table.active_shards().map(kill));
        let (mut results, last) = join(at_shards, at_coordinator).await;
        results.extend(last);
        if results.contains(&Ok(ShardAnswer::Written(Reply::Done))) {
            return Ok(Reply::Done.into());
        }
        results.into_iter().find_map(Result::err).map_or(Ok(Reply::NotFound.into()), Err)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use raftcache_core::types::Database;
    use raftcache_core::types::script::ScriptSource;

    use super::*;

    fn step((text, keys): (&'static str, &'static str)) -> TransactionStep {
        TransactionStep::Write(Command::Script(Box::new(Script {
            source: ScriptSource::new(text.into()),
            keys: keys.split(' ').map(Bytes::from).collect(),
            is_keyless: false,
            args: Vec::new(),
            key_count: 0,
            database: Database::ZERO,
            read_only: false,
            reports_reads: true,
            may_span: false,
            is_function: false,
            settings: Default::default(),
            user: None,
            sender: None,
            growth: 0,
        })))
    }

    #[test]
    fn a_transaction_keeps_each_slot_and_each_text_once() {
        let mut steps = [("one", "a b {a}1"), ("two", "b a c"), ("one", "a b c")].map(step);
        prepare_steps(ShardSpan::Needed, &mut steps);
        for (step, (text, keys)) in steps.iter().zip([("one", "ab"), ("two", "bc"), ("", "a")]) {
            let Some(Command::Script(script)) = step.write() else { panic!("{step:?}") };
            assert_eq!(script.source.text, text);
            assert_eq!(script.keys.concat(), keys.as_bytes());
        }
    }
}
