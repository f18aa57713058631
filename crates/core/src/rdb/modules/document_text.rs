//! Writes or only measures the JSON text of a binary encoding. The parser of that text checks its UTF-8 and its numbers.

use std::fmt;

use raftcache_json::{DEPTH_MAX, Number};

use crate::rdb::error::{Error, within};

pub(super) struct DocumentText {
    /// `None` while the text is only measured.
    pub out: Option<Vec<u8>>,
    pub bytes: usize,
    pub values: usize,
    bytes_max: usize,
    values_max: usize,
    depth: usize,
}

impl DocumentText {
    pub fn new(out: Option<Vec<u8>>, bytes_max: usize, values_max: usize) -> Self {
        DocumentText { out, bytes: 0, values: 0, bytes_max, values_max, depth: 0 }
    }

    pub fn raw(&mut self, text: &[u8]) -> Result<(), Error> {
        self.bytes += text.len();
        within(self.bytes, self.bytes_max)?;
        if let Some(out) = &mut self.out {
            out.extend_from_slice(text);
        }
        Ok(())
    }

    pub fn formatted(&mut self, text: fmt::Arguments<'_>) -> Result<(), Error> {
        fmt::write(self, text).map_err(|_| Error::TooLarge)
    }

    pub fn double(&mut self, double: f64) -> Result<(), Error> {
        if !double.is_finite() {
            return Err(Error::InvalidDocument);
        }
        self.formatted(format_args!("{}", Number::Float(double)))
    }

    pub fn string(&mut self, mut string: &[u8]) -> Result<(), Error> {
        self.raw(b"\"")?;
        while let Some(at) = string.iter().position(|byte| matches!(byte, ..b' ' | b'"' | b'\\')) {
            self.raw(&string[..at])?;
            match string[at] {
                control @ ..b' ' => {
                    let low = b"0123456789abcdef"[usize::from(control % 16)];
                    self.raw(&[b'\\', b'u', b'0', b'0', b'0' + control / 16, low])?;
                }
                other => self.raw(&[b'\\', other])?,
            }
            string = &string[at + 1..];
        }
        self.raw(string)?;
        self.raw(b"\"")
    }

    /// Writes an array or an object. Each `child` takes input, so a false count fails at its end.
    pub fn container(
        &mut self,
        brackets: &[u8; 2],
        count: u64,
        child: &mut dyn FnMut(&mut Self) -> Result<(), Error>,
    ) -> Result<(), Error> {
        if self.depth == DEPTH_MAX {
            return Err(Error::InvalidDocument);
        }
        self.depth += 1;
        self.raw(&brackets[..1])?;
        for at in 0..count {
            self.values += 1;
            within(self.values, self.values_max)?;
            if at > 0 {
                self.raw(b",")?;
            }
            child(self)?;
        }
        self.depth -= 1;
        self.raw(&brackets[1..])
    }
}

impl fmt::Write for DocumentText {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.raw(text.as_bytes()).map_err(|_| fmt::Error)
    }
}
