use super::*;
use crate::shard::machine::tests::{apply, at};
use crate::shard::snapshot::record::format_of;
use crate::types::{Command, Flush};

fn step(machine: &mut Machine, line: &str) -> (RespValue, u64) {
    apply(machine, &at(machine.log_time_ms() + 1, Vec::new()));
    (redis(machine, line), machine.digest())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// INV-3. The restored trees have another shape than those that grew by commands.
    #[test]
    fn a_replica_from_a_snapshot_under_writes_equals_one_that_applied_the_log(
        level in level_from(Level::TWO),
        before in prop::collection::vec(any_line(), 0..60),
        after in prop::collection::vec(any_line(), 40..120),
        chunk_bytes in 1..30_000usize,
    ) {
        let mut applied = all_forms_at(level);
        before.iter().for_each(|line| drop(step(&mut applied, line)));
        applied.snapshot_begin();
        let (mut chunks, mut results) = (Vec::new(), Vec::new());
        for line in &after {
            chunks.extend(applied.snapshot_chunk(chunk_bytes));
            results.push(step(&mut applied, line));
        }
        chunks.extend(std::iter::from_fn(|| applied.snapshot_chunk(chunk_bytes)));
        prop_assert!(chunks.iter().all(|chunk| chunk.len() < 2 * chunk_bytes + 10_000));
        let mut replica = restore(chunks).unwrap();
        for (line, result) in after.iter().zip(results) {
            prop_assert!(step(&mut replica, line) == result, "{:.60}", line);
        }
    }
}

#[test]
fn a_flush_between_two_pages_leaves_the_snapshot_whole() {
    let mut machine = all_forms();
    let expected = contents(&machine);
    machine.snapshot_begin();
    let mut chunks = Vec::from_iter(machine.snapshot_chunk(20_000));
    run(&mut machine, Command::Flush(Flush::all()));
    chunks.extend(std::iter::from_fn(|| machine.snapshot_chunk(20_000)));
    assert_eq!(contents(&restore(chunks).unwrap()), expected);
}

/// Changes a byte, and corrects the checksum.
fn altered(chunk: &[u8], at: usize, byte: u8) -> Bytes {
    let mut body = chunk[..chunk.len() - 4].to_vec();
    body[at] = byte;
    [&body[..], &crc32c::crc32c(&body).to_le_bytes()].concat().into()
}

#[test]
fn altered_records_never_give_other_contents() {
    let mut machine = started(large_config());
    for key in ["{t}h", "{t}s", "{t}z", "{t}x"] {
        fill(&mut machine, key, 3, 1);
    }
    fill(&mut machine, "{t}l", 130, 1);
    let (chunks, expected) = (chunks_of(&mut machine, 400), contents(&machine));
    let (mut refused, mut tried) = (0, 0);
    for (number, chunk) in chunks.iter().enumerate() {
        for at in 0..chunk.len() - 4 {
            let mut damaged = chunks.clone();
            damaged[number] = altered(chunk, at, chunk[at] ^ (1 << (at % 8)));
            tried += 1;
            match restore(damaged) {
                Ok(restored) => assert_eq!(contents(&restored), expected, "byte {at} of {number}"),
                Err(_) => refused += 1,
            }
        }
    }
    assert!(refused > tried * 3 / 4, "{refused} of {tried}");
    // The header of level 2 is that of level 1, so only the records show the wrong level.
    (machine.level, machine.removed_keys) = (Level::TWO, Default::default());
    let chunks = chunks_of(&mut machine, 400);
    let level_1 = chunks.iter().map(|chunk| altered(chunk, 4, format_of(Level::ONE)));
    assert_eq!(restore(level_1).err(), Some(wire::Error::Malformed { what: "snapshot level" }));
}
