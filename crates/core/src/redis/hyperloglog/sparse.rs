//! The sparse encoding: an opcode for each run of equal registers. Lengths and ranks are stored minus one.
//!
//! | opcode | run |
//! | --- | --- |
//! | `00llllll` | up to 64 zeros |
//! | `01llllll llllllll` | up to 16,384 zeros |
//! | `1rrrrrll` | up to 4 registers with a rank of up to 32 |

use std::ops::Range;

use smallvec::SmallVec;

use super::estimator::{REGISTERS, RankCounts, Registers};

pub(super) const EMPTY: [u8; 2] = [0x7f, 0xff];
pub(super) const RANK_MAX: u8 = 32;
const RANKED_RUN_MAX: usize = 4;

type Opcodes = SmallVec<u8, 16>;

#[derive(Clone, Copy)]
struct RegisterRun {
    rank: u8,
    len: usize,
}

/// `None`, and `input` is unchanged, unless it starts with a whole opcode.
fn take(input: &mut &[u8]) -> Option<RegisterRun> {
    let (rank, len, rest) = match *input {
        [byte @ 0x80..=0xff, rest @ ..] => ((byte >> 2 & 31) + 1, usize::from(byte & 3), rest),
        [byte @ 0..0x40, rest @ ..] => (0, usize::from(*byte), rest),
        [high, low, rest @ ..] => (0, usize::from(high & 63) << 8 | usize::from(*low), rest),
        _ => return None,
    };
    *input = rest;
    Some(RegisterRun { rank, len: len + 1 })
}

fn put(out: &mut Opcodes, RegisterRun { rank, len }: RegisterRun) {
    match (rank, len - 1) {
        (0, len @ ..64) => out.push(len as u8),
        (0, len) => out.extend((0x4000 | len as u16).to_be_bytes()),
        (_, len) => out.push(0x80 | (rank - 1) << 2 | len as u8),
    }
}

fn runs(mut opcodes: &[u8]) -> impl Iterator<Item = RegisterRun> {
    std::iter::from_fn(move || take(&mut opcodes))
}

/// Encodes runs, and joins neighbours that fit one opcode.
fn joined(runs: impl Iterator<Item = RegisterRun>) -> Opcodes {
    let (mut out, mut runs) = (Opcodes::new(), runs.filter(|run| run.len > 0).peekable());
    while let Some(mut run) = runs.next() {
        let len_max = if run.rank == 0 { REGISTERS } else { RANKED_RUN_MAX };
        while let Some(next) =
            runs.next_if(|next| next.rank == run.rank && run.len + next.len <= len_max)
        {
            run.len += next.len;
        }
        put(&mut out, run);
    }
    out
}

/// The registers of the next eight opcodes, if each has one byte. Their kinds are random, so branches would be slow.
fn len_of_eight(opcodes: &[u8]) -> Option<usize> {
    const BYTES: u64 = 0x0101_0101_0101_0101;
    const PAIRS: u64 = 0x0001_0001_0001_0001;
    let word = u64::from_le_bytes(*opcodes.first_chunk()?);
    let is_zeros = !word >> 7 & BYTES;
    if word >> 6 & is_zeros != 0 {
        return None;
    }
    let lens = word & ((is_zeros * 63) | (BYTES * 3));
    let pairs = (lens + (lens >> 8)) & (PAIRS * 0xff);
    Some(8 + (pairs.wrapping_mul(PAIRS) >> 48) as usize)
}

/// Skips the opcodes that end before register `index`. Returns the other opcodes and their first register.
fn seek(mut opcodes: &[u8], index: usize) -> (&[u8], usize) {
    let mut first = 0;
    loop {
        while let Some(len) = len_of_eight(opcodes).filter(|len| first + len <= index) {
            (opcodes, first) = (&opcodes[8..], first + len);
        }
        let mut rest = opcodes;
        match take(&mut rest) {
            Some(run) if first + run.len <= index => (opcodes, first) = (rest, first + run.len),
            _ => return (opcodes, first),
        }
    }
}

/// Whether the opcodes cover exactly all registers. The functions below take only such opcodes.
pub(super) fn is_valid(opcodes: &[u8]) -> bool {
    matches!(seek(opcodes, REGISTERS), ([], REGISTERS))
}

/// The bytes to replace, and their replacement, so that a register has `rank`. `None` if it has at least that.
pub(super) fn raised(opcodes: &[u8], index: usize, rank: u8) -> Option<(Range<usize>, Opcodes)> {
    // The runs of both neighbouring registers may join the new one.
    let (mut rest, mut first) = seek(opcodes, index.saturating_sub(1));
    let start = opcodes.len() - rest.len();
    let mut parts = SmallVec::<RegisterRun, 5>::new();
    while first <= index + 1
        && let Some(run) = take(&mut rest)
    {
        let end = first + run.len;
        if !(first..end).contains(&index) {
            parts.push(run);
        } else if run.rank < rank {
            let [before, after] =
                [index - first, end - index - 1].map(|len| RegisterRun { len, ..run });
            parts.extend([before, RegisterRun { rank, len: 1 }, after]);
        } else {
            return None;
        }
        first = end;
    }
    Some((start..opcodes.len() - rest.len(), joined(parts.into_iter())))
}

pub(super) fn merge_into(registers: &mut Registers, opcodes: &[u8]) {
    let mut first = 0;
    for run in runs(opcodes) {
        if run.rank > 0 {
            registers[first..first + run.len].iter_mut().for_each(|own| *own = run.rank.max(*own));
        }
        first += run.len;
    }
}

pub(super) fn histogram(opcodes: &[u8]) -> RankCounts {
    let mut counts = [0; 64];
    runs(opcodes).for_each(|run| counts[usize::from(run.rank)] += run.len as u32);
    counts
}

/// `None` if a rank is too high.
pub(super) fn encode(registers: &Registers) -> Option<Opcodes> {
    let fits = registers.iter().all(|rank| *rank <= RANK_MAX);
    fits.then(|| joined(registers.iter().map(|&rank| RegisterRun { rank, len: 1 })))
}
