//! Reads the commands of an append-only file.

use std::io::{self, Read};

use anyhow::{Context as _, bail};
use bytes::{Buf as _, Bytes};

use crate::redis_import::replication::command_stream::CommandStream;

const READ_BYTES: usize = 64 << 10;
/// Far above the timestamps that servers write.
const ANNOTATION_BYTES_MAX: usize = 4 << 10;

pub(super) struct CommandReader<R> {
    input: R,
    chunk: Vec<u8>,
    stream: CommandStream,
}

impl<R: Read> CommandReader<R> {
    /// `input` begins at `offset` in its file.
    pub fn new(input: R, offset: u64) -> Self {
        CommandReader { input, chunk: vec![0; READ_BYTES], stream: CommandStream::at(offset) }
    }

    /// Behind the last whole command or annotation.
    pub fn offset(&self) -> u64 {
        self.stream.offset
    }

    /// `None` at the end of the input, which may cut a command.
    pub fn next_command(&mut self) -> anyhow::Result<Option<Vec<Bytes>>> {
        let damaged = |offset: u64| {
            format!(
                "the command at byte {offset} is damaged, or an editor changed its line ends; redis-check-aof --fix \
                 deletes everything from there on"
            )
        };
        loop {
            let input = &mut self.stream.input;
            let is_whole = match input.first() {
                Some(b'*') => break,
                Some(b'#') => match input.iter().position(|byte| *byte == b'\n') {
                    Some(end) => {
                        input.advance(end + 1);
                        self.stream.offset += end as u64 + 1;
                        true
                    }
                    None if input.len() < ANNOTATION_BYTES_MAX => false,
                    None => bail!(damaged(self.offset())),
                },
                Some(_) => bail!(damaged(self.offset())),
                None => false,
            };
            if !is_whole && !self.refill()? {
                return Ok(None);
            }
        }
        loop {
            let command =
                self.stream.next_command().ok().with_context(|| damaged(self.offset()))?;
            if command.is_some() || !self.refill()? {
                return Ok(command);
            }
        }
    }

    /// Whether the argument that the end has cut holds the start of another command. Its length is then damaged.
    pub fn cut_hides_command(&self) -> bool {
        let lines = self.stream.input[..].split(|byte| *byte == b'\n');
        lines.clone().zip(lines.skip(1)).any(|(line, next)| {
            matches!(line, [b'*', b'1'..=b'9', .., b'\r']) && next.starts_with(b"$")
        })
    }

    /// False at the end of the input.
    fn refill(&mut self) -> io::Result<bool> {
        loop {
            match self.input.read(&mut self.chunk) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                read => {
                    let bytes = &self.chunk[..read?];
                    self.stream.input.extend_from_slice(bytes);
                    return Ok(!bytes.is_empty());
                }
            }
        }
    }
}
