//! Reads all files once, and finds where the snapshot and the whole commands of each end.
//!
//! As in Redis, the last file may end inside a command or a transaction, which is then left out. In an earlier file, that
//! is damage.

use std::fs::File;
use std::io::Take;
use std::ops::Range;
use std::path::Path;

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::Bytes;
use raftcache_core::redis::parse::is;

use super::command_reader::CommandReader;
use super::input_file::InputFile;
use super::manifest::{AofManifest, LONE_PART};
use crate::redis_import::rdb_file::{PRODUCERS_WARNING, RdbFile, RdbItem};

/// A server that sends a snapshot without a file ends it with so many hexadecimal digits. `redis-cli --rdb -` keeps them.
const TRANSFER_MARK_BYTES: usize = 40;

/// The commands of one file.
pub(super) struct CommandLog {
    input: InputFile,
    /// Whole commands and transactions. Only a snapshot precedes them.
    pub range: Range<u64>,
}

impl CommandLog {
    pub fn name(&self) -> &str {
        &self.input.name
    }

    pub fn commands(&self) -> anyhow::Result<CommandReader<Take<&File>>> {
        Ok(CommandReader::new(self.input.read(self.range.clone())?, self.range.start))
    }
}

#[derive(Default)]
pub(super) struct CheckedFiles {
    /// One for each file, in order. The first file may begin with a snapshot.
    pub logs: Vec<CommandLog>,
    pub snapshot_keys: usize,
    /// The code of the snapshot's function libraries.
    pub libraries: Vec<Bytes>,
    /// The bytes of an unfinished command or transaction at the end.
    pub bytes_left_out: u64,
    /// Lines for standard error.
    pub notes: Vec<String>,
    /// The server wrote the snapshot for an append-only directory.
    is_aof_base: bool,
}

impl CheckedFiles {
    pub fn open(path: &Path) -> anyhow::Result<Self> {
        let mut files = CheckedFiles::default();
        let Some(manifest) = AofManifest::find(path)? else {
            let input = InputFile::open(path)?;
            ensure!(input.length > 0, "the file is empty");
            files.add(input, true)?;
            ensure!(!files.is_aof_base || !files.logs[0].range.is_empty(), LONE_PART);
            return Ok(files);
        };
        let inputs = manifest.open_files()?;
        let count = inputs.len();
        files.notes.push(format!("reading all files of {}", manifest.path.display()));
        for (input, number) in inputs.into_iter().zip(1..) {
            let name = input.name.clone();
            files.add(input, number == count).context(name)?;
        }
        Ok(files)
    }

    /// `None` if the first file begins with a command.
    pub fn snapshot(&self) -> anyhow::Result<Option<RdbFile<Take<&File>>>> {
        let Some(log) = self.logs.first().filter(|log| log.range.start > 0) else {
            return Ok(None);
        };
        // A bare `io::Error` would count as a failure of the command's output.
        let input = log.input.read(0..log.range.start).map_err(|error| anyhow!("{error}"))?;
        RdbFile::open(input).map(Some)
    }

    fn add(&mut self, input: InputFile, is_last: bool) -> anyhow::Result<()> {
        let mut start = 0;
        if self.logs.is_empty() && (input.has_at(0, b"REDIS")? || input.has_at(0, b"VALKEY")?) {
            start = self.check_snapshot(&input)?;
            let rest = input.bytes_at(start, TRANSFER_MARK_BYTES + 1)?;
            if rest.len() == TRANSFER_MARK_BYTES && rest.iter().all(u8::is_ascii_hexdigit) {
                self.logs.push(CommandLog { input, range: start..start });
                return Ok(());
            }
            ensure!(
                matches!(rest[..], [] | [b'*' | b'#', ..]),
                "data that is no command follows the end of the snapshot, at byte {start}"
            );
        } else if !matches!(
            input.bytes_at(0, 2)?[..],
            [] | [b'*'] | [b'*', b'1'..=b'9'] | [b'#', ..]
        ) {
            input.check_unpacked()?;
            bail!("it begins neither as an RDB file nor as an append-only file does");
        }
        let (end, cut) =
            whole_commands(CommandReader::new(input.read(start..input.length)?, start))?;
        if end < input.length {
            ensure!(is_last, "it ends inside {cut} at byte {end}, and is not the last file");
            self.bytes_left_out = input.length - end;
            self.notes.push(format!(
                "warning: {} ends inside {cut}; as in Redis, its last {} bytes, from byte {end} on, are left out",
                input.name,
                self.bytes_left_out
            ));
        }
        self.logs.push(CommandLog { input, range: start..end });
        Ok(())
    }

    /// Returns the snapshot's length.
    fn check_snapshot(&mut self, input: &InputFile) -> anyhow::Result<u64> {
        let mut snapshot = RdbFile::open(input.read(0..input.length)?)?;
        while let Some(item) = snapshot.next_item()? {
            match item {
                RdbItem::Key(_) => self.snapshot_keys += 1,
                RdbItem::Library(code) => self.libraries.push(code),
                RdbItem::Property(name, value) => {
                    self.is_aof_base |= name == "aof-base" && value == "1";
                }
                RdbItem::ModuleData(_) => {}
            }
        }
        self.notes.extend(snapshot.had_producers.then(|| PRODUCERS_WARNING.to_owned()));
        Ok(snapshot.position())
    }
}

/// The offset behind the last whole command or transaction, and which of the two any further bytes begin.
fn whole_commands(mut reader: CommandReader<Take<&File>>) -> anyhow::Result<(u64, &'static str)> {
    let mut transaction_start = None;
    loop {
        let start = reader.offset();
        match reader.next_command()? {
            Some(args) if is(&args[0], "multi") => _ = transaction_start.get_or_insert(start),
            Some(args) if is(&args[0], "exec") => transaction_start = None,
            Some(_) => {}
            None => break,
        }
    }
    ensure!(
        !reader.cut_hides_command(),
        "the command at byte {} has a length that reaches over later commands and the end of the file; if the file is only \
         cut short, redis-check-aof --fix repairs it",
        reader.offset()
    );
    Ok(transaction_start.map_or((reader.offset(), "a command"), |start| (start, "a transaction")))
}
