//! Instructions that the hot pieces take, counted by callgrind: `make bench-instructions`.
//!
//! A count does not depend on what else the machine does, so continuous integration can hold it against a number. It
//! depends on compiler and profile: the numbers are those of Rust 1.100 on x86-64 in the profile of the tests, which is
//! built there anyway. Each piece runs once without operations and once with; the difference is its own.

use std::hint::black_box;
use std::process::Command as Process;

use anyhow::{Context as _, ensure};
use bytes::{Bytes, BytesMut};
use raftcache_core::codec::log_record::encode_batch;
use raftcache_core::codec::resp::encode::{Output, Protocol};
use raftcache_core::codec::resp::parse::{Parser, ParserLimits};
use raftcache_core::shard::machine::{Machine, MachineConfig};
use raftcache_core::types::Level;
use raftcache_core::types::RespValue;
use raftcache_core::types::slot_set::SlotSet;
use raftcache_core::types::{Batch, Command, EvictionPolicy, Expiry, SetEviction};
use raftcache_raft::testing::workload;

/// Operations of one round, and rounds that are counted.
const KEYS: usize = 256;
const ROUNDS: usize = 20;
const VALUE: &[u8] = &[b'v'; 64];
/// Either way: a gain is written down too, or it could be lost again unseen.
const TOLERANCE_PERCENT: usize = 3;

/// Name, instructions an operation, and one round.
type Piece = (&'static str, usize, fn(&mut Machine, &Batch));

const PIECES: [Piece; 7] = [
    ("parse a SET", 1_295, |_, _| {
        let one = [b"*3\r\n$3\r\nSET\r\n$8\r\nkey-0001\r\n$64\r\n", VALUE, b"\r\n"].concat();
        let mut input = BytesMut::from(&one.repeat(KEYS)[..]);
        let mut parser = Parser::new(ParserLimits::default());
        assert_eq!(std::iter::from_fn(|| parser.next(&mut input).ok()?).count(), KEYS);
    }),
    ("encode a set for the log", 490, |_, batch| drop(black_box(encode_batch(batch)))),
    ("apply a set", 3_503, |machine, batch| machine.apply(batch, &mut Vec::new())),
    ("evict for a set by lru", 6_846, |machine, batch| evict(machine, batch, EvictionPolicy::Lru)),
    ("evict for a set by default", 7_169, |machine, batch| {
        evict(machine, batch, EvictionPolicy::VolatileCacheLru)
    }),
    ("look a key up", 1_043, |machine, batch| {
        for key in batch.writes.iter().filter_map(|write| write.command.key()) {
            black_box(machine.get(key, 0));
        }
    }),
    ("encode a reply", 412, |_, _| {
        let mut output = Output::default();
        for _ in 0..KEYS {
            output.put(RespValue::Bulk(Bytes::from_static(VALUE)), Protocol::default());
        }
        black_box(output);
    }),
];

/// The shard holds half of the keys, so each set evicts.
fn evict(machine: &mut Machine, batch: &Batch, policy: EvictionPolicy) {
    if machine.eviction().entries_max == 0 {
        let settings =
            SetEviction { policy, entries_max: KEYS as u64 / 2, ..SetEviction::default() };
        let writes = vec![Command::SetEviction(settings).into()];
        machine.apply(&Batch { writes, ..Batch::default() }, &mut Vec::new());
    }
    machine.apply(batch, &mut Vec::new());
}

fn work(piece: usize, rounds: usize) {
    let set = |n| workload::set(format!("key-{n:012}"), Bytes::from_static(VALUE), Expiry::Never);
    let batch = Batch { writes: (0..KEYS).map(set).collect(), ..Batch::default() };
    let mut machine = Machine::new(MachineConfig {
        bytes_max: 64 << 20,
        hash_seed: 1,
        versions_from: 0,
        migrations_after: Default::default(),
        owned: SlotSet::all(),
        level: Level::MAX,
    });
    machine.apply(&batch, &mut Vec::new());
    (0..rounds).for_each(|_| PIECES[piece].2(&mut machine, &batch));
}

/// Of a process that does `work`.
fn instructions(piece: usize, rounds: usize) -> anyhow::Result<usize> {
    let output = Process::new("valgrind")
        .args(["--tool=callgrind", "--callgrind-out-file=/dev/null"])
        .arg(std::env::current_exe()?)
        .args(["work", &piece.to_string(), &rounds.to_string()])
        .output()
        .context("cannot run valgrind")?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{said}");
    let (_, count) =
        said.lines().find_map(|line| line.split_once("Collected : ")).context("no count")?;
    Ok(count.trim().parse()?)
}

fn main() -> anyhow::Result<()> {
    if let [_, mode, piece, rounds] = &std::env::args().collect::<Vec<_>>()[..]
        && mode == "work"
    {
        work(piece.parse()?, rounds.parse()?);
        return Ok(());
    }
    let mut off = Vec::new();
    for (piece, (name, expected, _)) in PIECES.into_iter().enumerate() {
        let counted = (instructions(piece, ROUNDS)? - instructions(piece, 0)?) / (ROUNDS * KEYS);
        println!("{name:<28}{counted:>6} instructions, {expected} expected");
        if counted.abs_diff(expected) * 100 > expected * TOLERANCE_PERCENT {
            off.push(name);
        }
    }
    // A build that is not incremental divides the code into other units, so other functions are inlined.
    let is_incremental = option_env!("CARGO_INCREMENTAL") != Some("0");
    if !is_incremental || !cfg!(all(debug_assertions, target_arch = "x86_64")) {
        println!("not compared: the numbers are those of `make bench-instructions` on x86-64");
        return Ok(());
    }
    ensure!(
        off.is_empty(),
        "more than {TOLERANCE_PERCENT} % off the numbers in {}: {off:?}",
        file!()
    );
    Ok(())
}
