//! The tables in a stream's side tree: consumer groups (`groups.rs`) and idempotent producers (`producers.rs`).
//!
//! This file has the encodings that both use.

pub(super) mod groups;
pub(super) mod producers;

use super::element::take_varint;
use super::stream_id::StreamId;
use crate::types::wire::put_varint;

/// The table of the producers. All others belong to groups.
const PRODUCERS: u8 = 3;
/// Holds all records without names.
const RECORD_CAPACITY: usize = 48;

fn numbers(numbers: &[u64]) -> Vec<u8> {
    let mut out = Vec::with_capacity(RECORD_CAPACITY);
    numbers.iter().for_each(|number| put_varint(&mut out, *number));
    out
}

fn take_numbers<const N: usize>(mut input: &[u8]) -> ([u64; N], &[u8]) {
    let numbers = std::array::from_fn(|_| take_varint(&mut input).unwrap_or(0));
    (numbers, input)
}

/// An id, then fields of a fixed width: an update never makes the record grow, so a full shard accepts it.
fn fixed_record(id: u64, fields: &[u64]) -> Vec<u8> {
    let mut out = numbers(&[id]);
    fields.iter().for_each(|field| out.extend_from_slice(&field.to_le_bytes()));
    out
}

fn read_fixed_record<const N: usize>(value: &[u8]) -> (u64, [u64; N]) {
    let ([id], rest) = take_numbers(value);
    let fields = rest.as_chunks::<8>().0;
    (id, std::array::from_fn(|at| fields.get(at).copied().map_or(0, u64::from_le_bytes)))
}

/// Each half is its length and its significant bytes. That keeps the order, and puts the time into the first 8 bytes of
/// a key, which the tree compares fastest.
fn with_entry_id(mut key: Vec<u8>, id: StreamId) -> Vec<u8> {
    for half in [id.ms, id.seq] {
        let zeros = half.leading_zeros() as usize / 8;
        key.push(8 - zeros as u8);
        key.extend_from_slice(&half.to_be_bytes()[zeros..]);
    }
    key
}

fn read_entry_id(mut input: &[u8]) -> StreamId {
    let mut half = || {
        let len = input.split_off_first().map_or(0, |len| usize::from(*len));
        let bytes = input.split_off(..len).unwrap_or_default();
        bytes.iter().fold(0, |half: u64, byte| half << 8 | u64::from(*byte))
    };
    StreamId { ms: half(), seq: half() }
}
