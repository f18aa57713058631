//! The layout of the source: the size of folders, and the files that module comments name.

use std::collections::BTreeMap;

use crate::pages::read;
use crate::source::sources;
use crate::{none, repository};

const FOLDER_FILES_MAX: usize = 25;

#[test]
fn folders_are_small() {
    let sources = sources();
    let mut counts = BTreeMap::<&str, usize>::new();
    for source in sources.iter().filter(|source| !source.path.contains("/tests/")) {
        let (folder, _) = source.path.rsplit_once('/').expect("a source is in a folder");
        *counts.entry(folder).or_default() += 1;
    }
    counts.retain(|_, files| *files > FOLDER_FILES_MAX);
    let findings = counts.iter().map(|(folder, files)| format!("{folder}: {files} files"));
    none(findings.collect(), &format!("a folder has at most {FOLDER_FILES_MAX} Rust files"));
}

#[test]
fn files_named_in_module_comments_exist() {
    let sources = sources();
    let exists = |name: &str| {
        repository().join(name).is_file() || sources.iter().any(|it| is_name_of(name, &it.path))
    };
    let mut findings = Vec::new();
    for source in &sources {
        for (i, line) in read(&source.path).lines().enumerate() {
            for name in named_files(line).into_iter().filter(|name| !exists(name)) {
                findings.push(format!("{}:{}: {name}", source.path, i + 1));
            }
        }
    }
    none(findings, "module comments name only files that exist");
}

/// The Rust files that `line` names in backticks, if it belongs to a module comment. A pattern is no name.
fn named_files(line: &str) -> Vec<&str> {
    let comment = line.trim_start().strip_prefix("//!").unwrap_or_default();
    let spans = comment.split('`').skip(1).step_by(2);
    spans.filter(|span| span.ends_with(".rs") && !span.contains([' ', '*'])).collect()
}

/// Whether `name` is the end of `path`. It may leave out `src/`.
fn is_name_of(name: &str, path: &str) -> bool {
    let end = format!("/{name}");
    path.ends_with(&end) || format!("/{path}").replace("/src/", "/").ends_with(&end)
}

#[test]
fn the_reader_sees_the_files_of_a_module_comment() {
    assert_eq!(named_files("//! See `a/b.rs`, `B`, `*.rs` and c.rs."), ["a/b.rs"]);
    assert!(named_files("// See `a/b.rs`.").is_empty());
    let names = ["bc.rs", "x/a/bc.rs", "x/src/a/bc.rs", "c.rs", "x/bc.rs"];
    let found = names.map(|name| is_name_of(name, "crates/x/src/a/bc.rs"));
    assert_eq!(found, [true, true, true, false, false]);
}
