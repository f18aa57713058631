//! Holds the documents to the code: files and functions named in them exist, and the manual has every warning.
//!
//! Notation in documents: a path in backticks (`src/a/b.rs`, `src/a/`) must exist; behind a path on the
//! same line or the next, `fn name` (or struct, enum, trait, const, type) must be defined in that file.

use crate::pages::{assert_no_private_words, documents, private_words, read};
use crate::repository;
use crate::source::Source;

/// First parts of a path that is one of this repository.
const ROOTS: [&str; 12] = [
    "src/",
    "crates/",
    "client/",
    "examples/",
    "tests/",
    "docs/",
    "proto/",
    "benches/",
    "deploy/",
    "jepsen-like/",
    ".ci/",
    "Cargo.",
];

const KINDS: [&str; 6] = ["fn", "struct", "enum", "trait", "const", "type"];

/// Code spans of a document, with their lines; fenced blocks are left out.
fn spans(text: &str) -> Vec<(usize, String)> {
    let mut out = Vec::new();
    let mut fenced = false;
    for (i, line) in text.lines().enumerate() {
        if line.trim_start().starts_with("```") {
            fenced = !fenced;
        } else if !fenced {
            let parts = line.split('`').skip(1).step_by(2);
            out.extend(parts.map(|span| (i + 1, span.to_owned())));
        }
    }
    out
}

/// What is wrong with the marks of a document; `exists` and `defines` ask the repository.
fn check_marks(
    document: &str,
    text: &str,
    exists: impl Fn(&str) -> bool,
    defines: impl Fn(&str, &str, &str) -> bool,
) -> Vec<String> {
    let mut findings = Vec::new();
    let mut last: Option<(usize, String)> = None;
    for (line, span) in spans(text) {
        let path = ROOTS.iter().any(|root| span.starts_with(root)) && !span.contains(' ');
        if path {
            if !exists(&span) {
                findings.push(format!("{document}:{line}: {span} does not exist"));
            }
            last = Some((line, span));
            continue;
        }
        let Some((kind, name)) = span.split_once(' ').filter(|(kind, _)| KINDS.contains(kind))
        else {
            continue;
        };
        match &last {
            Some((at, path)) if line - at <= 1 => {
                if !defines(path, kind, name) {
                    findings.push(format!("{document}:{line}: {path} has no {kind} {name}"));
                }
            }
            _ => findings.push(format!("{document}:{line}: {span} stands behind no file")),
        }
    }
    findings
}

#[test]
fn files_and_functions_named_in_documents_exist() {
    let root = repository();
    let exists = |path: &str| root.join(path).exists();
    let defines = |path: &str, kind: &str, name: &str| {
        root.join(path).is_file() && Source::new(path, &read(path)).defines(kind, name)
    };
    let mut findings = Vec::new();
    let mut marks = 0;
    for document in &documents() {
        let text = read(document);
        marks += spans(&text).len();
        findings.extend(check_marks(document, &text, exists, defines));
        for target in links(&text) {
            let dir = root.join(document);
            if !dir.parent().expect("a document is in a directory").join(&target).exists() {
                findings.push(format!("{document}: link to {target} leads nowhere"));
            }
        }
    }
    assert!(marks > 50, "only {marks} marks found: is the reader broken?");
    assert!(findings.is_empty(), "{}", findings.join("\n"));
}

/// Words of 7 to 40 hexadecimal digits with both a letter and a digit, outside fenced blocks.
fn commit_ids(text: &str) -> Vec<&str> {
    let prose = text.split("```").step_by(2);
    let words = prose.flat_map(|prose| prose.split(|c: char| !c.is_alphanumeric()));
    words
        .filter(|word| (7..=40).contains(&word.len()))
        .filter(|word| word.chars().all(|c| matches!(c, '0'..='9' | 'a'..='f')))
        .filter(|word| word.contains(char::is_alphabetic) && word.contains(char::is_numeric))
        .collect()
}

#[test]
fn no_page_names_a_commit() {
    assert_eq!(commit_ids("at `0a1b2c3`, 1048576 defaced\n```\n4d5e6f7a\n```"), ["0a1b2c3"]);
    for document in documents() {
        let text = read(&document);
        let mut ids = commit_ids(&text);
        // The releases that users upgrade from have no other name.
        if document == "docs/operate/upgrade.md" || document == "CHANGELOG.md" {
            let releases =
                ["14bd1d80", "1e58ee6b", "ef9af1f4", "f2fd0264", "0fc70c6e", "c01588b", "4a3c642"];
            ids.retain(|id| !releases.contains(id));
        }
        if document == "docs/guarantees.md" {
            let results = text.split("\n## ").find(|section| section.starts_with("Results\n"));
            let tested = commit_ids(results.unwrap_or_default());
            ids.retain(|id| !tested.contains(id));
        }
        assert_eq!(ids, [""; 0], "{document}");
    }
}

/// Relative targets of Markdown links, without anchors. Fenced blocks have no links.
fn links(text: &str) -> Vec<String> {
    let prose = text.split("```").step_by(2);
    prose
        .flat_map(|part| part.split("](").skip(1))
        .filter_map(|rest| rest.split_once(')'))
        .map(|(target, _)| target.split('#').next().unwrap_or_default().to_owned())
        .filter(|target| !target.is_empty() && !target.contains("://"))
        .collect()
}

#[test]
fn the_reader_of_documents_finds_what_is_wrong() {
    let text = "`src/a.rs` `fn good` `fn bad`\n`src/gone.rs`\n\n`fn lonely`\n```\n`src/x.rs`\n```\n\
                see [a](b.md#c) and [d](https://e)";
    let findings = check_marks(
        "d.md",
        text,
        |path| path == "src/a.rs",
        |path, kind, name| (path, kind, name) == ("src/a.rs", "fn", "good"),
    );
    assert_eq!(
        findings,
        [
            "d.md:1: src/a.rs has no fn bad",
            "d.md:2: src/gone.rs does not exist",
            "d.md:4: fn lonely stands behind no file",
        ]
    );
    assert_eq!(links(text), ["b.md"]);
}

#[test]
fn users_read_the_words_of_redis_and_etcd() {
    assert_eq!(
        private_words("a Door\n`door`\n```\ndoor\n```\n(the way of a Set)"),
        [(1, "door"), (6, "way of a")]
    );
    let mut texts: Vec<(String, String)> = Vec::new();
    for document in documents() {
        let text = read(&document);
        texts.push((document, text));
    }
    assert_no_private_words(&texts);
}

/// The message among the arguments of a log macro, up to its first `{`. Both slices begin behind the
/// opening parenthesis; `code` is `text` with comments and literals blanked.
fn fixed_message(code: &[char], text: &[char]) -> Option<String> {
    let (mut depth, mut from) = (0usize, 0);
    for (at, c) in code.iter().enumerate() {
        match *c {
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' if depth > 0 => depth -= 1,
            ',' | ')' if depth == 0 => {
                // A field has a name. The message is the first argument that is only a literal.
                if code[from..at].iter().all(|c| c.is_whitespace()) {
                    let argument: String = text[from..at].iter().collect();
                    let literal = argument.split_once('"')?.1.rsplit_once('"')?.0;
                    let joined: String = literal.split("\\\n").map(str::trim_start).collect();
                    return joined.split('{').next().map(|fixed| fixed.trim().replace('\\', ""));
                }
                if *c == ')' {
                    return None;
                }
                from = at + 1;
            }
            _ => {}
        }
    }
    None
}

/// Line, level and fixed beginning of each `warn!` and `error!` outside the tests. Messages that
/// begin with a placeholder are left out.
fn log_messages(source: &Source, text: &str) -> Vec<(usize, &'static str, String)> {
    let code: String = source.code_lines().flat_map(|(_, line)| [line, "\n"]).collect();
    // Blanking keeps the number of characters, not that of bytes.
    let code_chars: Vec<char> = code.chars().collect();
    let text_chars: Vec<char> = text.chars().collect();
    let mut found = Vec::new();
    for (call, level) in [("warn!(", "WARN"), ("error!(", "ERROR")] {
        for (at, _) in code.match_indices(call) {
            let before = &code[..at];
            if before.ends_with(|c: char| c.is_alphanumeric() || c == '_') {
                continue;
            }
            let line = before.matches('\n').count() + 1;
            let from = before.chars().count() + call.len();
            let message = fixed_message(&code_chars[from..], &text_chars[from..])
                .unwrap_or_else(|| panic!("{}:{line}: no message literal", source.path));
            if !message.is_empty() {
                found.push((line, level, message));
            }
        }
    }
    found
}

#[test]
fn every_warning_and_error_in_the_log_has_a_row_in_the_runbook() {
    let sample = "warn!(a = \"é\", b = f(1, \"x\"), \"one \\\n  two: {c}\");\nerror!(\"{all}\");\n";
    assert_eq!(
        log_messages(&Source::new("a.rs", sample), sample),
        [(1, "WARN", "one two:".to_owned())]
    );
    let document = read("docs/operate/log-messages.md");
    let mut findings = Vec::new();
    let mut messages = 0;
    for source in crate::source::sources() {
        let path = &source.path;
        if source.package() == "jepsen-like" {
            continue;
        }
        for (line, level, message) in log_messages(&source, &read(path)) {
            messages += 1;
            let (first_cell, span) = (format!("| {level} |"), format!("`{message}"));
            if !document.lines().any(|row| row.starts_with(&first_cell) && row.contains(&span)) {
                findings.push(format!("{path}:{line}: no {level} row for `{message}`"));
            }
        }
    }
    assert!(messages > 70, "only {messages} messages found: is the reader broken?");
    assert!(findings.is_empty(), "docs/operate/log-messages.md lacks:\n{}", findings.join("\n"));
}
