//! The dense encoding: six bits for each register, least significant first. Three bytes hold four registers.

use super::estimator::{REGISTERS, Registers};

pub(super) const BYTES: usize = REGISTERS / 4 * 3;

fn unpack([low, middle, high]: [u8; 3]) -> [u8; 4] {
    let bits = u32::from_le_bytes([low, middle, high, 0]);
    let halves = (bits & 0xfff) | (bits >> 12 << 16);
    ((halves & 0x003f_003f) | ((halves << 2) & 0x3f00_3f00)).to_le_bytes()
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
    // Two passes, so that the compiler vectorises the second.
    let mut others = [[0; 4]; REGISTERS / 4];
    others.iter_mut().zip(quads(body)).for_each(|(other, quad)| *other = quad);
    registers
        .iter_mut()
        .zip(others.as_flattened())
        .for_each(|(own, other)| *own = (*own).max(*other));
}

pub(super) fn encode(registers: &Registers) -> Vec<u8> {
    registers.as_chunks().0.iter().copied().flat_map(pack).collect()
}
