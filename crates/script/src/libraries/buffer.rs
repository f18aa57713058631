//! A bounded byte buffer. Lua's memory limit does not count what Rust allocates.

use std::io;
use std::ops::Range;

use mlua::{Error, Lua, LuaString, Result};

use crate::copy_limit::CopyLimit;
use crate::heap_limit::{VALUE_BYTES_MAX, build_within};

/// Bounds the buffers that are made from now on. Before the first call, the bound is zero.
pub(super) fn set_limit(lua: &Lua, copies: CopyLimit) {
    if let Some(mut limit) = lua.app_data_mut::<CopyLimit>() {
        *limit = copies;
        return;
    }
    lua.set_app_data(copies);
}

pub(super) fn limit(lua: &Lua) -> CopyLimit {
    lua.app_data_ref::<CopyLimit>().map(|limit| *limit).unwrap_or_default()
}

pub(super) struct Buffer {
    /// Invariant: its capacity is at most `bytes_max`.
    bytes: Vec<u8>,
    bytes_max: usize,
}

impl Buffer {
    pub(super) fn new(lua: &Lua) -> Self {
        // The buffer becomes a string of the heap before it is freed.
        Self { bytes: Vec::new(), bytes_max: limit(lua).room(lua, 2) }
    }

    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    #[inline]
    pub(super) fn push(&mut self, bytes: &[u8]) -> Result<()> {
        if bytes.len() > self.bytes.capacity() - self.len() {
            self.grow(bytes.len())?;
        }
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    /// Appends a copy of a part of the buffer.
    pub(super) fn repeat(&mut self, range: Range<usize>) -> Result<()> {
        if range.len() > self.bytes.capacity() - self.len() {
            self.grow(range.len())?;
        }
        self.bytes.extend_from_within(range);
        Ok(())
    }

    /// Appends what `write` writes. The limit is the only reason for which a write can fail.
    pub(super) fn push_with<T, E>(
        &mut self,
        write: impl FnOnce(&mut Self) -> std::result::Result<T, E>,
    ) -> Result<()> {
        write(self).map(drop).map_err(|_| out_of_memory())
    }

    pub(super) fn into_string(self, lua: &Lua) -> Result<LuaString> {
        build_within(lua, VALUE_BYTES_MAX + self.len(), || lua.create_string(&self.bytes))
    }

    #[cold]
    fn grow(&mut self, additional: usize) -> Result<()> {
        if additional > self.bytes_max - self.len() {
            return Err(out_of_memory());
        }
        let capacity = (self.len() + additional).max(self.len() * 2).max(128).min(self.bytes_max);
        self.bytes.try_reserve_exact(capacity - self.len()).map_err(|_| out_of_memory())
    }
}

impl io::Write for Buffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.push(bytes).map_err(|_| io::ErrorKind::OutOfMemory.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn out_of_memory() -> Error {
    Error::MemoryError("not enough memory".to_owned())
}
