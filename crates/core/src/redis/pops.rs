//! Which writes are pops, and how one is taken back. The reply of a pop may hold the only copy of an element.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::command_table;
use super::row::{Row, Run};
use crate::types::commands::{PopSource, PopStep, PutBack};
use crate::types::database::client_key;
use crate::types::request::Operation;
use crate::types::{
    Call, CallEffect, CallOrigin, Command, Reply, RequestId, RequestLimits, RespValue, ShardOp,
    TransactionStep,
};

/// What the node does with a call whose client has left (docs/adr/0023-blocking.md).
#[derive(Clone, Copy, Debug)]
pub(super) enum IfAbandoned {
    /// The call runs to its end, as any other write does.
    Finish,
    /// No further attempt starts. For a move, whose element is safe in the destination, and for a delivery, whose
    /// entries stay pending.
    Cancel,
    /// No further attempt starts, and the elements in the reply return to the call's key.
    PutBack(PopSource),
    /// No further attempt starts, and the elements return to the key that begins the reply. The function gets `Call::args`.
    PutBackByKey(fn(&[Bytes]) -> PopSource),
}

/// Whether the write has a call that removes or delivers elements. That includes `LTRIM` and `ZREM`: a transaction or a script may
/// read the elements first. A script is judged by its result.
#[inline]
pub fn is_pop(command: &Command) -> bool {
    match command {
        Command::Transaction(transaction) => {
            transaction.steps.iter().filter_map(TransactionStep::write).any(removes)
        }
        Command::ScriptResult(result) => result.writes.iter().any(removes),
        other => removes(other),
    }
}

#[inline]
fn removes(command: &Command) -> bool {
    matches!(command, Command::Call(call) if command_table::row_of(call.id).is_some_and(row_removes))
}

/// Whether a command may turn out to be a pop.
pub fn may_pop(row: &Row) -> bool {
    match row.run {
        Run::Call(_) => row_removes(row),
        _ => row.runs_writing_script(),
    }
}

fn row_removes(row: &Row) -> bool {
    row.access.iter().any(|flags| flags.contains(&"delete"))
        || row.as_call().is_some_and(|call| call.effect == CallEffect::Delivers)
}

/// The call, if it hands elements to its client and stops without one.
#[inline]
fn as_pop(command: &Command) -> Option<&Call> {
    let Command::Call(call) = command else { return None };
    (call.effect.returns_elements() && !finishes_if_abandoned(call)).then_some(&**call)
}

/// Whether the call takes effect although its client has left, so that nothing is put back.
pub fn finishes_if_abandoned(call: &Call) -> bool {
    command_table::call_row(call.id)
        .is_some_and(|row| matches!(row.if_abandoned, IfAbandoned::Finish))
}

/// The command itself, or the writes of its transaction, with their indices.
fn writes_of(command: &Command) -> impl Iterator<Item = (usize, &Command)> {
    let (own, steps) = match command {
        Command::Transaction(transaction) => (None, &transaction.steps[..]),
        other => (Some((0, other)), &[][..]),
    };
    own.into_iter()
        .chain(steps.iter().enumerate().filter_map(|(at, step)| Some((at, step.write()?))))
}

fn is_writing_script(command: &Command) -> bool {
    matches!(command, Command::Script(script) if !script.read_only)
}

/// Whether a step may make its atomic transaction a pop, as `LTRIM` after `LRANGE` does.
fn may_remove(command: &Command) -> bool {
    removes(command) || is_writing_script(command)
}

/// The `Lock` of a waiter is its pop.
#[inline]
fn is_revocable_lock(command: &Command) -> bool {
    matches!(command, Command::Lock(lock) if lock.is_revocable())
}

/// Whether the operation may take elements out of a collection, or a revocable lock, for its client.
#[inline]
pub fn delivers_elements(operation: &Operation) -> bool {
    match operation {
        Operation::Shard(ShardOp::Write(write)) => {
            as_pop(&write.command).is_some()
                || is_writing_script(&write.command)
                || is_revocable_lock(&write.command)
        }
        Operation::Multi(multi) => steps_deliver(&multi.steps, !multi.is_pipeline()),
        _ => false,
    }
}

/// Whether the steps of a pipeline, or of an atomic transaction, may take elements out of a collection for their client.
#[inline]
pub fn steps_deliver(steps: &[TransactionStep], is_atomic: bool) -> bool {
    let mut writes = steps.iter().filter_map(TransactionStep::write);
    if is_atomic { writes.any(may_remove) } else { writes.any(|write| as_pop(write).is_some()) }
}

/// Whether the steps, as a request of their own, may have pops that can be taken back (`is_revocable`).
pub fn may_be_revocable(steps: &[TransactionStep], is_atomic: bool) -> bool {
    let mut writes = steps.iter().filter_map(TransactionStep::write);
    steps_deliver(steps, false) && (!is_atomic || writes.all(|write| as_pop(write).is_some()))
}

/// Whether no attempt of the command may start once its client has left. The other writes of a pipeline still run.
pub fn needs_client(command: &Command) -> bool {
    let mut writes = writes_of(command).map(|(_, write)| write);
    match command {
        Command::Transaction(_)
            if command.calls().all(|call| call.origin != CallOrigin::Pipeline) =>
        {
            writes.any(may_remove)
        }
        _ => writes.all(|write| as_pop(write).is_some() || is_writing_script(write)),
    }
}

/// Whether the command has pops that can be taken back. That must not undo only a part of an atomic transaction.
pub fn is_revocable(command: &Command) -> bool {
    let pops = || writes_of(command).map(|(_, write)| as_pop(write));
    is_revocable_lock(command)
        || pops().flatten().next().is_some_and(|first| {
            first.origin == CallOrigin::Pipeline
                || pops().all(|pop| pop.is_some_and(|pop| pop.effect == first.effect))
        })
}

/// The commands that take back a revocable one. Each key has its own, because slots may have moved apart since.
pub fn put_backs(command: &Command, id: RequestId, part: u16) -> Vec<PutBack> {
    let mut by_key = BTreeMap::<&Bytes, Vec<PopStep>>::new();
    if let Command::Lock(lock) = command {
        by_key.insert(&lock.key, Vec::new());
    }
    for (index, call) in writes_of(command).filter_map(|(at, write)| Some((at, as_pop(write)?))) {
        for key in &call.keys {
            let pops = by_key.entry(key).or_default();
            // A command may name a key twice.
            if pops.last().is_none_or(|last| last.index != index) {
                pops.extend(step_of(call, index));
            }
        }
    }
    // A slice would keep the request's buffer alive.
    let of_key =
        |(key, pops): (&Bytes, _)| PutBack { key: Bytes::copy_from_slice(key), id, part, pops };
    by_key.into_iter().map(of_key).collect()
}

/// `None` for a move: its element is safe in the destination.
fn step_of(call: &Call, index: usize) -> Option<PopStep> {
    let (source, names_key) = match command_table::call_row(call.id)?.if_abandoned {
        IfAbandoned::Finish | IfAbandoned::Cancel => return None,
        IfAbandoned::PutBack(source) => (source, false),
        IfAbandoned::PutBackByKey(source) => (source(&call.args), true),
    };
    Some(PopStep { index, source, names_key })
}

/// The replies of a write's steps, by the indices of `PopStep`.
pub fn step_replies(reply: &Reply) -> &[Reply] {
    match reply {
        Reply::Spanning { reply, .. } => step_replies(reply),
        Reply::Transaction(replies) => replies,
        one => std::slice::from_ref(one),
    }
}

/// Whether all steps have replied nil. The shard has then recorded no pop.
pub fn is_all_nil(reply: &Reply) -> bool {
    step_replies(reply).iter().all(|step| matches!(step, Reply::Resp(packed) if packed.is_nil()))
}

/// Whether the reply of the pop has elements of the put-back's key.
pub fn has_elements_of(put_back: &PutBack, reply: &Reply) -> bool {
    put_back.pops.iter().any(|pop| match step_replies(reply).get(pop.index) {
        Some(Reply::Resp(packed)) => inverse_of(*pop, &put_back.key, packed.unpack()).is_some(),
        _ => false,
    })
}

/// The call that adds the elements in a pop's reply to `key` again; `None` if the pop took none from that key.
pub fn inverse_of(pop: PopStep, key: &Bytes, reply: RespValue) -> Option<Call> {
    let mut args = Vec::new();
    flatten(reply.expanded(), &mut args);
    // The last element goes back first, and a score comes before its member.
    args.reverse();
    if (pop.names_key && args.pop()? != client_key(key)) || args.is_empty() {
        return None;
    }
    let name = match pop.source {
        PopSource::ListHead => "lpush",
        PopSource::ListTail => "rpush",
        PopSource::Set => "sadd",
        PopSource::SortedSet => {
            // A member that was added again keeps its newer score.
            args.insert(0, Bytes::from_static(b"nx"));
            "zadd"
        }
    };
    let row = command_table::find(name.as_bytes())?.as_call()?;
    Some(Call {
        id: row.id,
        level: row.level,
        keys: vec![key.clone()],
        args,
        length_max: 0,
        value_bytes_max: RequestLimits::CEILING.value_bytes,
        new_ttl_ms: None,
        effect: row.effect,
        // Apply refuses no call of this origin for its size.
        origin: CallOrigin::Script { seed: 0 },
    })
}

fn flatten(reply: RespValue, out: &mut Vec<Bytes>) {
    match reply {
        RespValue::Bulk(string) => out.push(string),
        RespValue::Double(score) => out.push(format!("{score:e}").into()),
        RespValue::Array(items) | RespValue::Set(items) => {
            items.into_iter().for_each(|item| flatten(item, out));
        }
        _ => {}
    }
}
