//! The bytes that a connection has read and not yet parsed. A connection that waits keeps only a small buffer (INV-8).

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use raftcache_core::codec::resp::parse::Parsed;
use raftcache_core::redis::blocking_command::may_wait;
use raftcache_core::redis::command_table;

/// Smallest read, and the largest buffer that a busy connection keeps while it waits.
const READ_BYTES_MIN: usize = 4 * 1024;
/// Most room that is made for a read, unless a longer argument is arriving.
pub(super) const READ_BYTES_MAX: usize = 64 * 1024;

pub(in crate::resp) struct InputBuffer {
    /// Only `make_room` and `await_argument` may grow it.
    pub(in crate::resp) bytes: BytesMut,
    /// The size of its allocation. Its capacity leaves out what was parsed.
    allocated: usize,
    /// Follows what was read, never what a client announces.
    read_bytes: usize,
    /// The buffer does not shrink until it has this length.
    awaited: usize,
    /// The last read used all its room, so the socket may have more.
    pub(super) was_filled: bool,
    /// Until the next input, a wait keeps no buffer at all.
    pub(super) is_released: bool,
}

impl InputBuffer {
    pub(in crate::resp) fn new() -> Self {
        InputBuffer {
            bytes: BytesMut::new(),
            allocated: 0,
            read_bytes: READ_BYTES_MIN,
            awaited: 0,
            was_filled: false,
            is_released: true,
        }
    }

    #[inline]
    pub(in crate::resp) fn len(&self) -> usize {
        self.bytes.len()
    }

    #[inline]
    pub(in crate::resp) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    #[inline]
    pub(super) fn allocated_bytes(&self) -> usize {
        self.allocated
    }

    /// Prepares a read, and returns the bytes that it can take.
    pub(super) fn make_room(&mut self) -> usize {
        let len = self.len();
        if self.bytes.capacity() - len < self.read_bytes / 2
            && !self.bytes.try_reclaim(self.read_bytes)
        {
            self.reallocate(len + len.max(self.read_bytes));
        }
        self.bytes.capacity() - len
    }

    /// Makes room for a whole argument whose memory is reserved, so that it is not copied as the buffer grows.
    pub(super) fn await_argument(&mut self, length: usize) {
        let with_line_break = length + 2;
        self.awaited = if length > READ_BYTES_MAX && self.len() < with_line_break {
            with_line_break
        } else {
            0
        };
        if self.bytes.capacity() < self.awaited {
            self.reallocate(self.awaited + READ_BYTES_MAX / 2);
        }
    }

    /// A read has taken `read` of `room` bytes.
    #[inline]
    pub(super) fn on_read(&mut self, read: usize, room: usize) {
        (self.was_filled, self.is_released) = (read == room, false);
        if self.was_filled {
            self.read_bytes = (self.read_bytes * 2).min(READ_BYTES_MAX);
        } else if read < self.read_bytes / 4 {
            self.read_bytes = (self.read_bytes / 2).max(READ_BYTES_MIN);
        }
    }

    /// Frees a large buffer that is mostly unused. Call it before a wait.
    #[inline]
    pub(in crate::resp) fn shrink(&mut self) {
        let kept = if self.is_released { 0 } else { READ_BYTES_MIN };
        if self.allocated > kept.max(4 * self.len()) && self.awaited == 0 {
            self.reallocate(self.len());
        }
    }

    /// Makes the next read a small one, unless a long argument is arriving.
    pub(super) fn read_little(&mut self) {
        self.read_bytes = READ_BYTES_MIN;
        self.shrink();
    }

    fn reallocate(&mut self, capacity: usize) {
        let mut bytes = BytesMut::with_capacity(capacity);
        bytes.extend_from_slice(&self.bytes);
        (self.bytes, self.allocated) = (bytes, capacity);
    }

    /// Arguments keep the buffer that they were parsed from. If it is large, copies those of the first blocking command and
    /// of all behind it. Returns the number of these commands.
    pub(super) fn detach_blocking(&self, requests: &mut VecDeque<Parsed>) -> usize {
        if self.allocated <= READ_BYTES_MIN {
            return 0;
        }
        let Some(first) = requests.iter().position(is_blocking) else { return 0 };
        for request in requests.range_mut(first..) {
            if let Parsed::Arguments(args) = request {
                args.iter_mut().for_each(|arg| *arg = Bytes::copy_from_slice(arg));
            }
        }
        requests.len() - first
    }
}

pub(super) fn is_blocking(request: &Parsed) -> bool {
    matches!(request, Parsed::Arguments(args) if may_block(args))
}

/// A look at the name spares most commands the look-up.
fn may_block(args: &[Bytes]) -> bool {
    let name = &args[0][..];
    matches!(name, [b'b' | b'B' | b'x' | b'X', ..] | [b'l' | b'L', _, _, _, b'.', ..])
        && command_table::find(name).is_some_and(|row| may_wait(row, args))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_blocking_command_is_recognised() {
        for row in command_table::commands() {
            assert_eq!(
                may_block(&[row.name, "BLOCK", "owner", "9", "WAIT"].map(Bytes::from)),
                row.blocks,
                "{}",
                row.name
            );
        }
    }

    #[test]
    fn the_rust_client_knows_every_blocking_command() {
        for row in command_table::commands() {
            let args = [row.name, "BLOCK", "owner", "9", "WAIT"].map(Bytes::from);
            assert_eq!(raftcache_client::may_block(&args), row.blocks, "{}", row.name);
        }
    }

    #[test]
    fn the_start_of_a_command_does_not_keep_the_buffer_of_the_last() {
        let mut input = InputBuffer::new();
        while input.len() < 1 << 20 {
            let room = input.make_room();
            input.bytes.extend_from_slice(&vec![b'*'; room]);
            input.on_read(room, room);
        }
        let parsed = input.bytes.split_to(input.len() - 1).freeze();
        input.shrink();
        assert!(parsed.is_unique());
        assert_eq!((&input.bytes[..], input.allocated_bytes()), (&b"*"[..], 1));
    }
}
