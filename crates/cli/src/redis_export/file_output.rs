//! Writes the RDB file. Data that its format cannot hold goes to `FILE.resp`, as commands.
//!
//! That is a stream with a length on which versions disagree, and in `portable` the TTLs of fields. For `valkey-9` it
//! is also each Bloom filter. For the other formats it is also each document of 128 levels, and each library that calls
//! `server.register_function`. The files are tested with Redis 7.0 and 8.8 and Valkey 9.1.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use raftcache_core::rdb::{FileChecksum, RdbDialect, opcode, put_string};
use raftcache_core::types::CollectionType;
use tempfile::NamedTempFile;

use super::ExportOutput;
use super::encoding::{
    ValueCommands, field_ttl_commands, is_too_deep_for_redis, loses_field_ttls, module_type,
    payload, ttl_command,
};
use super::totals::{ExportResult, ExportTotals};
use crate::cluster_snapshot::SnapshotKey;
use crate::exit::Error;
use crate::redis_server::connection::command;

/// The version and the checksum of a payload.
const FOOTER_BYTES: usize = 10;
const BUFFER_BYTES: usize = 256 * 1024;

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(super) enum FileFormat {
    /// Redis from 7.0 on, and Valkey. TTLs of hash fields go to FILE.resp
    #[value(alias = "redis-7.0")]
    Portable,
    /// Redis from 7.4 on
    #[value(name = "redis-7.4", alias = "redis-8")]
    Redis,
    /// Valkey from 9 on
    #[value(name = "valkey-9")]
    Valkey,
}

/// A file that gets its name only when it is complete and durable. Only its owner may read it.
struct UnfinishedFile {
    path: PathBuf,
    out: BufWriter<NamedTempFile>,
    replaces: bool,
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn write_error(path: &Path, error: &io::Error) -> Error {
    Error::Unavailable(format!("cannot write {}: {error}", path.display()))
}

impl UnfinishedFile {
    fn create(path: PathBuf, replaces: bool) -> Result<Self, Error> {
        let refused =
            |problem: &str| Error::Usage(format!("--file: {}: {problem}", path.display()));
        match fs::symlink_metadata(&path) {
            Ok(found) if !found.is_file() => return Err(refused("it is not a regular file")),
            Ok(_) if !replaces => return Err(refused("it exists; --replace overwrites it")),
            _ => {}
        }
        let file = NamedTempFile::with_prefix_in("raftcache-export-", directory_of(&path));
        let file = file.map_err(|error| refused(&error.to_string()))?;
        Ok(UnfinishedFile { path, out: BufWriter::with_capacity(BUFFER_BYTES, file), replaces })
    }

    fn append(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.out.write_all(bytes).map_err(|error| write_error(&self.path, &error))
    }

    fn sync(&mut self) -> Result<(), Error> {
        let synced = self.out.flush().and_then(|()| self.out.get_ref().as_file().sync_all());
        synced.map_err(|error| write_error(&self.path, &error))
    }

    /// Follows `sync`.
    fn publish(self) -> Result<(), Error> {
        let UnfinishedFile { path, out, replaces } = self;
        let rename = || {
            let file = out.into_inner()?;
            if replaces { file.persist(&path) } else { file.persist_noclobber(&path) }?;
            File::open(directory_of(&path))?.sync_all()
        };
        rename().map_err(|error| write_error(&path, &error))
    }

    /// Also removes the file of an earlier export.
    fn discard(self) -> Result<(), Error> {
        match self.replaces.then(|| fs::remove_file(&self.path)) {
            Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => {
                Err(write_error(&self.path, &error))
            }
            _ => Ok(()),
        }
    }
}

pub(super) struct FileOutput {
    rdb: UnfinishedFile,
    checksum: FileChecksum,
    dialect: RdbDialect,
    /// The database of the last key.
    selected: Option<u8>,
    commands: UnfinishedFile,
    has_commands: bool,
}

impl FileOutput {
    pub fn create(path: &Path, format: FileFormat, replaces: bool) -> Result<Self, Error> {
        let (dialect, header) = match format {
            FileFormat::Portable => (RdbDialect::Portable, b"REDIS0010"),
            FileFormat::Redis => (RdbDialect::Redis, b"REDIS0012"),
            FileFormat::Valkey => (RdbDialect::Valkey, b"VALKEY080"),
        };
        let mut commands_path = path.as_os_str().to_owned();
        commands_path.push(".resp");
        let mut output = FileOutput {
            rdb: UnfinishedFile::create(path.to_owned(), replaces)?,
            checksum: FileChecksum::default(),
            dialect,
            selected: None,
            commands: UnfinishedFile::create(commands_path.into(), replaces)?,
            has_commands: false,
        };
        output.append(header)?;
        Ok(output)
    }

    pub fn directory(&self) -> &Path {
        directory_of(&self.rdb.path)
    }

    fn append(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.checksum.update(bytes);
        self.rdb.append(bytes)
    }

    fn append_commands(
        &mut self,
        database: u32,
        commands: impl IntoIterator<Item = Vec<Bytes>>,
    ) -> Result<(), Error> {
        self.has_commands = true;
        for words in [command!["SELECT", database.to_string()]].into_iter().chain(commands) {
            let words = Vec::from_iter(words.iter().map(|word| &word[..]));
            self.commands.append(&redis::Cmd::new().arg(words).get_packed_command())?;
        }
        Ok(())
    }

    fn write_as_commands(&mut self, key: &SnapshotKey, why: &str) -> Result<ExportResult, Error> {
        let commands = match ValueCommands::new(key, key.name()) {
            Ok(value) => value.commands.chain([ttl_command(key, key.name())]),
            Err(error) => return Ok(error.into()),
        };
        self.append_commands(key.database(), commands)?;
        Ok(ExportResult::Failed(why.to_owned()))
    }

    /// `head` is a buffer.
    fn write_key(&mut self, key: &SnapshotKey, head: &mut Vec<u8>) -> Result<ExportResult, Error> {
        let name = key.name();
        // One value of an unknown type makes a server refuse the whole file.
        if self.dialect == RdbDialect::Valkey && module_type(key) == Some(CollectionType::Bloom) {
            let why = "the filter is in the file of commands, which needs RedisBloom: valkey-bloom hashes differently";
            return self.write_as_commands(key, why);
        }
        let payload = match payload(key, self.dialect) {
            Ok(Some(payload)) => payload,
            Ok(None) => {
                let why = "the stream is in the file of commands, because versions of Redis disagree on the RDB form of one entry";
                return self.write_as_commands(key, why);
            }
            Err(error) => return Ok(error.into()),
        };
        // One value that does not load makes Redis refuse the whole file.
        if self.dialect != RdbDialect::Valkey && is_too_deep_for_redis(key) {
            let why = "the document is in the file of commands, and Redis will refuse it: RedisJSON holds only 127 levels";
            return self.write_as_commands(key, why);
        }
        head.clear();
        let database = key.entry.view().database().number();
        if self.selected.replace(database) != Some(database) {
            // A number below 64 is its own encoding.
            head.extend([opcode::DATABASE, database]);
        }
        if let Some(at_ms) = key.expire_at_ms() {
            head.push(opcode::DEADLINE_MS);
            head.extend(at_ms.to_le_bytes());
        }
        head.push(payload[0]);
        put_string(head, name);
        self.append(head)?;
        self.append(&payload[1..payload.len() - FOOTER_BYTES])?;
        if !loses_field_ttls(key, self.dialect) {
            return Ok(ExportResult::Exported);
        }
        self.append_commands(key.database(), field_ttl_commands(key, name))?;
        let why = "the TTLs of its fields are in the file of commands; --format redis-7.4 or valkey-9 holds them";
        Ok(ExportResult::Failed(why.to_owned()))
    }
}

impl ExportOutput for FileOutput {
    fn replaces_earlier(&self) -> bool {
        self.rdb.path.exists()
    }

    async fn write_libraries(
        &mut self,
        libraries: BTreeMap<Bytes, Bytes>,
        totals: &mut ExportTotals,
    ) -> anyhow::Result<()> {
        for (name, code) in libraries {
            // One library that does not load makes Redis refuse the whole file.
            let needs_valkey = String::from_utf8_lossy(&code).contains("server.register_function");
            let result = if needs_valkey && self.dialect != RdbDialect::Valkey {
                self.append_commands(0, [command!["FUNCTION", "LOAD", "REPLACE", code]])?;
                let why = "it is in the file of commands, because only Valkey has server.register_function";
                ExportResult::Failed(why.to_owned())
            } else {
                let mut record = vec![opcode::FUNCTION];
                put_string(&mut record, &code);
                self.append(&record)?;
                ExportResult::Exported
            };
            totals.record_library(&name, result)?;
        }
        Ok(())
    }

    async fn write_keys(
        &mut self,
        keys: Vec<SnapshotKey>,
        totals: &mut ExportTotals,
    ) -> anyhow::Result<()> {
        let mut head = Vec::new();
        for key in &keys {
            let result = self.write_key(key, &mut head)?;
            let written = module_type(key).filter(|_| result == ExportResult::Exported);
            totals.documents_in_file += u64::from(written == Some(CollectionType::Json));
            totals.filters_in_file += u64::from(written == Some(CollectionType::Bloom));
            totals.record(key, result)?;
        }
        Ok(())
    }

    async fn finish(mut self, totals: &mut ExportTotals) -> anyhow::Result<()> {
        self.append(&[opcode::END])?;
        self.rdb.append(&self.checksum.value().to_le_bytes())?;
        // Both are durable before either replaces an earlier export, and the RDB file appears last.
        self.rdb.sync()?;
        if self.has_commands {
            self.commands.sync()?;
            totals.commands_file = Some(self.commands.path.display().to_string());
            self.commands.publish()?;
        } else {
            self.commands.discard()?;
        }
        Ok(self.rdb.publish()?)
    }
}
