//! Names the keys that differ: the first ones in the command's result, and all in a file with one JSON object a line.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, Write as _, stderr};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use raftcache_core::types::database::split_stored_key;
use serde::Serialize;

use crate::exit::Error;

/// The keys of each action that the result names.
const NAMED_MAX: u64 = 20;

#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct DifferenceArgs {
    /// List the keys that differ from the cluster's in this file; the default is a new file in TMPDIR
    #[arg(long, value_name = "FILE")]
    differences: Option<PathBuf>,
}

/// A value's type as `TYPE` names it, and its size.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct ValueSummary {
    #[serde(rename = "type")]
    pub kind: &'static str,
    /// In the unit that `UNITS` has for the type.
    pub size: u64,
}

const UNITS: [(&str, &str); 9] = [
    ("string", "bytes"),
    ("lock", "bytes"),
    ("list", "elements"),
    ("set", "members"),
    ("zset", "members"),
    ("hash", "fields"),
    ("stream", "entries"),
    ("ReJSON-RL", "bytes"),
    ("MBbloom--", "bytes"),
];

impl ValueSummary {
    pub const ABSENT: Self = ValueSummary { kind: "none", size: 0 };
    pub const UNKNOWN: Self = ValueSummary { kind: "unknown", size: 0 };

    pub fn new(kind: &str, size: u64) -> Self {
        match UNITS.iter().find(|(name, _)| *name == kind) {
            Some(&(kind, _)) => ValueSummary { kind, size },
            None if kind == Self::ABSENT.kind => Self::ABSENT,
            None => Self::UNKNOWN,
        }
    }

    fn text(&self) -> String {
        let ValueSummary { kind, size } = self;
        let unit = UNITS.iter().find(|(name, _)| name == kind);
        unit.map_or((*kind).to_owned(), |(_, unit)| format!("{kind} of {size} {unit}"))
    }
}

/// What the command does with a key, or would do in a dry run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyAction {
    Written,
    Replaced,
    Merged,
    /// An earlier restore has added its old elements.
    RestoredEarlier,
    Left,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum KeyName {
    Key(String),
    KeyBytes(Vec<u8>),
}

/// Whether a merge of the two values has a single meaning.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MergeConflict {
    /// The comparison has not looked for one.
    Unchecked,
    None,
    Found(String),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct KeyDifference {
    database: u8,
    #[serde(flatten)]
    name: KeyName,
    pub action: KeyAction,
    pub saved: ValueSummary,
    pub cluster: ValueSummary,
    pub why: String,
    #[serde(skip)]
    pub conflict: MergeConflict,
}

impl KeyDifference {
    /// For a stored key that is left as it is.
    pub fn new(key: &[u8], saved: ValueSummary, cluster: ValueSummary, why: String) -> Self {
        let (database, key) = split_stored_key(key);
        let name = String::from_utf8(key.to_vec())
            .map_or_else(|error| KeyName::KeyBytes(error.into_bytes()), KeyName::Key);
        let (database, action) = (database.number(), KeyAction::Left);
        let conflict = MergeConflict::Unchecked;
        KeyDifference { database, name, action, saved, cluster, why, conflict }
    }

    /// Whether the cluster's key is a lock, which nothing replaces.
    pub fn is_lock(&self) -> bool {
        self.cluster.kind == "lock"
    }

    fn line(&self, side: &str) -> String {
        let name = match &self.name {
            KeyName::Key(text) => text.as_bytes().escape_ascii(),
            KeyName::KeyBytes(bytes) => bytes.escape_ascii(),
        };
        let mut line =
            format!("  database {}, key \"{name}\": {}", self.database, self.saved.text());
        if self.action != KeyAction::Written {
            line += &format!(" in the {side}, {} in the cluster", self.cluster.text());
        }
        if self.action == KeyAction::Left {
            line += &format!(": {}", self.why.replace(char::is_control, " "));
        }
        line + "\n"
    }
}

/// The part of a command's result that names keys, also as JSON.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Differences {
    /// Keys that differ, and are left as they are.
    pub different: u64,
    /// The first keys of each action.
    pub differences: Vec<KeyDifference>,
    pub differences_file: Option<String>,
    #[serde(skip)]
    side: &'static str,
}

impl Differences {
    /// One line for each of the first keys of this action.
    pub fn lines(&self, action: KeyAction) -> String {
        let named = self.differences.iter().filter(|key| key.action == action);
        named.map(|key| key.line(self.side)).collect()
    }

    pub fn text(&self) -> String {
        let mut text = String::new();
        if self.different > 0 {
            text = format!("{} keys DIFFER and stay as they are:\n", self.different);
            text += &self.lines(KeyAction::Left);
        }
        if let Some(path) = self.differences_file.as_ref().filter(|_| !self.differences.is_empty())
        {
            text += &format!("the whole list is in {path}\n");
        }
        text
    }
}

#[derive(Debug)]
enum ListOutput {
    /// No key has needed a file yet.
    Unopened,
    File(BufWriter<File>),
    /// No directory takes a file, as in a container.
    Stderr,
}

#[derive(Debug)]
pub(crate) struct DifferenceReport {
    result: Differences,
    counts: BTreeMap<KeyAction, u64>,
    output: ListOutput,
    /// These may be all keys of a backup, so only a file that the user has named gets them.
    lists_written: bool,
}

impl DifferenceReport {
    /// `side` names the origin of the saved values, such as "backup".
    ///
    /// # Errors
    /// If the named file cannot be written.
    pub fn new(args: &DifferenceArgs, side: &'static str) -> anyhow::Result<Self> {
        let mut report = DifferenceReport {
            result: Differences { side, ..Differences::default() },
            counts: BTreeMap::new(),
            output: ListOutput::Unopened,
            lists_written: args.differences.is_some(),
        };
        if let Some(path) = &args.differences {
            let file =
                OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path);
            let file = file.map_err(|error| {
                Error::Usage(format!("--differences: {}: {error}", path.display()))
            })?;
            report.use_file((file, path.clone()));
        }
        Ok(report)
    }

    fn use_file(&mut self, (file, path): (File, PathBuf)) {
        self.output = ListOutput::File(BufWriter::new(file));
        self.result.differences_file = Some(path.display().to_string());
    }

    fn open_default(&mut self) {
        let mut builder = tempfile::Builder::new();
        builder.prefix("raftcache-differences-").suffix(".jsonl");
        let create = |dir| builder.tempfile_in(dir).and_then(|file| Ok(file.keep()?));
        match create(std::env::temp_dir()).or_else(|_| create(PathBuf::from("."))) {
            Ok(created) => self.use_file(created),
            Err(error) => {
                eprintln!(
                    "warning: no file for the keys that differ, so they follow here: {error}"
                );
                self.output = ListOutput::Stderr;
            }
        }
    }

    /// # Errors
    /// If the list cannot be written.
    pub fn add(&mut self, key: &KeyDifference) -> anyhow::Result<()> {
        let count = self.counts.entry(key.action).or_default();
        *count += 1;
        if *count <= NAMED_MAX {
            self.result.differences.push(key.clone());
        }
        if key.action == KeyAction::Written && !self.lists_written {
            return Ok(());
        }
        if matches!(self.output, ListOutput::Unopened) {
            self.open_default();
        }
        let line = serde_json::to_string(key)?;
        let written = match &mut self.output {
            ListOutput::File(file) => writeln!(file, "{line}"),
            _ => writeln!(stderr(), "{line}"),
        };
        Ok(written.map_err(unwritable)?)
    }

    pub fn count(&self, action: KeyAction) -> u64 {
        self.counts.get(&action).copied().unwrap_or(0)
    }

    /// # Errors
    /// If the list cannot be written.
    pub fn finish(mut self) -> anyhow::Result<Differences> {
        if let ListOutput::File(file) = &mut self.output {
            file.flush().map_err(unwritable)?;
        }
        Ok(Differences { different: self.count(KeyAction::Left), ..self.result })
    }
}

fn unwritable(error: io::Error) -> Error {
    Error::Unavailable(format!("cannot list the keys that differ: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_result_names_the_first_keys_as_text_and_the_file_has_all() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("list");
        let args = DifferenceArgs { differences: Some(path.clone()) };
        let mut report = DifferenceReport::new(&args, "backup").unwrap();
        for byte in (0..=u8::MAX).rev() {
            let (saved, live) = (ValueSummary::new("list", 2), ValueSummary::new("string", 3));
            report.add(&KeyDifference::new(&[27, byte], saved, live, "a\nb".to_owned())).unwrap();
        }
        let text = report.finish().unwrap().text();
        let first = r#"  database 0, key "\x1b\xff": list of 2 elements in the backup, string of 3 bytes in the cluster: a b"#;
        assert_eq!((text.lines().nth(1), text.lines().count()), (Some(first), 22));
        let list = std::fs::read_to_string(path).unwrap();
        assert!(list.starts_with(r#"{"database":0,"key_bytes":[27,255],"action":"left","#));
        assert!(list.lines().count() == 256 && list.contains(r#""key":"\u001ba""#));
    }
}
