//! To a client, a paged string is a string like any other.

use std::sync::Arc;

use proptest::sample::select;

use crate::redis::TOO_LONG;
use crate::redis::plan::Plan;
use crate::redis::tests::planned;
use crate::shard::machine::commands::tests::{get, run, text};
use crate::shard::machine::tests::call_rows::{redis, timed_machine};
use crate::shard::machine::tests::transfers::{chunks_of, must, restore};
use crate::shard::machine::tests::*;
use crate::testing::tiny;
use crate::types::RespValue::{self, Integer};
use crate::types::{Append, Fill, RequestLimits, SetRange};

pub(super) const LONG_BYTES: usize = 1_200_000;

/// `K` is a key, `N` a byte offset, `B` a bit offset, and `V` a value.
const COMMANDS: &str = "set K V,set K V px 500,set K V ifne V get,set K V ifeq V,getset K V,getdel K,getex K persist,\
    append K V,append K V,setrange K N V,setrange K N V,getrange K N N,getrange K N -3,strlen K,type K,digest K,\
    object encoding K,memory usage K,rename K K,copy K K replace,pexpire K 700,incr K,incrbyfloat K 1,del K,\
    rpush K V,llen K,setbit K B 1,setbit K B 0,getbit K B,bitcount K,bitcount K B B bit,bitpos K 1 N,bitpos K 0 B B bit,\
    bitop and K K K,bitop xor K K K,bitop not K K,bitfield K set i64 B B incrby u9 B N,bitfield_ro K get i64 B";

fn any_line() -> impl Strategy<Value = String> {
    let commands = select(Vec::from_iter(COMMANDS.split(',')));
    (commands, any::<[u8; 10]>()).prop_map(|(command, numbers)| {
        let fill = |(word, n): (&str, u8)| match word {
            "K" => (n % 3).to_string(),
            "N" => (n % 90).to_string(),
            "B" => (3 * usize::from(n)).to_string(),
            "V" => ["aé€", "7"][usize::from(n % 2)].repeat(1 + usize::from(n % 7) * 5),
            _ => word.to_owned(),
        };
        Vec::from_iter(command.split(' ').zip(numbers).map(fill)).join(" ")
    })
}

pub(in crate::shard::machine::tests) fn large_machine() -> Machine {
    timed_machine(256 << 20)
}

/// Fills a key with `LONG_BYTES` of text that becomes stale after 100 ms.
pub(in crate::shard::machine::tests) fn fill_long(machine: &mut Machine, key: &'static str) {
    let fill = Fill {
        key: key.into(),
        value: text(&"é".repeat(LONG_BYTES / 2)),
        soft_ms: Some(100),
        expiry: Expiry::Never,
        cost_ms: 7,
        token: 1,
        since: Some(machine.version()),
    };
    assert!(matches!(run(machine, Command::Fill(fill)), Reply::Set { .. }));
    assert!(machine.entry(key.as_bytes()).unwrap().is_paged());
}

fn set_range(offset: usize, value: &str) -> Command {
    let (offset, value) = (offset as u64, text(value));
    Command::SetRange(SetRange { key: "k".into(), offset, value, new_ttl_ms: None })
}

/// A `SETBIT` call, as a node without a value limit of its own plans it.
fn set_bit(offset: usize) -> Command {
    let Ok(Plan::Step { step: TransactionStep::Write(Command::Call(mut call)), .. }) =
        planned(&[b"setbit", b"k", offset.to_string().as_bytes(), b"1"])
    else {
        panic!("a call")
    };
    let fields = Arc::get_mut(&mut call).unwrap();
    fields.length_max = offset / 8 + 1;
    fields.value_bytes_max = RequestLimits::CEILING.value_bytes;
    Command::Call(call)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn commands_answer_as_for_a_flat_string(
        level in level_from(Level::THREE),
        lines in prop::collection::vec(any_line(), 60..120),
    ) {
        let [mut flat, mut paged] = [(); 2].map(|()| Machine { level, ..large_machine() });
        let mut flat_max = 24;
        for line in &lines {
            let expected = redis(&mut flat, line);
            // A sum is always stored flat. It can exceed only the tiny limit.
            if let RespValue::Bulk(sum) = &expected && line.starts_with("incrbyfloat") {
                flat_max = flat_max.max(sum.len());
            }
            let _tiny = tiny::enable();
            prop_assert_eq!(paged.as_long(|paged| redis(paged, line)), expected, "{}", line);
            for key in ["0", "1", "2"] {
                prop_assert_eq!(get(&paged, key), get(&flat, key), "{}", line);
            }
            prop_assert_eq!(paged.bytes(), flat.bytes());
            let mut strings = paged.entries().filter(|entry| entry.is_string());
            prop_assert!(strings.all(|entry| entry.is_paged() || entry.value_len() <= flat_max));
        }
        prop_assert_eq!(restore(chunks_of(&mut paged, 100)).unwrap().digest(), paged.digest());
    }
}

#[test]
fn only_level_3_has_long_strings() {
    let mut machine = Machine { level: Level::TWO, ..large_machine() };
    assert_eq!(redis(&mut machine, "setbit k 10000000 1"), RespValue::error(TOO_LONG));
    let mut machine = large_machine();
    assert_eq!(redis(&mut machine, "setbit k 10000000 1"), Integer(0));
    assert_eq!(redis(&mut machine, "setbit k 536870912 1"), RespValue::error(TOO_LONG));
    assert_eq!(redis(&mut machine, "bitpos k 1"), Integer(10_000_000));
    assert_eq!(redis(&mut machine, "bitop not n k"), Integer(1_250_001));
    assert_eq!(redis(&mut machine, "bitcount n"), Integer(10_000_007));
    assert_eq!(machine.unspillable_bytes(), machine.bytes());
    let value_max = machine.request_limits().value_bytes;
    assert_eq!(machine.too_large(b"k", value_max), None);
    assert!(machine.too_large(b"k", value_max + 1).is_some(), "the limit is exact");
}

#[test]
fn growth_is_work_and_the_length_is_not() {
    let mut machine = large_machine();
    for far in [set_range(20 << 20, "x"), set_bit(160 << 20)] {
        assert_eq!(run(&mut machine, far), Reply::Refused(Refusal::NeedsLong));
    }
    assert_eq!(machine.bytes(), 0);
    let append = Command::Append(Append { key: "k".into(), value: text("x"), new_ttl_ms: None });
    let edits = [set_range(LONG_BYTES, "x"), set_bit(8 * LONG_BYTES), append].map(write);
    let edits = Vec::from_iter(edits.into_iter().cycle().take(300));
    let growth = machine.growth(&edits);
    assert_eq!(machine.units_within(edits.chunks(1), 2 * LONG_BYTES), 300);
    apply(&mut machine, &at(0, edits.clone()));
    assert_eq!(redis(&mut machine, "strlen k"), Integer(LONG_BYTES as i64 + 101));
    assert!((machine.bytes()..2 * machine.bytes()).contains(&growth), "{growth}");
    assert_eq!(machine.units_within(edits.chunks(1), 0), 300);
    assert!(machine.growth(&edits) < 100_000);
}

#[test]
fn a_read_copies_its_range_outside_the_lock() {
    let (mut machine, mut late) = (large_machine(), Vec::new());
    fill_long(&mut machine, "k");
    let query = Query::GetRange(GetRange { key: "k".into(), start: -4, end: -1 });
    let mut answers = machine.read_all_lazily(&[query], 0, true, |_| {}, &mut late).unwrap();
    run(&mut machine, set_range(LONG_BYTES - 4, "late"));
    assert_eq!(late[0].work_bytes(), 4);
    late.remove(0).finish(&mut answers);
    assert!(matches!(&answers[0], Answer::Value(Some(found)) if found.value == text("éé")));
}

#[test]
fn the_kind_and_the_times_of_a_fill_last_until_an_edit_ends_them() {
    let state = |machine: &Machine, key: &str| {
        let entry = machine.entry(key.as_bytes()).unwrap();
        (entry.kind, entry.refill().map(|refill| (refill.soft_ms, refill.cost_ms)))
    };
    let mut machine = large_machine();
    fill_long(&mut machine, "k");
    must(&mut machine, "expire k 9");
    must(&mut machine, "copy k copy");
    let mut machine = restore(chunks_of(&mut machine, 100_000)).unwrap();
    assert_eq!(state(&machine, "k"), (ValueKind::Text, Some((100, 7))));
    assert_eq!(state(&machine, "copy"), (ValueKind::Text, None));
    for (offset, data, kind) in
        [(2, "ab", ValueKind::Text), (2, "a", ValueKind::Bytes), (1, "a", ValueKind::Bytes)]
    {
        run(&mut machine, set_range(offset, data));
        assert_eq!(state(&machine, "k"), (kind, None), "{data} at {offset}");
        must(&mut machine, "copy copy k replace");
    }
}

#[test]
fn a_growing_string_evicts_other_keys() {
    for grow in [set_range(2 * LONG_BYTES, "x"), set_bit(16 * LONG_BYTES)] {
        let mut machine = Machine::new(config(5 << 20));
        ["k", "a", "b", "c"].into_iter().for_each(|key| fill_long(&mut machine, key));
        run(&mut machine, grow);
        assert_eq!(recency(&machine), [b"k", b"c", b"b"]);
    }
}
