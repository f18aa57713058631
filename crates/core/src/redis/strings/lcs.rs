//! `LCS`: the longest common subsequence of two strings.
//!
//! The table of lengths takes one bit a cell, and a step computes 64 cells (Crochemore, Iliopoulos, Pinzon and Reid, "A fast
//! and practical bit-vector algorithm for the longest common subsequence problem", 2001).

use bytes::Bytes;

use crate::collection::StringValue;
use crate::redis::call::View;
use crate::redis::elements::number;
use crate::redis::parse::{is, parse_i64, syntax_error};
use crate::redis::row::Row;
use crate::redis::row::access::READ;
use crate::types::{CallEffect, Level, RespValue};

/// Bounds the memory of a call. It is a rule of apply.
const TABLE_BYTES_MAX: usize = 32 << 20;

#[rustfmt::skip]
pub(in crate::redis) const ROWS: &[Row] = &[
    Row::read("lcs", -3, 610, Level::THREE, lcs).flags(&["readonly"]).keys(1, 2, 1, &[READ])
        .about("string", "Compare two strings by their longest common subsequence")
        .effect(CallEffect::Dumps)
        .note("Takes two strings of up to 16,000 bytes, or others with that product of lengths. The second counts in \
            multiples of 64 bytes. Redis takes half of that product."),
];

#[derive(Default)]
struct LcsOptions {
    len: bool,
    idx: bool,
    with_match_len: bool,
    match_len_min: i64,
}

impl LcsOptions {
    fn parse(args: &[Bytes]) -> Result<Self, RespValue> {
        let (mut options, mut args) = (Self::default(), args.iter());
        while let Some(option) = args.next() {
            match option {
                _ if is(option, "len") => options.len = true,
                _ if is(option, "idx") => options.idx = true,
                _ if is(option, "withmatchlen") => options.with_match_len = true,
                _ if is(option, "minmatchlen") => {
                    options.match_len_min = parse_i64(args.next().ok_or_else(syntax_error)?)?;
                }
                _ => return Err(syntax_error()),
            }
        }
        if options.len && options.idx {
            let text = "ERR If you want both the length and indexes, please just use IDX.";
            return Err(RespValue::error(text));
        }
        Ok(options)
    }
}

/// A part of the subsequence that is contiguous in both strings.
struct CommonRun {
    starts: [usize; 2],
    len: usize,
}

/// `LCS key key [LEN] [IDX] [MINMATCHLEN length] [WITHMATCHLEN]`.
fn lcs(view: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let (a, b) = (operand(view, &keys[0])?, operand(view, &keys[1])?);
    let options = LcsOptions::parse(args)?;
    let table_bytes = a.len().saturating_mul(b.len().div_ceil(64) * 8);
    if table_bytes > TABLE_BYTES_MAX {
        let text = "ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len";
        return Err(RespValue::error(text));
    }
    view.charge_scan(0, table_bytes)?;
    // The positions of each byte value take as much as a row of the table.
    view.charge_scratch(table_bytes + table_bytes.min(b.len().div_ceil(64) * 8 * 256))?;
    let runs = if table_bytes == 0 { Vec::new() } else { common_runs(&flat(&a), &flat(&b)) };
    let len = number(runs.iter().map(|run| run.len).sum());
    if options.len {
        return Ok(len);
    }
    if !options.idx {
        let parts =
            runs.iter().rev().flat_map(|run| a.slices(run.starts[0]..run.starts[0] + run.len));
        return view.bulk(&Vec::from_iter(parts).concat());
    }
    let mut matches = Vec::new();
    for run in runs.iter().filter(|run| run.len as i64 >= options.match_len_min) {
        view.charge_reply(8, 0)?;
        let range = |start| RespValue::Array(vec![number(start), number(start + run.len - 1)]);
        let mut fields = Vec::from(run.starts.map(range));
        fields.extend(options.with_match_len.then(|| number(run.len)));
        matches.push(RespValue::Array(fields));
    }
    let matches = RespValue::Array(matches);
    Ok(RespValue::Map(vec![(RespValue::text("matches"), matches), (RespValue::text("len"), len)]))
}

fn operand(view: &dyn View, key: &[u8]) -> Result<StringValue, RespValue> {
    let Ok(value) = view.string(key).map(Option::unwrap_or_default) else {
        return Err(RespValue::error("ERR The specified keys must contain string values"));
    };
    view.charge_scan(0, value.len())?;
    Ok(value)
}

fn flat(value: &StringValue) -> Vec<u8> {
    Vec::from_iter(value.slices(0..value.len())).concat()
}

/// Bit `j` of row `i` is clear if `b[j]` lengthens the subsequence of `a[..i]` and `b[..j]`. A row has `words`.
fn length_table(a: &[u8], b: &[u8], words: usize) -> Vec<u64> {
    // The positions in `b` of each byte. Only the bytes of `a` get a row, so these are no larger than the table.
    let mut positions = vec![Vec::<u64>::new(); 256];
    a.iter().for_each(|byte| positions[usize::from(*byte)].resize(words, 0));
    for (at, byte) in b.iter().enumerate() {
        if let Some(word) = positions[usize::from(*byte)].get_mut(at / 64) {
            *word |= 1 << (at % 64);
        }
    }
    let mut table = vec![u64::MAX; (a.len() + 1) * words];
    for (at, byte) in a.iter().enumerate() {
        let (above, row) = table[at * words..].split_at_mut(words);
        let mut carry = 0;
        for ((word, &above), &equal) in
            row.iter_mut().zip(&*above).zip(&positions[usize::from(*byte)])
        {
            let sum = u128::from(above) + u128::from(above & equal) + carry;
            (*word, carry) = (sum as u64 | (above & !equal), sum >> 64);
        }
    }
    table
}

/// From the last to the first. Among equally long subsequences, Redis takes the one that skips bytes of `b` first.
fn common_runs(a: &[u8], b: &[u8]) -> Vec<CommonRun> {
    let words = b.len().div_ceil(64);
    let table = length_table(a, b, words);
    let (mut runs, mut i, mut j) = (Vec::new(), a.len(), b.len());
    while i > 0 && j > 0 {
        let len = a[..i].iter().rev().zip(b[..j].iter().rev()).take_while(|(a, b)| a == b).count();
        if len > 0 {
            (i, j) = (i - len, j - len);
            runs.push(CommonRun { starts: [i, j], len });
        } else if table[i * words + (j - 1) / 64] & (1 << ((j - 1) % 64)) == 0 {
            i -= 1;
        } else {
            j -= 1;
        }
    }
    runs
}
