//! Reads a `redis.conf` with the files that it includes. No message holds a value, which may be a password.

use std::fmt;
use std::path::{Path, PathBuf};

use raftcache_core::codec::resp::parse::{Parsed, Parser, ParserLimits};
use raftcache_core::text::glob;
use raftcache_node::config::read_text;

/// Also ends a circle of includes.
const FILES_MAX: usize = 64;

/// Directives that may have no value.
const LISTS: [&str; 4] = ["bind", "latency-tracking-info-percentiles", "rdma-bind", "save"];

/// One line that is no comment.
pub(super) struct Directive {
    /// In lower case.
    pub name: String,
    pub values: Vec<Vec<u8>>,
    file: PathBuf,
    line: usize,
    /// Bytes of the line could not be decoded.
    is_damaged: bool,
}

impl Directive {
    /// The message for a `problem` of this line.
    pub fn error(&self, problem: impl fmt::Display) -> String {
        format!("{}, line {}: {}: {problem}", self.file.display(), self.line, self.name)
    }

    /// The values, for a directive that is carried over.
    pub fn exact_values(&self) -> Result<&[Vec<u8>], String> {
        match self.is_damaged {
            true => Err(self.error("the line is not UTF-8; save the file as UTF-8")),
            false => Ok(&self.values),
        }
    }

    pub fn value(&self) -> Result<&[u8], String> {
        match self.exact_values()? {
            [value] => Ok(value),
            _ => Err(self.error("expected one value, without = before it or a comment after it")),
        }
    }

    pub fn text(&self) -> Result<&str, String> {
        str::from_utf8(self.value()?).map_err(|_| self.error("the value is not UTF-8"))
    }

    /// The place of the file that the value names, and its place in a copy from another machine: beside this file.
    fn places(&self) -> Result<[PathBuf; 2], String> {
        let (path, dir) = (self.text()?, self.file.parent().unwrap_or(Path::new("")));
        Ok([dir.join(path), dir.join(path.rsplit(['/', '\\']).next().unwrap_or(path))])
    }

    /// A file of the server in its directory `dir`, or beside this file.
    pub fn find_in(&self, dir: &str, name: &str) -> Option<PathBuf> {
        let beside = |path: &Path| self.file.parent().unwrap_or(Path::new("")).join(path);
        let name = Path::new(name);
        let places = [beside(Path::new(name.file_name()?)), beside(&Path::new(dir).join(name))];
        places.into_iter().find(|path| path.exists())
    }

    /// The file that the value names.
    pub fn named_file(&self) -> Result<PathBuf, String> {
        let found = self.places()?.into_iter().find(|path| path.exists());
        let path = self.text()?;
        found.ok_or_else(|| self.error(format!("cannot find {path:?}; copy it beside this file")))
    }

    /// As in Redis, the name of the file may be a pattern, which need not match. If it matches nothing in its directory,
    /// a directory of that name beside this file stands in.
    fn included_files(&self) -> Result<Vec<PathBuf>, String> {
        let [path, _] = self.places()?;
        let pattern = path.file_name().unwrap_or_default().as_encoded_bytes();
        if !pattern.iter().any(|byte| b"*?[".contains(byte)) {
            return Ok(vec![self.named_file()?]);
        }
        let dir = path.parent().unwrap_or(Path::new(""));
        let copy = self.file.with_file_name(dir.file_name().unwrap_or_default());
        match self.matching_files(dir, pattern) {
            Ok(files) if !files.is_empty() => Ok(files),
            _ if dir.file_name().is_some() && copy.is_dir() => self.matching_files(&copy, pattern),
            none => none,
        }
    }

    fn matching_files(&self, dir: &Path, pattern: &[u8]) -> Result<Vec<PathBuf>, String> {
        let unreadable =
            |error| self.error(format!("cannot list {dir:?}: {error}; copy it beside this file"));
        let mut files = Vec::new();
        for entry in Path::new(".").join(dir).read_dir().map_err(unreadable)? {
            let name = entry.map_err(unreadable)?.file_name();
            let bytes = name.as_encoded_bytes();
            if !bytes.starts_with(b".") && glob::matches(pattern, bytes).0 {
                files.push(dir.join(name));
            }
        }
        files.sort();
        Ok(files)
    }
}

#[derive(Default)]
pub(super) struct RedisConf {
    /// In their order, with those of included files in the place of `include`.
    pub directives: Vec<Directive>,
    pub included: Vec<PathBuf>,
    /// The patterns of `include` that match no file.
    pub unmatched: Vec<String>,
}

impl RedisConf {
    pub fn read(path: &Path) -> Result<Self, String> {
        let mut conf = RedisConf::default();
        conf.add(path).map(|()| conf)
    }

    fn add(&mut self, path: &Path) -> Result<(), String> {
        if self.included.len() > FILES_MAX {
            return Err(format!(
                "{}: more than {FILES_MAX} files are included, or one includes itself",
                path.display()
            ));
        }
        for directive in lines(path, split_arguments)? {
            if directive.name != "include" {
                self.directives.push(directive);
                continue;
            }
            let files = directive.included_files()?;
            if files.is_empty() {
                self.unmatched.push(directive.text()?.to_owned());
            }
            for file in files {
                self.included.push(file.clone());
                self.add(&file)?;
            }
        }
        Ok(())
    }
}

/// The lines of an ACL file, in which quotes have no meaning.
pub(super) fn read_acl_file(path: &Path) -> Result<Vec<Directive>, String> {
    let all = lines(path, |line| Some(line.split_ascii_whitespace().map(Vec::from).collect()))?;
    match all.iter().find(|line| line.name != "user") {
        Some(other) => {
            Err(format!("{}, line {}: expected `user <name> <rules>`", path.display(), other.line))
        }
        None => Ok(all),
    }
}

/// Redis splits a line of its file as it does an inline command.
fn split_arguments(line: &str) -> Option<Vec<Vec<u8>>> {
    // The space keeps a line that begins with `*` from being an array.
    let mut input = format!(" {line}\n").as_bytes().into();
    match Parser::new(ParserLimits::default()).next(&mut input) {
        Ok(Some(Parsed::Arguments(words))) => {
            Some(words.iter().map(|word| word.to_vec()).collect())
        }
        Ok(Some(Parsed::Refused(_)) | None) | Err(_) => None,
    }
}

fn lines(path: &Path, split: fn(&str) -> Option<Vec<Vec<u8>>>) -> Result<Vec<Directive>, String> {
    let (text, is_exact) =
        read_text(path).map_err(|problem| format!("{} {problem}", path.display()))?;
    let mut all = Vec::new();
    // Old editors of Windows end a file with Ctrl-Z.
    for (text, line) in text.trim_end_matches('\u{1a}').lines().zip(1..) {
        // Files that were concatenated have further byte order marks.
        let text = text.trim_start_matches(|c: char| c == '\u{feff}' || c.is_whitespace());
        if text.is_empty() || text.starts_with('#') {
            continue;
        }
        let refused = |problem| format!("{}, line {line}: {problem}", path.display());
        let mut values = split(text)
            .ok_or_else(|| refused("the quotes are unbalanced, or the line has more than 64KiB"))?;
        let name = String::from_utf8_lossy(&values.remove(0)).to_ascii_lowercase();
        let is_name = !name.is_empty()
            && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        if !is_name || (values.is_empty() && !LISTS.contains(&name.as_str())) {
            return Err(refused("expected a directive of Redis, a space and a value"));
        }
        let is_damaged = !is_exact && text.contains(char::REPLACEMENT_CHARACTER);
        all.push(Directive { name, values, file: path.to_owned(), line, is_damaged });
    }
    Ok(all)
}
