//! Runs one step whose keys span shards. Its row decides how: as calls on single keys (`redis::call::key_calls`), or on
//! whole values at the shard of the key that it writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::held_keys::HeldKeys;
use super::operand::KeyOperand;
use super::overlay_message::{BROKEN, OverlayTask, TaskResult};
use super::transfer_state::TransferState;
use crate::redis::call::key_calls::{KeyBatchesFn, KeyCallsFn, key_batches_of, key_calls_of};
use crate::redis::command_table::row_of;
use crate::shard::machine::scripts::keys::ScriptKeys;
use crate::types::commands::{NeededTransfer, TransferRoute, ValueOrigin};
use crate::types::slot::slot_of;
use crate::types::{
    Answer, Call, CallEffect, Command, PackedResp, Postponed, Query, Refusal, Reply, RespValue,
    ShardId, TransactionStep,
};

/// The key that gets the result, else the first.
fn destination(step: &TransactionStep) -> Option<&Bytes> {
    if let Some(Command::Copy(copy) | Command::Rename(copy)) = step.write() {
        return Some(&copy.to);
    }
    if let Some(call) = step.call().filter(|call| call.effect == CallEffect::Stores) {
        return call.target();
    }
    let row = step.call().and_then(|call| row_of(call.id));
    let is_written = |at| row.is_some_and(|row| !row.key_access(at).contains(&"RO"));
    step.keys().enumerate().find(|(at, _)| is_written(*at)).map(|(_, key)| key).or(step.key())
}

fn step_of(call: Call) -> TransactionStep {
    match row_of(call.id).is_some_and(|row| row.writes) {
        true => TransactionStep::Write(Command::Call(Arc::new(call))),
        false => TransactionStep::Read(Query::Call(Arc::new(call))),
    }
}

/// The reply of a call, and whether it is a read that has found its key.
fn call_result(reply: Reply) -> Result<(RespValue, bool), Refusal> {
    match reply {
        Reply::Resp(packed) => Ok((packed.unpack(), false)),
        Reply::Read(answer) => match *answer {
            Answer::Resp(packed, is_hit) => Ok((packed.unpack(), is_hit)),
            _ => Err(BROKEN),
        },
        _ => Err(BROKEN),
    }
}

/// The error names a value that must be transferred first.
type IfTransferred<T> = Result<T, ValueOrigin>;

impl HeldKeys<'_, '_> {
    /// `reply_bytes` are those of the request's earlier steps.
    pub(super) fn spanning_step(
        &mut self,
        step: &TransactionStep,
        reply_bytes: usize,
    ) -> Result<Reply, Refusal> {
        let Some(call) = step.call() else { return self.on_values(step, reply_bytes) };
        let (packed, is_hit) = match (key_calls_of(call), key_batches_of(call)) {
            (Some(key_calls), _) => self.on_single_keys(call, key_calls, reply_bytes)?,
            (None, Some(key_batches)) => self.in_batches(call, key_batches, reply_bytes)?,
            (None, None) => return self.on_values(step, reply_bytes),
        };
        Ok(match step {
            TransactionStep::Write(_) => Reply::Resp(packed),
            TransactionStep::Read(_) => Reply::Read(Box::new(Answer::Resp(packed, is_hit))),
        })
    }

    /// Also returns whether a read has found its key.
    fn on_single_keys(
        &mut self,
        call: &Call,
        key_calls: KeyCallsFn,
        mut reply_bytes: usize,
    ) -> Result<(PackedResp, bool), Refusal> {
        let (mut refused, mut is_hit) = (None, false);
        let result = key_calls(call, &mut |call| match self.on_one_key(call, &mut reply_bytes) {
            Ok((error @ RespValue::Error(_), _)) => Err(error),
            Ok((value, has_found)) => {
                is_hit |= has_found;
                Ok(value)
            }
            Err(refusal) => {
                refused = Some(refusal);
                Err(RespValue::Null)
            }
        });
        refused.map_or(Ok((PackedResp::new(&result.unwrap_or_else(|error| error)), is_hit)), Err)
    }

    fn on_one_key(
        &mut self,
        call: Call,
        reply_bytes: &mut usize,
    ) -> Result<(RespValue, bool), Refusal> {
        call_result(self.step(step_of(call), reply_bytes)?)
    }

    /// Also returns whether a read has found its key.
    fn in_batches(
        &mut self,
        call: &Call,
        key_batches: KeyBatchesFn,
        mut reply_bytes: usize,
    ) -> Result<(PackedResp, bool), Refusal> {
        let (mut refused, mut is_hit) = (None, false);
        let result = key_batches(call, &mut |calls| {
            let mut stop = |refusal| {
                refused = Some(refusal);
                RespValue::Null
            };
            let steps = calls.into_iter().map(step_of).collect();
            let mut values = Vec::new();
            for reply in self.run_all(steps, &mut reply_bytes).map_err(&mut stop)? {
                let (value, has_found) = call_result(reply).map_err(&mut stop)?;
                if let RespValue::Error(_) = value {
                    return Err(value);
                }
                is_hit |= has_found;
                values.push(value);
            }
            Ok(values)
        });
        refused.map_or(Ok((PackedResp::new(&result.unwrap_or_else(|error| error)), is_hit)), Err)
    }

    fn on_values(&mut self, step: &TransactionStep, reply_bytes: usize) -> Result<Reply, Refusal> {
        let home = self.links.use_slot(slot_of(destination(step).ok_or(BROKEN)?))?;
        let Some(command @ (Command::Copy(copy) | Command::Rename(copy))) = step.write() else {
            let state = TransferState::Unavailable(None);
            return self.compute_at(home, step, &state, reply_bytes)?.map_err(|_| BROKEN);
        };
        let route = TransferRoute { key: copy.key.clone(), target: home };
        let state = self.links.env.transfer_state(&route);
        match (self.compute_at(home, step, &state, reply_bytes), state) {
            (Ok(Ok(reply)), _) => Ok(reply),
            (Ok(Err(origin)), _) => {
                let copy_to = matches!(command, Command::Copy(_)).then(|| copy.to.clone());
                let needed = Box::new(NeededTransfer { route, origin, copy_to });
                Err(Refusal::Postponed(Postponed::Transfer(needed)))
            }
            (Err(Refusal::ValuesTooLarge { .. }), TransferState::Unavailable(Some(refusal)))
            | (Err(refusal), _) => Err(refusal),
        }
    }

    /// If the step needs a transfer, its request must be rolled back.
    fn compute_at(
        &mut self,
        home: ShardId,
        step: &TransactionStep,
        state: &TransferState,
        reply_bytes: usize,
    ) -> Result<IfTransferred<Reply>, Refusal> {
        let fetched = self.foreign_operands(step, home, state)?;
        let missing = fetched.as_ref().err().cloned();
        // The destination may refuse any value, as in `RENAMENX`. Then nothing needs to be sent.
        let operands = fetched
            .unwrap_or_else(|_| Vec::from_iter(step.key().cloned().map(KeyOperand::placeholder)));
        let task = OverlayTask::Compute { step: Box::new(step.clone()), operands, reply_bytes };
        let (_, result) = self.links.ask(vec![(home, task)])?.pop().ok_or(BROKEN)?;
        let (reply, changed) = match (result, missing) {
            (TaskResult::NeedsTransfer(origin), _)
            | (TaskResult::Computed { reply: Reply::Set { .. }, .. }, Some(origin)) => {
                return Ok(Err(origin));
            }
            (TaskResult::Computed { reply, changed }, _) => (reply, changed),
            _ => return Err(BROKEN),
        };
        for result in changed {
            let owner = self.links.use_slot(slot_of(&result.key))?;
            let write = result.shifted(self.links.ttl_shift_ms(home, owner)).into_write(step);
            if let Reply::Refused(refusal) = self.step(write, &mut 0)? {
                return Err(refusal);
            }
        }
        Ok(Ok(reply))
    }

    fn foreign_operands(
        &mut self,
        step: &TransactionStep,
        home: ShardId,
        state: &TransferState,
    ) -> Result<IfTransferred<Vec<KeyOperand>>, Refusal> {
        let mut by_shard = BTreeMap::<ShardId, Vec<Bytes>>::new();
        for key in BTreeSet::from_iter(step.keys()) {
            by_shard.entry(self.links.use_slot(slot_of(key))?).or_default().push(key.clone());
        }
        // Only an opened shard says where its overlay is, and what its wall time is.
        let holds = (by_shard.iter().filter(|(shard, _)| !self.links.is_opened(**shard)))
            .map(|(shard, keys)| (*shard, OverlayTask::Open { slot: slot_of(&keys[0]), id: None }))
            .collect();
        self.links.ask(holds)?;
        by_shard.remove(&home);
        let env = self.links.env;
        let fetch = |(shard, mut keys): (ShardId, Vec<Bytes>)| {
            let travel = !(env.is_local(shard) && env.is_local(home));
            let base = match state {
                TransferState::Unavailable(_) => {
                    return (shard, OverlayTask::Fetch { keys, travel });
                }
                TransferState::Missing => None,
                TransferState::Received(id) => Some(*id),
            };
            (shard, OverlayTask::FetchSource { key: keys.remove(0), travel, base })
        };
        let mut operands = Vec::new();
        for (shard, result) in self.links.ask(by_shard.into_iter().map(fetch).collect())? {
            let own = match result {
                TaskResult::Operands(own) => own,
                TaskResult::NeedsTransfer(origin) => return Ok(Err(origin)),
                _ => return Err(BROKEN),
            };
            let shift_ms = self.links.ttl_shift_ms(shard, home);
            operands.extend(own.into_iter().map(|operand| operand.shifted(shift_ms)));
        }
        let bytes: usize = operands.iter().map(KeyOperand::copied_bytes).sum();
        self.links.current.copied_bytes += bytes;
        let bytes_max = match self.budget {
            budget if bytes > budget.request_bytes => budget.request_bytes,
            budget if self.links.current.copied_bytes > budget.work_bytes => budget.work_bytes,
            _ => return Ok(Ok(operands)),
        };
        Err(Refusal::ValuesTooLarge { bytes_max: bytes_max as u64 })
    }
}
