//! An edit of a string costs what it changes, and no client can tell how the string is stored.

use std::sync::Arc;

use proptest::collection::vec;
use proptest::sample::select;

use super::call_rows::{redis, timed_machine};
use super::collections::collection_limits::{command, together};
use super::script_rules::{entry, eval, script};
use super::transfers::{chunks_of, must, restore};
use super::*;
use crate::collection::PagedString;
use crate::shard::machine::commands::tests::{get, run};
use crate::types::RespValue::{self, Integer};
use crate::types::commands::fields::CacheSettings;
use crate::types::compression::Codec;
use crate::types::{CallOrigin, FeedMode, RecordFeed};

/// The size of Redisson's Bloom filter for a million items.
const FILTER_BYTES: usize = 912_305;

/// `K` is a key, `N` a byte offset, `B` a bit offset, `V` a value, and `E` elements.
const COMMANDS: &str = "set K V,set K V px 500,set K V ifne V get,getdel K,getex K persist,append K V,append K V,\
    setrange K N V,setrange K N V,getrange K N N,getrange K N -3,strlen K,digest K,object encoding K,memory usage K,\
    rename K K,copy K K replace,pexpire K 700,incr K,incrbyfloat K 1,dump K,setbit K B 1,setbit K B 0,getbit K B,\
    bitcount K B B bit,bitpos K 1 N,bitpos K 0 B B bit,bitop xor K K K,bitfield K set i64 B B incrby u9 B N,\
    pfadd h E,pfadd h N,pfadd h N B,pfcount h,pfmerge K h,pfcount K h";

pub(super) fn any_line() -> impl Strategy<Value = String> {
    let commands = select(Vec::from_iter(COMMANDS.split(',')));
    (commands, any::<[u8; 10]>()).prop_map(|(command, numbers)| {
        let fill = |(word, n): (&str, u8)| {
            // Near the ends of chunks.
            let offset = (4_064 * usize::from(n % 4) + usize::from(n / 4)).saturating_sub(8);
            match word {
                "K" => (n % 3).to_string(),
                "N" => offset.to_string(),
                "B" => (8 * offset + usize::from(n % 7)).to_string(),
                "V" => ["aé€", "7"][usize::from(n % 2)].repeat([1, 5, 700][usize::from(n % 3)]),
                "E" => Vec::from_iter((0..1_000).map(|at| format!("{n}-{at}"))).join(" "),
                _ => word.to_owned(),
            }
        };
        Vec::from_iter(command.split(' ').zip(numbers).map(fill)).join(" ")
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn commands_answer_as_at_level_4(lines in vec(any_line(), 60..120)) {
        let mut new = timed_machine(64 << 20);
        let mut old = Machine { level: Level::FOUR, ..timed_machine(64 << 20) };
        for line in &lines {
            prop_assert_eq!(redis(&mut new, line), redis(&mut old, line), "{:.60}", line);
            for key in ["0", "1", "2", "h"] {
                prop_assert_eq!(get(&new, key), get(&old, key), "{:.60}", line);
            }
            let sizes = |machine: &Machine| (machine.bytes(), machine.unspillable_bytes());
            prop_assert_eq!(sizes(&new), sizes(&old));
        }
        prop_assert!(old.entries().all(|entry| !entry.is_edited()));
        prop_assert_eq!(new.verify(0, usize::MAX), Ok(None));
        prop_assert_eq!(restore(chunks_of(&mut new, 100)).unwrap().digest(), new.digest());
    }
}

fn chunks(machine: &Machine, key: &str) -> PagedString {
    machine.entry(key.as_bytes()).unwrap().paged().expect("an edit leaves chunks")
}

/// The bytes that `edit` copies of a string.
pub(super) fn copied_bytes(
    machine: &mut Machine,
    key: &str,
    edit: impl FnOnce(&mut Machine),
) -> usize {
    let old = chunks(machine, key);
    edit(machine);
    chunks(machine, key).unshared_chunks(&old).map(|(_, _, new)| new.len()).sum()
}

fn with_value(level: Level, length: usize, compression: Codec) -> Machine {
    let mut machine = Machine { level, ..timed_machine(256 << 20) };
    let mut set = put("k", &"\0".repeat(length)).command;
    CacheSettings { compression, ..CacheSettings::default() }.compress(&mut set);
    run(&mut machine, set);
    machine
}

#[test]
fn an_edit_copies_one_chunk_at_every_size() {
    for length in [4_097, 16_384, 65_536, FILTER_BYTES, (1 << 20) - 9, 9 << 20] {
        for (has_tier, compression) in
            [(false, Codec::Off), (true, Codec::Off), (false, Codec::Lz4)]
        {
            let mut machine = with_value(Level::MAX, length, compression);
            if has_tier {
                machine.set_tier(Arc::default());
            }
            run(&mut machine, Command::RecordFeed(RecordFeed::new(FeedMode::Replication)));
            must(&mut machine, "setbit k 0 1");
            machine.snapshot_begin();
            // A short last chunk lies within its leaf, and is copied with that.
            let chunk = 254 + if length > 1 << 20 { 16 << 10 } else { 4 << 10 };
            for line in
                ["setbit k 30000 1", "setrange k 999 x", "append k x", "bitfield k incrby u8 8 1"]
            {
                let alone = copied_bytes(&mut machine, "k", |machine| must(machine, line));
                assert!((1..=chunk).contains(&alone), "{line} on {length}: {alone}");
            }
            let lines = ["setbit k 30001 1", "pexpire k 99", "setrange k 9 x"];
            let multi =
                |machine: &mut Machine| drop(together(machine, &lines, CallOrigin::Request));
            assert!((1..=chunk).contains(&copied_bytes(&mut machine, "k", multi)));
            let scripted =
                |machine: &mut Machine| drop(eval(machine, vec![script(1, "setbit k 7 1")]));
            assert!((1..=chunk).contains(&copied_bytes(&mut machine, "k", scripted)));
        }
    }
}

#[test]
fn an_add_to_a_dense_hyperloglog_copies_one_chunk() {
    let mut machine = timed_machine(1 << 20);
    let elements = Vec::from_iter((0..3_000).map(|n| n.to_string())).join(" ");
    must(&mut machine, &format!("pfadd h {elements}"));
    must(&mut machine, "pfadd h a b c d e f");
    let add =
        |n| copied_bytes(&mut machine, "h", |machine| must(machine, &format!("pfadd h x{n}")));
    let most = (0..20).map(add).max();
    assert!(most.is_some_and(|bytes| (1..2 * 4_096).contains(&bytes)), "{most:?}");
}

#[test]
fn a_script_sets_5000_bits_of_a_filter_for_a_million_items() {
    let set_bits =
        Vec::from_iter((0..5_000).map(|n| format!("SETBIT k {} 1", 1_459 * n))).join("; ");
    let mut machine = with_value(Level::MAX, FILTER_BYTES, Codec::Off);
    eval(&mut machine, vec![script(1, &set_bits)]);
    assert_eq!(redis(&mut machine, "bitcount k"), Integer(5_000));
}

/// The work limit of these requests is 64 MiB.
#[test]
fn the_work_limit_counts_the_bytes_that_a_step_uses() {
    for compression in [Codec::Off, Codec::Zstd] {
        for (template, fits) in [
            ("setbit k N 1", true),
            ("getbit k N", true),
            ("bitfield k incrby u8 N 1", true),
            ("setrange k N x", true),
            ("append k N", true),
            ("getrange k N N", true),
            ("bitcount k N N", true),
            ("bitcount k", false),
            ("bitpos k 1", false),
        ] {
            let lines =
                Vec::from_iter((0..80).map(|n| template.replace('N', &(9_000 * n).to_string())));
            let lines = Vec::from_iter(lines.iter().map(String::as_str));
            let runs = |level| {
                let mut machine = with_value(level, FILTER_BYTES, compression);
                let run = |machine: &mut Machine| together(machine, &lines, CallOrigin::Request);
                match machine.with_limits(RequestLimits::SMALL, run) {
                    Reply::Transaction(replies) => {
                        !matches!(replies.last(), Some(Reply::Refused(_)))
                    }
                    Reply::Refused(Refusal::TooMuchWork { .. }) => false,
                    other => panic!("{template}: {other:?}"),
                }
            };
            assert_eq!(runs(Level::MAX), fits, "{template}, {compression:?}");
            let was_free = template.starts_with("getrange") && compression == Codec::Off;
            assert_eq!(runs(Level::FOUR), was_free, "{template}, {compression:?}");
        }
    }
}

#[test]
fn edits_share_an_entry_and_ask_for_no_room() {
    let mut machine = with_value(Level::MAX, FILTER_BYTES, Codec::Off);
    let lines = ["setrange k 900000 x", "setbit k 7000000 1", "append k x", "pexpire k 99"];
    let writes = Vec::from_iter(lines.repeat(100).into_iter().map(command));
    assert_eq!(machine.units_within(writes.chunks(1), FILTER_BYTES), 400, "only the first copies");
    must(&mut machine, lines[0]);
    assert_eq!(machine.units_within(writes.chunks(1), 0), 400);
    assert!(machine.growth(&writes) < 100_000);
}

#[test]
fn predicted_growth_covers_the_copies_of_an_edited_string_that_grows() {
    for copy in ["bitop or dN k", "copy k dN"] {
        let mut machine = with_value(Level::MAX, 500_000, Codec::Off);
        must(&mut machine, "append k x");
        let mut writes = vec![command("setbit k 8000000 1")];
        writes.extend((0..3).map(|n| command(&copy.replace('N', &n.to_string()))));
        let predicted = machine.bytes() + machine.growth(&writes);
        apply(&mut machine, &at(0, writes));
        assert!((4_000_000..=predicted).contains(&machine.bytes()), "{copy}: {predicted}");
    }
}

#[test]
fn a_script_decompresses_a_string_for_itself_and_sees_its_own_writes() {
    let machine = with_value(Level::MAX, 9_000, Codec::Lz4);
    let batch = entry(
        &machine,
        vec![script(1, "GETBIT k 1; SETBIT k 1 1; GETBIT k 1; SET k A; GETBIT k 7")],
    );
    assert!(machine.budget.decompressed.is_none());
    let (mut machine, mut replies) = (machine, Vec::new());
    machine.apply_at(script_rules::INDEX + 1, &batch, &mut replies);
    let expected = vec![Integer(0), Integer(0), Integer(1), RespValue::OK, Integer(1)];
    assert_eq!(replies, [Reply::Resp(crate::types::PackedResp::new(&RespValue::Array(expected)))]);
    assert!(machine.budget.decompressed.is_none(), "INV-8: no entry keeps it");
}

#[test]
fn the_memory_check_finds_a_damaged_string() {
    let mut machine = with_value(Level::MAX, 9_000, Codec::Off);
    must(&mut machine, "append k x");
    let id = machine.find_alive(b"k").unwrap();
    machine.keyspace.damage(id, 1);
    assert_eq!(machine.verify(0, usize::MAX), Err(id));
}
