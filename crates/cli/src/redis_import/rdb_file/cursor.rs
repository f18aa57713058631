//! Moves over the numbers and strings of a file, and keeps only the current record in memory.

use std::io::{ErrorKind, Read};

use anyhow::{bail, ensure};
use bytes::{Bytes, BytesMut};
use raftcache_core::rdb::{FileChecksum, RdbReader};

const READ_BYTES: usize = 64 * 1024;

pub(super) struct FileCursor<R> {
    input: R,
    chunk: Vec<u8>,
    /// Starts with the current record.
    buffer: BytesMut,
    /// Length of the record so far.
    at: usize,
    /// The record outgrew its limit, and its start was dropped.
    is_oversized: bool,
    pub record_bytes_max: usize,
    /// Number and checksum of the bytes before the buffer.
    passed: u64,
    checksum: FileChecksum,
    /// The position of the last value's idempotent producers, if it has any, or settings for them.
    pub producers_at: Option<u64>,
}

impl<R: Read> FileCursor<R> {
    pub fn new(input: R, record_bytes_max: usize) -> Self {
        FileCursor {
            input,
            chunk: vec![0; READ_BYTES],
            buffer: BytesMut::new(),
            at: 0,
            is_oversized: false,
            record_bytes_max,
            passed: 0,
            checksum: FileChecksum::default(),
            producers_at: None,
        }
    }

    pub fn position(&self) -> u64 {
        self.passed + self.at as u64
    }

    /// The checksum of all bytes before the cursor.
    pub fn checksum(&mut self) -> u64 {
        self.cut();
        self.checksum.value()
    }

    /// Ends the record at the cursor. `None` if it exceeds the limit.
    pub fn cut(&mut self) -> Option<Bytes> {
        let record = self.buffer.split_to(std::mem::take(&mut self.at));
        self.checksum.update(&record);
        self.passed += record.len() as u64;
        let fits = !std::mem::take(&mut self.is_oversized) && record.len() <= self.record_bytes_max;
        fits.then(|| record.freeze())
    }

    /// Whether a byte follows the cursor. It is then in the buffer.
    pub fn has_more(&mut self) -> anyhow::Result<bool> {
        while self.at == self.buffer.len() {
            if self.is_oversized || self.at > self.record_bytes_max {
                self.cut();
                self.is_oversized = true;
            }
            match self.input.read(&mut self.chunk) {
                Ok(0) => return Ok(false),
                Ok(read) => self.buffer.extend_from_slice(&self.chunk[..read]),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => bail!("{error}"),
            }
        }
        Ok(true)
    }

    /// Allocates only for bytes that exist, whatever a damaged length claims.
    pub fn skip(&mut self, mut bytes: u64) -> anyhow::Result<()> {
        while bytes > 0 {
            ensure!(self.has_more()?, "the file ends too early");
            let step = bytes.min((self.buffer.len() - self.at) as u64);
            self.at += step as usize;
            bytes -= step;
        }
        Ok(())
    }

    pub fn byte(&mut self) -> anyhow::Result<u8> {
        self.skip(1)?;
        Ok(self.buffer[self.at - 1])
    }

    pub fn array<const N: usize>(&mut self) -> anyhow::Result<[u8; N]> {
        let mut bytes = [0; N];
        for byte in &mut bytes {
            *byte = self.byte()?;
        }
        Ok(bytes)
    }

    pub fn number(&mut self) -> anyhow::Result<u64> {
        let first = self.byte()?;
        self.number_after(first)
    }

    fn number_after(&mut self, first: u8) -> anyhow::Result<u64> {
        Ok(match first {
            0..0x40 => first.into(),
            0x40..0x80 => u16::from_be_bytes([first & 0x3f, self.byte()?]).into(),
            0x80 => u32::from_be_bytes(self.array()?).into(),
            0x81 => u64::from_be_bytes(self.array()?),
            _ => bail!("a length is damaged"),
        })
    }

    pub fn skip_numbers(&mut self, count: usize) -> anyhow::Result<()> {
        (0..count).try_for_each(|_| self.number().map(drop))
    }

    pub fn skip_string(&mut self) -> anyhow::Result<()> {
        let bytes = match self.byte()? {
            integer @ 0xc0..=0xc2 => 1 << (integer & 3),
            0xc3 => {
                let (compressed, _plain) = (self.number()?, self.number()?);
                compressed
            }
            first => self.number_after(first)?,
        };
        self.skip(bytes)
    }

    /// Reads a string as a record of its own.
    pub fn string(&mut self) -> anyhow::Result<Bytes> {
        self.cut();
        self.skip_string()?;
        let bytes_max = self.record_bytes_max;
        let Some(record) = self.cut() else { bail!("a name has more than {bytes_max} bytes") };
        Ok(RdbReader::new(&record, bytes_max).string()?.into_owned().into())
    }

    /// Reads a count, and so many items. Each takes input, so a false count fails at its end.
    pub fn repeat(
        &mut self,
        mut skip: impl FnMut(&mut Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        (0..self.number()?).try_for_each(|_| skip(self))
    }
}
