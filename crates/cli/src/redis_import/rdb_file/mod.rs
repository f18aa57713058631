//! Reads an RDB file of Redis 6 to 8 or Valkey, one key at a time. `raftcache_core::rdb` decodes the values.

mod cursor;
mod value_extent;

use std::fs::File;
use std::io::{Read, Seek as _};
use std::ops::RangeInclusive;

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::Bytes;
use raftcache_core::rdb::{self, RdbType, opcode};

use self::cursor::FileCursor;
use super::batch_writer::{BatchWriter, ImportedKey, ImportedValue};
use crate::key_report::name_failure;

/// A value with more bytes in the file is passed over, and named.
const RECORD_BYTES_MAX: usize = 2 << 30;
/// Files of earlier versions end without a checksum.
const CHECKSUM_VERSION_MIN: u16 = 5;
/// The versions of Redis and of Valkey whose types are all known.
const KNOWN_VERSIONS: [RangeInclusive<u16>; 2] = [1..=14, 80..=80];
/// The versions of Redis that have compact hashes, and the opcode of their templates, and their types.
const COMPACT_HASH_VERSIONS: RangeInclusive<u16> = 15..=79;
const COMPACT_HASH_TYPES: [u8; 5] = [242, 29, 30, 31, 32];

/// The end of a stream without idempotent producers: two settings, their number, and two counters.
const NO_PRODUCERS: [u8; 5] = [0; 5];
pub(super) const PRODUCERS_WARNING: &str = "warning: streams are copied without what XADD IDMP and XCFGSET have stored, \
    so a message that is sent again may be added again";

/// Tells a type of a later server from damage.
pub(super) fn check_type_known(type_byte: u8, version: u16) -> anyhow::Result<()> {
    const WAY_OUT: &str = "the plain import from a running server, with --from, reads";
    if RdbType::new(type_byte, version) != Err(rdb::Error::Damaged) {
        return Ok(());
    }
    if COMPACT_HASH_VERSIONS.contains(&version) && COMPACT_HASH_TYPES.contains(&type_byte) {
        bail!(
            "the compact hashes of Redis 8.10 (RDB version {version}) are not supported; {WAY_OUT} them"
        );
    }
    ensure!(
        KNOWN_VERSIONS.iter().any(|known| known.contains(&version)),
        "RDB version {version} is newer than this release, which lacks its type {type_byte}; {WAY_OUT} all common types"
    );
    bail!(
        "RDB version {version} has no type {type_byte}: the data is damaged, or of another server"
    )
}

/// Only a warning: a module can store such data even if nobody has used it.
pub(super) fn name_module_data(name: &str) -> anyhow::Result<()> {
    let why = "its data outside of keys is not copied";
    Ok(name_failure("warning: module type", name.as_bytes(), why)?)
}

#[derive(Debug)]
pub(super) struct RdbKey {
    pub database: u32,
    pub key: Bytes,
    /// Since the Unix epoch.
    pub expire_at_ms: Option<u64>,
    /// The encoded value, or why raftcache cannot hold it.
    pub value: Result<(RdbType, Bytes), String>,
}

impl RdbKey {
    pub async fn write(self, writer: &mut BatchWriter) -> anyhow::Result<()> {
        let RdbKey { database, key, expire_at_ms, value } = self;
        match value.map(|(layout, bytes)| ImportedValue::Encoded(layout, bytes)) {
            Ok(value) => writer.push(ImportedKey { database, key, value, expire_at_ms }).await,
            Err(why) => writer.fail(database, &key, &why),
        }
    }
}

#[derive(Debug)]
pub(super) enum RdbItem {
    Key(RdbKey),
    /// The code of a function library.
    Library(Bytes),
    /// Data of this module type that belongs to no key, such as the definition of an index.
    ModuleData(String),
    /// A name and a value that describe the file.
    Property(Bytes, Bytes),
}

pub(super) struct RdbFile<R> {
    cursor: FileCursor<R>,
    version: u16,
    is_valkey: bool,
    database: u32,
    /// A stream so far had idempotent producers, which its key lacks.
    pub had_producers: bool,
}

impl RdbFile<File> {
    /// Reads the whole file once before it returns a key: damage may show only in the checksum at the end.
    pub fn open_checked(mut file: File) -> anyhow::Result<Self> {
        let rewind = |file: &mut File| file.rewind().map_err(|error| anyhow!("{error}"));
        rewind(&mut file)?;
        if !ends_with_its_checksum(&file).map_err(|error| anyhow!("{error}"))? {
            // Finds what is wrong, or checks the structure of a file without a checksum.
            rewind(&mut file)?;
            let mut trial = RdbFile::open(&file)?;
            while trial.next_item()?.is_some() {}
            ensure!(!trial.cursor.has_more()?, "data follows the end");
        }
        rewind(&mut file)?;
        RdbFile::open(file)
    }
}

fn ends_with_its_checksum(file: &File) -> anyhow::Result<bool> {
    let Some(covered) = file.metadata()?.len().checked_sub(8) else { return Ok(false) };
    let mut cursor = FileCursor::new(file, 0);
    cursor.skip(covered)?;
    Ok(cursor.checksum() == u64::from_le_bytes(cursor.array()?))
}

impl<R: Read> RdbFile<R> {
    /// Any version passes, because a changed layout gets a new type.
    pub fn open(input: R) -> anyhow::Result<Self> {
        const NO_HEADER: &str = "it does not begin as an RDB file does";
        let mut cursor = FileCursor::new(input, RECORD_BYTES_MAX);
        let header: [u8; 9] = cursor.array().context(NO_HEADER)?;
        let digits = header.strip_prefix(b"REDIS").or(header.strip_prefix(b"VALKEY"));
        let version = digits.and_then(super::parse_number).context(NO_HEADER)?;
        Ok(RdbFile {
            cursor,
            version,
            is_valkey: header[0] == b'V',
            database: 0,
            had_producers: false,
        })
    }

    /// Bytes read so far.
    pub fn position(&self) -> u64 {
        self.cursor.position()
    }

    /// `None` at the end of an intact snapshot. Other data may follow it.
    pub fn next_item(&mut self) -> anyhow::Result<Option<RdbItem>> {
        self.read_item().with_context(|| format!("at byte {}", self.position()))
    }

    fn read_item(&mut self) -> anyhow::Result<Option<RdbItem>> {
        let (cursor, mut expire_at_ms) = (&mut self.cursor, None);
        Ok(Some(loop {
            match cursor.byte()? {
                opcode::END => return self.check_end().map(|()| None),
                opcode::DATABASE => {
                    self.database = cursor.number()?.try_into().context("a database's number")?;
                }
                opcode::DEADLINE_MS => {
                    expire_at_ms = Some(i64::from_le_bytes(cursor.array()?).max(0).cast_unsigned());
                }
                opcode::DEADLINE_SECONDS => {
                    expire_at_ms = Some(u64::from(u32::from_le_bytes(cursor.array()?)) * 1_000);
                }
                opcode::FREQUENCY => cursor.skip(1)?,
                opcode::IDLE_TIME => cursor.skip_numbers(1)?,
                opcode::DATABASE_SIZES => cursor.skip_numbers(2)?,
                opcode::SLOT_SIZES => cursor.skip_numbers(3)?,
                opcode::PROPERTY => break RdbItem::Property(cursor.string()?, cursor.string()?),
                opcode::FUNCTION => break RdbItem::Library(cursor.string()?),
                opcode::MODULE_DATA => {
                    break RdbItem::ModuleData(cursor.skip_module_data()?.name());
                }
                opcode::DIALECT if self.is_valkey => bail!("it was saved during a slot migration"),
                opcode::DIALECT => bail!("keys with the metadata of a module are not supported"),
                type_byte => break RdbItem::Key(self.read_key(type_byte, expire_at_ms)?),
            }
        }))
    }

    fn read_key(&mut self, type_byte: u8, expire_at_ms: Option<u64>) -> anyhow::Result<RdbKey> {
        let (cursor, version) = (&mut self.cursor, self.version);
        check_type_known(type_byte, version)?;
        let key = cursor.string()?;
        let value = match cursor.skip_any_value(type_byte, version)? {
            Ok(layout) => {
                let tail = cursor.producers_at.take().map(|at| (cursor.position() - at) as usize);
                self.had_producers |= tail.is_some();
                let value = cursor.cut().map(|bytes| match tail {
                    Some(tail) => {
                        (layout, [&bytes[..bytes.len() - tail], &NO_PRODUCERS].concat().into())
                    }
                    None => (layout, bytes),
                });
                value.ok_or_else(|| {
                    format!("its value has more than {} bytes", cursor.record_bytes_max)
                })
            }
            Err(what) => Err(format!("{what} is not supported")),
        };
        Ok(RdbKey { database: self.database, key, expire_at_ms, value })
    }

    fn check_end(&mut self) -> anyhow::Result<()> {
        if self.version < CHECKSUM_VERSION_MIN {
            return Ok(());
        }
        let (computed, stored) = (self.cursor.checksum(), u64::from_le_bytes(self.cursor.array()?));
        // A server with `rdbchecksum no` stores 0.
        ensure!(stored == computed || stored == 0, "the checksum is wrong");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::rdb::{FileChecksum, put_string};

    use super::*;

    fn file_with(value: &[u8]) -> Vec<u8> {
        let mut file = b"REDIS0009\xfe\x03\xfd\x02\0\0\0\xf9\x05\x00\x01a".to_vec();
        put_string(&mut file, value);
        file.extend(b"\x02\xc0\x07\x02\x01x\xc1\x00\x01\xff");
        let mut checksum = FileChecksum::default();
        checksum.update(&file);
        file.extend(checksum.value().to_le_bytes());
        file
    }

    fn keys_of(bytes: &[u8]) -> anyhow::Result<Vec<RdbKey>> {
        let (mut file, mut keys) = (RdbFile::open(bytes)?, Vec::new());
        file.cursor.record_bytes_max = 100_000;
        while let Some(item) = file.next_item()? {
            if let RdbItem::Key(key) = item {
                keys.push(key);
            }
        }
        ensure!(file.position() == bytes.len() as u64, "data follows the end");
        Ok(keys)
    }

    #[test]
    fn an_oversized_value_fails_alone() {
        for (length, fits) in [(99_000, true), (100_001, false), (900_000, false)] {
            let keys = keys_of(&file_with(&vec![1; length])).unwrap();
            let found = keys
                .iter()
                .map(|key| (key.database, &key.key[..], key.expire_at_ms, key.value.is_ok()));
            assert_eq!(
                Vec::from_iter(found),
                [(3, &b"a"[..], Some(2_000), fits), (3, &b"7"[..], None, true)]
            );
        }
    }

    #[test]
    fn a_file_from_before_checksums_is_read() {
        let keys = keys_of(b"REDIS0004\xfe\x00\x00\x01a\x01b\xff").unwrap();
        assert_eq!(keys[0].value, Ok((RdbType::String, Bytes::from("\x01b"))));
    }

    #[test]
    fn the_data_of_other_modules_is_passed_over() {
        let document = b"\x81\x45\xe2\x52\x38\xdf\x91\x2c\x03\x05\x02[]\x00";
        let other = b"\x81\x6e\x5a\x28\x99\xf9\x6d\xac\x01\x02\x01\x05\x01x\x00";
        let parts: [&[u8]; 7] = [
            b"REDIS0012\xf7",
            other,
            b"\x07\x01a",
            other,
            b"\x07\x01b",
            document,
            b"\xff\0\0\0\0\0\0\0\0",
        ];
        let keys = keys_of(&parts.concat()).unwrap();
        assert_eq!(keys[0].value, Err("the module type bloomfltr is not supported".to_owned()));
        assert_eq!(keys[1].value, Ok((RdbType::Json, Bytes::from_static(document))));
    }

    #[test]
    fn an_unreadable_type_is_told_from_damage() {
        for (file, cause) in [
            (&b"REDIS0015\xf2\x01"[..], "compact hashes of Redis 8.10"),
            (b"REDIS0015\x1e\x01a", "compact hashes of Redis 8.10"),
            (b"REDIS0017\x22\x01a", "version 17 is newer than this release"),
            (b"VALKEY081\x1e\x01a", "version 81 is newer than this release"),
            (b"REDIS0003\x09\x01a", "from before Redis 4"),
            (b"REDIS0011\x63\x01a", "the data is damaged"),
        ] {
            let error = format!("{:#}", keys_of(file).unwrap_err());
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn every_cut_and_every_flipped_bit_is_found() {
        let file = file_with(b"value");
        for bit in 0..file.len() * 8 {
            let mut damaged = file.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(keys_of(&damaged).is_err() && keys_of(&file[..bit / 8]).is_err(), "{bit}");
        }
        assert!(keys_of(&[&file[..], b"*1\r\n"].concat()).is_err());
        assert!(keys_of(&[&file[..file.len() - 8], &[0; 8]].concat()).is_ok());
    }
}
