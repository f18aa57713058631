//! Runs the call rows of the command table against the machine.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::redis::call::{CallFn, WriteFn};
use crate::redis::command_table;
use crate::shard::machine::budgets::call_budget::{CallMeter, limit_error, node_memory_error};
use crate::shard::machine::budgets::work::ApplyWork;
use crate::shard::machine::call_scope::CallScope;
use crate::shard::machine::long::requests::UNLIMITED;
use crate::shard::machine::read::late_answer::LateSink;
use crate::shard::machine::{Due, Machine};
use crate::types::limits::{BATCH_WORK_BYTES_MAX, FLAT_VALUE_BYTES_MAX, KEY_BYTES_MAX};
use crate::types::{
    Answer, Call, CallEffect, CallOrigin, PackedResp, Refusal, Reply, RequestLimits, RespValue,
};

type FunctionResult = Result<RespValue, RespValue>;

impl Machine {
    /// Applies a call that is no step of a transaction.
    pub(super) fn call(&mut self, call: &Call, version: u64) -> Reply {
        if let Some(refusal) = call.keys.iter().find_map(|key| self.not_owned(key)) {
            return Reply::Refused(refusal);
        }
        let is_decided = matches!(call.origin, CallOrigin::Script { .. });
        if self.budget.is_entry_full() && !is_decided {
            return Reply::Refused(Refusal::EntryFull);
        }
        self.budget.request_work = 0;
        self.budget.request_memory = 0;
        self.budget.stored_strings.clear();
        let run = |machine: &mut Machine| machine.call_step(call, true, version, &mut 0);
        // A refusal would leave half a script, or lose the elements of a pop.
        let reply = if is_decided { self.with_limits(UNLIMITED, run) } else { run(self) };
        let Reply::Refused(refusal) = reply else { return reply };
        match self.or_needs_long(refusal) {
            // A node would send these again, in smaller requests.
            refusal if refusal.is_over_budget() && call.effect != CallEffect::Strings => {
                Reply::Resp(PackedResp::new(&limit_error(refusal, self.level)))
            }
            refusal => Reply::Refused(refusal),
        }
    }

    /// Runs a call whose slots are owned, after steps whose replies have `reply_bytes`.
    pub(in crate::shard::machine) fn call_step(
        &mut self,
        call: &Call,
        may_write: bool,
        version: u64,
        reply_bytes: &mut usize,
    ) -> Reply {
        let limits = self.budget_limits();
        let mut long_keys = call.keys.iter().filter(|key| key.len() > KEY_BYTES_MAX);
        let refusal = long_keys.find_map(|key| self.check_key(key));
        if let Some(refusal) = refusal.or_else(|| self.too_much_work(call, limits.work_bytes)) {
            return Reply::Refused(refusal);
        }
        let meter = CallMeter::new(limits, self.budget.request_work, *reply_bytes)
            .after_memory(self.budget.request_memory);
        let is_open = self.open_string(call, &meter);
        let packed = match command_table::function_of(call) {
            _ if is_open.is_err() => pack_within(is_open, &meter, *reply_bytes),
            Ok(CallFn::Write(run)) if may_write => match self.run_write(run, call, &meter, version)
            {
                // INV-5: whatever happened later, a call that has written is never reported as refused.
                (result, true) => Ok(pack(result)),
                (result, false) => pack_within(result, &meter, *reply_bytes),
            },
            function => {
                pack_within(self.run_read(function, call, &meter, version), &meter, *reply_bytes)
            }
        };
        self.budget.entry_work += meter.work().saturating_sub(self.budget.request_work);
        self.budget.request_work = meter.work();
        // A refused call has dropped what it built.
        if packed.is_ok() {
            self.count_memory(meter.memory());
        }
        *reply_bytes += packed.as_ref().map_or(0, PackedResp::heap_bytes);
        match packed {
            Ok(packed) if may_write => Reply::Resp(packed),
            Ok(packed) => {
                let mut is_hit = false;
                for id in call.keys.iter().filter_map(|key| self.id_of(key)) {
                    self.keyspace.mark_used(id);
                    is_hit |= self.keyspace.get(id).is_alive(self.log_time_ms);
                }
                Reply::Read(Box::new(Answer::Resp(packed, is_hit)))
            }
            Err(refusal) => Reply::Refused(refusal),
        }
    }

    /// Charges and decompresses the value of a call on one string, unless an earlier step has done that.
    #[inline]
    fn open_string(&mut self, call: &Call, meter: &CallMeter) -> FunctionResult {
        if let (CallEffect::Strings, [key]) = (call.effect, &call.keys[..])
            && let Some(entry) = self.to_decompress(key)
        {
            meter.charge_work(0, 0, entry.value_len())?;
            self.keep_plain(key);
        }
        Ok(RespValue::Null)
    }

    /// Also returns whether the call wrote.
    fn run_write(
        &mut self,
        run: WriteFn,
        call: &Call,
        meter: &CallMeter,
        version: u64,
    ) -> (FunctionResult, bool) {
        self.note_pop(call, version);
        self.feed_call(call);
        let is_string = call.effect == CallEffect::Strings && self.level.has_large_keys();
        let written = if is_string { call.keys.first() } else { call.target() };
        self.evicting_others_after(written.map(|key| &key[..]), |machine| {
            let mut scope = CallScope::new(machine, call, meter, version);
            let (result, has_written) =
                (run(&mut scope, &call.keys, &call.args), scope.has_written);
            // A write has marked its own key.
            if !has_written || call.keys.len() > 1 {
                call.keys.iter().for_each(|key| scope.mark_used(key));
            }
            (result, has_written)
        })
    }

    fn run_read(
        &self,
        function: Result<CallFn, RespValue>,
        call: &Call,
        meter: &CallMeter,
        seed: u64,
    ) -> FunctionResult {
        match function? {
            CallFn::Read(run) => {
                run(&CallScope::new(self, call, meter, seed), &call.keys, &call.args)
            }
            CallFn::Write(_) => Err(RespValue::error("ERR a write was sent as a read")),
        }
    }

    /// Answers a call outside the log.
    pub(in crate::shard::machine) fn read_call(
        &self,
        call: &Call,
        leader_now_ms: u64,
    ) -> Result<Answer, Due> {
        let mut is_hit = false;
        for key in &call.keys {
            let Some(entry) = self.lookup(key, leader_now_ms)? else { continue };
            self.check_inner_times(entry.tree(), Some(call), leader_now_ms)?;
            is_hit = true;
        }
        self.note_read_time(call, leader_now_ms);
        Ok(Answer::Resp(self.read_reply(call, self.version, &mut 0), is_hit))
    }

    fn note_read_time(&self, call: &Call, leader_now_ms: u64) {
        if call.level.has_timed_reads() {
            self.budget.leader_now_ms.fetch_max(leader_now_ms, Ordering::Relaxed);
        }
    }

    /// Runs a call none of whose keys is due, and adds its work to `work`. Its random choices follow from `seed`.
    pub(in crate::shard::machine) fn read_reply(
        &self,
        call: &Call,
        seed: u64,
        work: &mut usize,
    ) -> PackedResp {
        self.read_within(self.read_limits(call), call, seed, work)
            .unwrap_or_else(|refusal| PackedResp::new(&limit_error(refusal, self.level)))
    }

    /// Runs a call none of whose keys is due (see `read_reply`). A reply above the request limit must also fit `bytes_max`.
    pub(in crate::shard::machine) fn read_reply_up_to(
        &self,
        call: &Call,
        seed: u64,
        bytes_max: usize,
    ) -> PackedResp {
        let limits = self.read_limits(call);
        let reply_bytes = bytes_max.max(self.request_limits().reply_bytes).min(limits.reply_bytes);
        // The node has memory for the reply three times: packed, and twice that to build it.
        let memory_bytes = self.long_limits().memory_bytes.max(2 * reply_bytes);
        let error = match self.read_within(
            RequestLimits { reply_bytes, memory_bytes, ..limits },
            call,
            seed,
            &mut 0,
        ) {
            Ok(packed) => return packed,
            Err(Refusal::ReplyTooLarge { .. }) if reply_bytes < limits.reply_bytes => {
                node_memory_error(reply_bytes)
            }
            Err(refusal) => limit_error(refusal, self.level),
        };
        PackedResp::new(&error)
    }

    /// Runs a call none of whose keys is due (see `read_reply`), within the budget of an ordinary entry. A larger read
    /// leaves a late answer, and its reply here is a placeholder.
    pub(in crate::shard::machine) fn read_briefly(
        &self,
        call: &Arc<Call>,
        seed: u64,
        work: &mut usize,
        sink: LateSink<'_>,
    ) -> PackedResp {
        match self.read_within(self.budget_limits(), call, seed, work) {
            Ok(packed) => packed,
            Err(refusal) if refusal.is_over_budget() && self.may_go_long() => {
                self.read_long(call, seed, sink)
            }
            Err(refusal) => PackedResp::new(&limit_error(refusal, self.level)),
        }
    }

    fn read_within(
        &self,
        limits: RequestLimits,
        call: &Call,
        seed: u64,
        work: &mut usize,
    ) -> Result<PackedResp, Refusal> {
        let mut meter = CallMeter::new(limits, 0, 0);
        meter.leader_now_ms = self.budget.leader_now_ms.load(Ordering::Relaxed);
        let packed = match self.too_much_work(call, limits.work_bytes) {
            Some(refusal) => Err(refusal),
            None => pack_within(
                self.run_read(command_table::function_of(call), call, &meter, seed),
                &meter,
                0,
            ),
        };
        *work += meter.work();
        packed
    }

    /// Answers a call of `read_all_lazily`, whose calls have done `work` so far.
    #[inline(never)]
    pub(in crate::shard::machine) fn read_call_among(
        &self,
        call: &Arc<Call>,
        leader_now_ms: u64,
        are_uses: bool,
        work: &mut usize,
        touch: &mut impl FnMut(&[(u32, &[u8])]),
        sink: LateSink<'_>,
    ) -> Result<Answer, Due> {
        if *work > BATCH_WORK_BYTES_MAX {
            return Ok(Answer::Deferred);
        }
        let (mut is_hit, mut has_tiered) = (false, false);
        for key in &call.keys {
            let hash = self.keyspace.hash_of(key);
            let Some(id) = self.keyspace.find(hash, key) else { continue };
            let entry = self.keyspace.get(id);
            if !self.alive(&entry, leader_now_ms)? {
                continue;
            }
            self.check_inner_times(entry.tree(), Some(call), leader_now_ms)?;
            is_hit = true;
            has_tiered |= entry.tiered().is_some();
            *work += entry.saved_bytes();
            if are_uses {
                self.keyspace.mark_used(id);
            }
            if self.entry_wants_touch(id) {
                touch(&[(hash, key)]);
            }
        }
        self.note_read_time(call, leader_now_ms);
        let seed = self.budget.reads.fetch_add(1, Ordering::Relaxed);
        let reply = match has_tiered {
            true => self.read_reply_lazily(call, seed, work, sink),
            false => self.read_briefly(call, seed, work, sink),
        };
        Ok(Answer::Resp(reply, is_hit))
    }

    /// Any key of a call on strings may get the greatest length. Only the first is written, and so can become paged.
    pub(in crate::shard::machine) fn work_of_call<'a>(
        &self,
        call: &'a Call,
        work: &mut ApplyWork<'a>,
    ) {
        if call.effect == CallEffect::Strings {
            let longest = self.work_of_reading(call, work);
            let grown = if longest > FLAT_VALUE_BYTES_MAX { 1 } else { call.keys.len() };
            let keys = call.keys.iter().take(grown);
            for key in keys.filter(|key| self.may_have_length(key, longest)) {
                work.grow(key, longest);
            }
        } else if call.effect == CallEffect::Loads {
            work.touch(call.length_max);
            work.grow(&call.keys[0], call.length_max.min(call.value_bytes_max));
        }
    }

    /// A call on strings may touch the values of all its keys. Returns the greatest length.
    pub(in crate::shard::machine) fn work_of_reading<'a>(
        &self,
        call: &'a Call,
        work: &mut ApplyWork<'a>,
    ) -> usize {
        if call.effect != CallEffect::Strings {
            return 0;
        }
        let (mut longest, mut total) = (0, 0);
        for key in &call.keys {
            // `length` skips the look-up while no value is large, but many small ones add up.
            let held = self.live_entry(key);
            let before = self.length(key, work).max(held.map_or(0, |entry| entry.value_len()));
            let length = before.max(call.length_max);
            // A call on one string charges what it scans and copies while it runs. Below level 5, that string must be paged.
            let is_metered = call.keys.len() == 1
                && (before > FLAT_VALUE_BYTES_MAX || self.level.has_edited_strings());
            if is_metered {
                self.add_use(key, work);
            }
            let untouched = if is_metered { before } else { 0 };
            (longest, total) = (longest.max(length), total + length - untouched);
        }
        work.touch(total);
        longest
    }

    fn too_much_work(&self, call: &Call, bytes_max: usize) -> Option<Refusal> {
        if call.keys.len() < 2 {
            return None;
        }
        let mut work = ApplyWork::default();
        self.work_of_reading(call, &mut work);
        let (bytes, bytes_max) = (work.bytes as u64, bytes_max as u64);
        (bytes > bytes_max).then_some(Refusal::TooMuchWork { bytes, bytes_max })
    }
}

fn pack(result: FunctionResult) -> PackedResp {
    PackedResp::new(&result.unwrap_or_else(|error| error))
}

/// The reply of a call that has changed nothing, unless it met a limit.
fn pack_within(
    result: FunctionResult,
    meter: &CallMeter,
    earlier_bytes: usize,
) -> Result<PackedResp, Refusal> {
    if let (Err(_), Some(refusal)) = (&result, meter.take_refusal()) {
        return Err(refusal);
    }
    let packed = pack(result);
    if packed.heap_bytes() > 0 {
        meter.check_reply(earlier_bytes + packed.heap_bytes())?;
    }
    Ok(packed)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::redis::call::{Db, Ttl};
    use crate::shard::machine::commands::tests::{get, version};
    use crate::shard::machine::tests::config;
    use crate::types::Level;

    /// Writes all its keys, and counts those that exist afterwards.
    fn write_all(db: &mut dyn Db, keys: &[Bytes], _: &[Bytes]) -> Result<RespValue, RespValue> {
        keys.iter().try_for_each(|key| db.set_string(key, &[7; 500], Ttl::Reset))?;
        let present = keys.iter().filter(|key| matches!(db.string(key), Ok(Some(_))));
        Ok(RespValue::Integer(present.count() as i64))
    }

    /// Writes keys of one slot with one deadline.
    fn write_keys(machine: &mut Machine, count: usize) -> Result<RespValue, RespValue> {
        let call = Call {
            id: 0,
            level: Level::TWO,
            keys: (0..count).map(|n| format!("{{t}}{n}").into()).collect(),
            args: Vec::new(),
            length_max: 500,
            value_bytes_max: 500,
            new_ttl_ms: Some(1_000),
            effect: CallEffect::Strings,
            origin: CallOrigin::Request,
        };
        let version = machine.extra_version();
        machine.run_write(write_all, &call, &CallMeter::new(RequestLimits::SMALL, 0, 0), version).0
    }

    #[test]
    fn each_key_that_a_call_writes_gets_its_own_version() {
        let mut machine = Machine::new(config(1 << 20));
        assert_eq!(write_keys(&mut machine, 3), Ok(RespValue::Integer(3)));
        assert_eq!(["{t}0", "{t}1", "{t}2"].map(|key| version(&machine, key).0), [1, 2, 3]);
        assert_eq!(machine.version().0, 3);
    }

    #[test]
    fn eviction_waits_for_the_end_of_a_call() {
        let mut machine = Machine::new(config(4_096));
        assert_eq!(write_keys(&mut machine, 20), Ok(RespValue::Integer(20)));
        assert!(machine.stats().bytes <= 4_096);
        assert!(get(&machine, "{t}0").is_some(), "the first key is spared");
        assert!(get(&machine, "{t}1").is_none() && get(&machine, "{t}19").is_some());
    }
}
