//! A queue of bytes in unnamed temporary files. The source drops a replica that reads slowly, so its stream waits here.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use bytes::BytesMut;

/// Space returns to the disk in such steps.
const SEGMENT_BYTES: u64 = 64 << 20;
const READ_BYTES_MAX: u64 = 256 << 10;

#[derive(Default)]
pub(super) struct Spool {
    segments: VecDeque<File>,
    /// Positions from the start of the first segment.
    head: u64,
    tail: u64,
}

/// Not an `io::Error`, which would count as a failure of the command's output.
pub(super) fn disk_error(error: io::Error) -> anyhow::Error {
    anyhow::anyhow!("cannot use a file in {} (TMPDIR): {error}", std::env::temp_dir().display())
}

impl Spool {
    pub fn bytes(&self) -> u64 {
        self.tail - self.head
    }

    pub fn push(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let (segment, at) = ((self.tail / SEGMENT_BYTES) as usize, self.tail % SEGMENT_BYTES);
            if segment == self.segments.len() {
                self.segments.push_back(tempfile::tempfile()?);
            }
            let (now, later) = bytes.split_at(bytes.len().min((SEGMENT_BYTES - at) as usize));
            self.segments[segment].write_all_at(now, at)?;
            self.tail += now.len() as u64;
            bytes = later;
        }
        Ok(())
    }

    /// Moves some of the oldest bytes to `out`. False if there are none.
    pub fn pop(&mut self, out: &mut BytesMut) -> io::Result<bool> {
        let length = self.bytes().min(READ_BYTES_MAX).min(SEGMENT_BYTES - self.head);
        if length == 0 {
            return Ok(false);
        }
        let start = out.len();
        out.resize(start + length as usize, 0);
        self.segments[0].read_exact_at(&mut out[start..], self.head)?;
        self.head += length;
        if self.head == SEGMENT_BYTES {
            self.segments.pop_front();
            (self.head, self.tail) = (0, self.tail - SEGMENT_BYTES);
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_keep_their_order_over_the_end_of_a_segment() {
        let near_end = SEGMENT_BYTES - 4;
        let mut spool = Spool { head: near_end, tail: near_end, ..Spool::default() };
        let mut out = BytesMut::new();
        for piece in ["abc", "def", "g"] {
            spool.push(piece.as_bytes()).unwrap();
            while spool.pop(&mut out).unwrap() {}
        }
        assert_eq!((&out[..], spool.segments.len()), (&b"abcdefg"[..], 1));
    }
}
