//! Batches that are logged as parts.

use bytes::Bytes;

use crate::codec::part_record::{ShardEntry, check_entry_format, encode_commands, is_long};
use crate::shard::assembly::checksum_with;
use crate::shard::machine::tests::policies::change;
use crate::shard::machine::tests::script_rules::{INDEX, entry, script};
use crate::shard::machine::tests::{at, config, put, value_of};
use crate::shard::machine::{Machine, MachineConfig};
use crate::shard::snapshot::restore::MachineRestorer;
use crate::types::{
    Batch, Command, EvictionPolicy, Postponed, Refusal, Reply, RequestId, SlotSet, Transaction,
    TransactionStep, Watch, Write, wire,
};

const RUN_AGAIN: Reply = Reply::Refused(Refusal::Postponed(Postponed::Unspecified));

struct LoggedMachine {
    machine: Machine,
    index: u64,
}

impl LoggedMachine {
    fn new() -> Self {
        Self::owning(SlotSet::all())
    }

    fn owning(owned: SlotSet) -> Self {
        let machine = Machine::new(MachineConfig { owned, ..config(1 << 20) });
        LoggedMachine { machine, index: INDEX }
    }

    /// The replies of the last entry.
    fn apply(&mut self, entries: &[ShardEntry]) -> Vec<Reply> {
        let mut replies = Vec::new();
        for entry in entries {
            self.index += 1;
            replies.clear();
            let entry = ShardEntry::decode(entry.encode()).unwrap();
            self.machine.apply_entry(self.index, entry, &mut replies).unwrap();
            assert_eq!(self.machine.feed_stats().applied, self.index);
        }
        replies
    }

    fn restored(&mut self) -> Self {
        let mut restorer = MachineRestorer::new();
        self.machine.snapshot_begin();
        while let Some(chunk) = self.machine.snapshot_chunk(1) {
            restorer.push(chunk).unwrap();
        }
        LoggedMachine { machine: restorer.finish().unwrap(), index: self.index }
    }
}

/// Parts of four bytes, and the run entry.
fn in_parts(batch: &Batch) -> Vec<ShardEntry> {
    let commands = encode_commands(&batch.writes);
    let run = ShardEntry::run_of(batch, commands.chunks(4).fold(0, checksum_with));
    let parts = commands.chunks(4).map(Bytes::copy_from_slice).enumerate();
    parts.map(|(at, bytes)| ShardEntry::Part { is_first: at == 0, bytes }).chain([run]).collect()
}

fn large() -> Batch {
    let request_id = Some(RequestId { session: 2, sequence: 1 }.into());
    at(50, vec![Write { request_id, ..put("k", "a large value") }])
}

fn small() -> ShardEntry {
    ShardEntry::Batch(at(10, vec![put("k", "small")]))
}

#[test]
fn parts_with_a_write_and_a_snapshot_between_them_equal_one_entry() {
    let (entries, mut whole) = (in_parts(&large()), LoggedMachine::new());
    let replies = whole.apply(&[small(), ShardEntry::Batch(large())]);
    for cut in 1..entries.len() {
        let mut shard = LoggedMachine::new();
        let digest = shard.machine.digest();
        shard.apply(&entries[..cut]);
        assert_ne!(shard.machine.digest(), digest);
        assert_eq!((shard.machine.log_time_ms(), shard.machine.version().0), (0, 0));
        shard.apply(&[small()]);
        let mut shard = shard.restored();
        assert_eq!(shard.apply(&entries[cut..]), replies);
        assert_eq!(shard.machine.digest(), whole.machine.digest());
    }
}

#[test]
fn a_run_entry_checks_request_id_and_ownership() {
    let (entries, mut shard) = (in_parts(&large()), LoggedMachine::new());
    let first = shard.apply(&entries);
    shard.apply(&[small()]);
    assert_eq!(shard.apply(&entries), first);
    assert_eq!(value_of(&shard.machine, "k").unwrap(), "small");
    let replies = LoggedMachine::owning(SlotSet::empty()).apply(&entries);
    assert!(matches!(replies[..], [Reply::Refused(Refusal::NotOwner { .. })]), "{replies:?}");
}

/// What stops the transaction comes after its last part.
#[test]
fn a_run_entry_checks_watches_and_room_and_applies_all_or_nothing() {
    let steps = ["a", "b"].map(|key| TransactionStep::Write(put(key, "v").command)).to_vec();
    let transaction = Transaction::new(vec![Watch::of("k".into(), None)], steps);
    let entries = in_parts(&at(50, vec![Command::Transaction(transaction).into()]));
    let room_for = |keys| ShardEntry::Batch(at(10, vec![change(EvictionPolicy::NoEviction, keys)]));
    for (between, applies) in [(small(), false), (room_for(1), false), (room_for(2), true)] {
        let (mut shard, mut log) = (LoggedMachine::new(), entries.clone());
        log.insert(entries.len() - 1, between);
        let replies = shard.apply(&log);
        let written = ["a", "b"].map(|key| value_of(&shard.machine, key).is_some());
        assert_eq!(written, [applies; 2], "{replies:?}");
        assert_eq!(shard.machine.assembled_bytes(), 0);
    }
}

#[test]
fn a_batch_whose_parts_were_dropped_is_refused_and_can_be_retried() {
    let entries = in_parts(&large());
    for other in [ShardEntry::Cancel, ShardEntry::Part { is_first: true, bytes: "x".into() }] {
        for cut in 1..entries.len() {
            let (mut shard, mut broken) = (LoggedMachine::new(), entries.clone());
            broken.insert(cut, other.clone());
            assert_eq!(shard.apply(&broken), [RUN_AGAIN]);
            assert_eq!(value_of(&shard.machine, "k"), None);
            assert!(matches!(shard.apply(&entries)[..], [Reply::Set { .. }]));
        }
    }
}

#[test]
fn only_parts_may_come_between_a_script_and_its_result() {
    let results = entry(&LoggedMachine::new().machine, vec![script(1, "INCR a")]);
    let mut among_parts = in_parts(&large());
    *among_parts.last_mut().unwrap() = ShardEntry::Batch(results.clone());
    for entries in [in_parts(&results), among_parts] {
        for cut in 0..entries.len() {
            let mut shard = LoggedMachine::new();
            shard.apply(&entries[..cut]);
            assert!(matches!(shard.restored().apply(&entries[cut..])[..], [Reply::Resp(_)]));
            shard.apply(&[small()]);
            assert_eq!(shard.apply(&entries[cut..]), [RUN_AGAIN]);
            assert_eq!(value_of(&shard.machine, "a"), None);
        }
    }
}

#[test]
fn golden_bytes() {
    for (entry, golden) in [
        (ShardEntry::Part { is_first: true, bytes: "a".into() }, "030161"),
        (ShardEntry::Part { is_first: false, bytes: "a".into() }, "030261"),
        (ShardEntry::Cancel, "0303"),
        (ShardEntry::Long(at(9, Vec::new())), "03040209000000"),
        (ShardEntry::run_of(&at(9, vec![put("k", "v")]), 7), "0305070000000000000002090000010003"),
    ] {
        let bytes = entry.encode();
        assert_eq!(wire::hex(&bytes), golden);
        assert_eq!(
            (check_entry_format(&bytes), is_long(&bytes)),
            (Ok(()), entry.batch().is_some())
        );
        assert!(
            (0..bytes.len())
                .all(|end| ShardEntry::decode(bytes.slice(..end)).as_ref() != Ok(&entry))
        );
    }
    assert!(matches!(check_entry_format(&[4]), Err(wire::Error::Newer(_))));
}
