//! The dense encoding: six bits for each register, least significant first. Three bytes hold four registers.

use super::estimator::{REGISTERS, Registers};

pub(super) const BYTES: usize = REGISTERS / 4 * 3;

fn unpack([low, middle, high]: [u8; 3]) -> [u8; 4] {
    let bits = u32::from_le_bytes([low, middle, high, 0]);
    [0, 6, 12, 18].map(|shift| (bits >> shift) as u8 & 63)
}

fn pack(quad: [u8; 4]) -> [u8; 3] {
    let bits = quad.iter().rev().fold(0, |bits, rank| bits << 6 | u32::from(*rank));
    let [bytes @ .., _] = bits.to_le_bytes();
    bytes
}

pub(super) fn get(body: &[u8], index: usize) -> u8 {
    unpack(body.as_chunks().0[index / 4])[index % 4]
}

pub(super) fn set(body: &mut [u8], index: usize, rank: u8) {
    let bytes = &mut body.as_chunks_mut().0[index / 4];
    let mut quad = unpack(*bytes);
    quad[index % 4] = rank;
    *bytes = pack(quad);
}

/// All registers, four at a time.
pub(super) fn quads(body: &[u8]) -> impl Iterator<Item = [u8; 4]> {
    body.as_chunks().0.iter().copied().map(unpack)
}

pub(super) fn merge_into(registers: &mut Registers, body: &[u8]) {
    for (own, other) in registers.as_chunks_mut::<4>().0.iter_mut().zip(quads(body)) {
        *own = std::array::from_fn(|at| own[at].max(other[at]));
    }
}

pub(super) fn encode(registers: &Registers) -> Vec<u8> {
    registers.as_chunks().0.iter().copied().flat_map(pack).collect()
}
