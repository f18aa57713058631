//! Runs the call rows of the command table against the machine.

use bytes::Bytes;

use crate::redis::call::{CallFn, Db, Ttl, View, WriteFn};
use crate::redis::error_reply::error_reply;
use crate::redis::{TOO_LONG, command_table};
use crate::shard::keyspace::{EntryId, EntryParts};
use crate::shard::machine::work::ApplyWork;
use crate::shard::machine::{Due, Machine};
use crate::types::limits::TRANSACTION_WORK_BYTES_MAX;
use crate::types::{Answer, Call, PackedResp, Reason, Refusal, Reply, RespValue, ValueKind};

impl Machine {
    pub(super) fn call(&mut self, call: &Call, version: u64) -> Reply {
        if let Some(refusal) = call.keys.iter().find_map(|key| self.check_key(key)) {
            return Reply::Refused(refusal);
        }
        if let Some(refusal) = self.too_much_work(call) {
            return Reply::Refused(refusal);
        }
        let result = command_table::function_of(call).and_then(|run| match run {
            CallFn::Read(run) => run(self, &call.keys, &call.args),
            CallFn::Write(run) => self.run_write(run, call, version),
        });
        Reply::Resp(pack(result))
    }

    fn run_write(
        &mut self,
        run: WriteFn,
        call: &Call,
        version: u64,
    ) -> Result<RespValue, RespValue> {
        self.evicting_after(|machine| {
            run(&mut CallWriter { machine, call, version: Some(version) }, &call.keys, &call.args)
        })
    }

    pub(in crate::shard::machine) fn read_call(
        &self,
        call: &Call,
        leader_now_ms: u64,
    ) -> Result<Answer, Due> {
        for key in &call.keys {
            self.lookup(key, leader_now_ms)?;
        }
        let result = command_table::function_of(call).and_then(|run| {
            match (run, self.too_much_work(call)) {
                (_, Some(refusal)) => Err(error_reply(&refusal.into())),
                (CallFn::Read(run), None) => run(self, &call.keys, &call.args),
                (CallFn::Write(_), None) => Err(RespValue::error("ERR a write was sent as a read")),
            }
        });
        Ok(Answer::Resp(pack(result)))
    }

    /// Any key of a call may get the greatest length.
    pub(in crate::shard::machine) fn work_of_call<'a>(
        &self,
        call: &'a Call,
        work: &mut ApplyWork<'a>,
    ) {
        let longest = self.work_of_reading(call, work);
        call.keys.iter().for_each(|key| work.grow(key, longest));
    }

    /// A call may touch the values of all its keys. Returns the greatest length.
    pub(in crate::shard::machine) fn work_of_reading(
        &self,
        call: &Call,
        work: &mut ApplyWork<'_>,
    ) -> usize {
        let (mut longest, mut total) = (0, 0);
        for key in &call.keys {
            // `length` skips the look-up while no value is large, but many small ones add up.
            let held = self.entry(key).filter(|entry| entry.is_alive(self.log_time_ms));
            let length = self
                .length(key, work)
                .max(held.map_or(0, |entry| entry.value_len()))
                .max(call.length_max);
            (longest, total) = (longest.max(length), total + length);
        }
        work.touch(total);
        longest
    }

    fn too_much_work(&self, call: &Call) -> Option<Refusal> {
        if call.keys.len() < 2 {
            return None;
        }
        let mut work = ApplyWork::default();
        self.work_of_reading(call, &mut work);
        let (bytes, bytes_max) = (work.bytes as u64, TRANSACTION_WORK_BYTES_MAX as u64);
        (bytes > bytes_max).then_some(Refusal::TooMuchWork { bytes, bytes_max })
    }
}

fn pack(result: Result<RespValue, RespValue>) -> PackedResp {
    PackedResp::new(&result.unwrap_or_else(|error| error))
}

fn wrong_type() -> RespValue {
    error_reply(&Reason::WrongKind.into())
}

impl View for Machine {
    fn string(&self, key: &[u8]) -> Result<Option<Bytes>, RespValue> {
        // Nothing is due before log time 0.
        match self.lookup(key, 0).unwrap_or(None) {
            Some(entry) if entry.is_lock() => Err(wrong_type()),
            found => Ok(found.map(|entry| entry.value())),
        }
    }
}

/// The machine as one call changes it.
struct CallWriter<'a> {
    machine: &'a mut Machine,
    call: &'a Call,
    /// The version that was set aside for the call, until a write takes it.
    version: Option<u64>,
}

impl CallWriter<'_> {
    /// A slot and a version name one entry, so no two writes share one.
    fn next_version(&mut self) -> u64 {
        self.version.take().unwrap_or_else(|| self.machine.extra_version())
    }

    fn find(&mut self, key: &[u8]) -> Result<Option<EntryId>, RespValue> {
        let found = self.machine.find_alive(key);
        if self.machine.wrong_kind(found) { Err(wrong_type()) } else { Ok(found) }
    }
}

impl View for CallWriter<'_> {
    fn string(&self, key: &[u8]) -> Result<Option<Bytes>, RespValue> {
        self.machine.string(key)
    }
}

impl Db for CallWriter<'_> {
    fn check_length(&self, key: &[u8], length: u64) -> Result<(), RespValue> {
        let fits = length <= self.call.value_bytes_max as u64
            && self.machine.too_large(key, length as usize).is_none();
        if fits { Ok(()) } else { Err(RespValue::error(TOO_LONG)) }
    }

    fn set_string(&mut self, key: &[u8], value: &[u8], ttl: Ttl) -> Result<(), RespValue> {
        self.check_length(key, value.len() as u64)?;
        let found = self.find(key)?;
        let deadline_ms = match found.filter(|_| ttl == Ttl::Keep) {
            Some(id) => self.machine.keyspace.get(id).deadline_ms,
            None => self.machine.deadline_after(self.call.new_ttl_ms),
        };
        let (kind, version) = (ValueKind::Bytes, self.next_version());
        self.machine.put_parts(found, EntryParts { key, value, kind, deadline_ms, version });
        Ok(())
    }

    fn delete(&mut self, key: &[u8]) -> Result<(), RespValue> {
        let found = self.find(key)?;
        let version = self.next_version();
        self.machine.note_removal(key, version);
        if let Some(id) = found {
            self.machine.remove(id);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::machine::commands::tests::{get, version};
    use crate::shard::machine::tests::config;
    use crate::types::Level;

    /// No row writes several keys yet. This function does, and counts those that exist afterwards.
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
        };
        let version = machine.extra_version();
        machine.run_write(write_all, &call, version)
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
        assert!(get(&machine, "{t}0").is_none() && get(&machine, "{t}19").is_some());
    }
}
