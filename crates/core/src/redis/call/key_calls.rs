//! Runs a call whose keys span shards as calls on single keys, so that only elements travel.
//!
//! A row without such a form needs no code: its own function runs on copies of its keys.

use bytes::Bytes;

use crate::redis::command_table;
use crate::redis::row::KeyPositions;
use crate::types::{Call, CallEffect, RespValue};

/// Calls in one batch. It bounds the memory of their steps.
pub(in crate::redis) const BATCH_CALLS_MAX: usize = 512;

/// Runs a call on one key. A limit takes back all calls of the request, but a Redis error takes back none.
pub type RunOnKey<'a> = &'a mut dyn FnMut(Call) -> Result<RespValue, RespValue>;

/// Gives the reply and the effect of a row's function.
pub type KeyCallsFn = fn(&Call, RunOnKey<'_>) -> Result<RespValue, RespValue>;

/// Runs calls on one key each, with one message to each shard. All of them run, and the first Redis error is returned.
pub type RunBatch<'a> = &'a mut dyn FnMut(Vec<Call>) -> Result<Vec<RespValue>, RespValue>;

/// Gives the reply and the effect of a row's function, where no key depends on the reply for another.
pub type KeyBatchesFn = fn(&Call, RunBatch<'_>) -> Result<RespValue, RespValue>;

/// `None` if the row has no such form, or the call is malformed.
pub fn key_batches_of(call: &Call) -> Option<KeyBatchesFn> {
    let form = command_table::call_row(call.id)?.key_batches?;
    command_table::function_of(call).is_ok().then_some(form)
}

/// `None` if the call needs whole values, or is malformed.
pub fn key_calls_of(call: &Call) -> Option<KeyCallsFn> {
    command_table::function_of(call).ok()?;
    let row = command_table::row_of(call.id)?;
    match (row.as_call()?.key_calls, row.key_positions, call.effect) {
        (Some(declared), ..) => Some(declared),
        (None, KeyPositions::Streams, _) => Some(each_stream),
        // With one key, a call that lacks an argument would get another error.
        (None, _, CallEffect::Pops) if row.has_arity(2 + call.args.len()) => {
            Some(first_with_elements)
        }
        _ => None,
    }
}

/// The command `name` on the key at place `at` of `call`.
pub(in crate::redis) fn on_key(call: &Call, name: &str, at: usize, args: &[Bytes]) -> Call {
    let row = command_table::find(name.as_bytes()).and_then(|row| row.as_call());
    let row = row.expect("the caller names a call row");
    let (keys, args) = (vec![call.keys[at].clone()], args.to_vec());
    Call { id: row.id, level: row.level, effect: row.effect, keys, args, ..*call }
}

fn first_with_elements(call: &Call, run: RunOnKey<'_>) -> Result<RespValue, RespValue> {
    let mut args = call.args.clone();
    let positions = command_table::row_of(call.id).map(|row| row.key_positions);
    if let Some(KeyPositions::Counted { count_at, .. }) = positions {
        args[count_at - 1] = "1".into();
    }
    for key in &call.keys {
        match run(Call { keys: vec![key.clone()], args: args.clone(), ..*call })? {
            RespValue::NullArray => {}
            popped => return Ok(popped),
        }
    }
    Ok(RespValue::NullArray)
}

pub(in crate::redis) fn each_stream(
    call: &Call,
    run: RunOnKey<'_>,
) -> Result<RespValue, RespValue> {
    let (options, ids) = call.args.split_at(call.args.len() - call.keys.len());
    let mut found = Vec::new();
    for (key, id) in call.keys.iter().zip(ids) {
        let (keys, args) = (vec![key.clone()], options.iter().chain([id]).cloned().collect());
        if let RespValue::NestedMap(entries) = run(Call { keys, args, ..*call })? {
            found.extend(entries);
        }
    }
    Ok(if found.is_empty() { RespValue::NullArray } else { RespValue::NestedMap(found) })
}
