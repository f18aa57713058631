//! Splits the replication stream into commands, and counts its offset.

use anyhow::{Context as _, ensure};
use bytes::{Buf as _, Bytes, BytesMut};

use crate::redis_import::parse_number;

/// With the memory of each argument. Redis takes 1 GiB by default.
const COMMAND_BYTES_MAX: usize = 2 << 30;
const HEADER_BYTES_MAX: usize = 32;
const DAMAGED: &str = "the replication stream is damaged";

#[derive(Default)]
pub(in crate::redis_import) struct CommandStream {
    pub input: BytesMut,
    /// The source's offset behind the last whole command.
    pub offset: u64,
    /// The arguments read so far of the unfinished command.
    args: Vec<Bytes>,
    args_left: usize,
    bytes: usize,
}

impl CommandStream {
    pub fn at(offset: u64) -> Self {
        CommandStream { offset, ..Self::default() }
    }

    /// The number in the next line, and the line's length.
    fn header(&self, marker: u8) -> anyhow::Result<Option<(usize, usize)>> {
        let Some(end) = self.input.iter().take(HEADER_BYTES_MAX).position(|byte| *byte == b'\n')
        else {
            ensure!(self.input.len() < HEADER_BYTES_MAX, DAMAGED);
            return Ok(None);
        };
        let digits =
            self.input[..end].strip_prefix(&[marker]).and_then(|line| line.strip_suffix(b"\r"));
        let number: u32 = digits.and_then(parse_number).context(DAMAGED)?;
        Ok(Some((number as usize, end + 1)))
    }

    /// A name and its arguments, or `None` if more input is needed.
    pub fn next_command(&mut self) -> anyhow::Result<Option<Vec<Bytes>>> {
        if self.args_left == 0 {
            let Some((count, header)) = self.header(b'*')? else { return Ok(None) };
            ensure!(count > 0, DAMAGED);
            self.input.advance(header);
            (self.args_left, self.bytes) = (count, header);
        }
        while self.args_left > 0 {
            let Some((length, header)) = self.header(b'$')? else { return Ok(None) };
            let end = header + length + 2;
            ensure!(
                self.bytes + end + size_of_val(&self.args[..]) <= COMMAND_BYTES_MAX,
                "a command of the source has more than {COMMAND_BYTES_MAX} bytes"
            );
            if self.input.len() < end {
                return Ok(None);
            }
            ensure!(self.input[..end].ends_with(b"\r\n"), DAMAGED);
            self.args.push(self.input.split_to(end).freeze().slice(header..end - 2));
            self.bytes += end;
            self.args_left -= 1;
        }
        self.offset += self.bytes as u64;
        Ok(Some(std::mem::take(&mut self.args)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_offset_moves_only_with_whole_commands() {
        let (mut stream, mut found) = (CommandStream::at(100), Vec::new());
        for byte in b"*1\r\n$4\r\nPING\r\n*2\r\n$1\r\n\n\r\n$0\r\n\r\n*1\r\n$1" {
            stream.input.extend([byte]);
            found.extend(stream.next_command().unwrap().map(|args| (args.len(), stream.offset)));
        }
        assert_eq!((found, stream.offset), (vec![(1, 114), (2, 131)], 131));
        for input in ["*0\r\n", "+OK\r\n", "*1\r\n$1\r\nabc", "*1\r\n$4000000000\r\n"] {
            let mut stream = CommandStream { input: input.into(), ..CommandStream::default() };
            assert!(stream.next_command().is_err(), "{input}");
        }
    }
}
