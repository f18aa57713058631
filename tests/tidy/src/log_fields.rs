//! The fields of log lines. A JSON line is flat, so a field must not repeat a key that the formatter writes.

use crate::none;
use crate::source::{Source, sources};

const MACROS: [&str; 5] = ["trace!(", "debug!(", "info!(", "warn!(", "error!("];
/// The keys of tracing's JSON format, and the one that `crates/node/src/telemetry.rs` adds.
const FORMATTER_KEYS: [&str; 7] =
    ["timestamp", "level", "message", "target", "span", "spans", "node"];

/// The field names of the call whose arguments start `text`. They end at the message, a literal that `Source` has blanked.
fn field_names(text: &str) -> Vec<&str> {
    let (mut names, mut depth, mut start) = (Vec::new(), 0, 0);
    for (at, letter) in text.char_indices() {
        match letter {
            ',' | ')' if depth == 0 => {
                let argument = text[start..at].trim().trim_start_matches(['%', '?']);
                if argument.is_empty() {
                    break;
                }
                names.extend(argument.split('=').next().map(str::trim));
                if letter == ')' {
                    break;
                }
                start = at + 1;
            }
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth -= 1,
            _ => {}
        }
    }
    names
}

fn repeated_keys(source: &Source) -> Vec<String> {
    let (text, mut findings) = (&source.stripped, Vec::new());
    for (at, name) in MACROS.iter().flat_map(|name| text.match_indices(*name)) {
        let fields = field_names(&text[at + name.len()..]);
        for key in fields.into_iter().filter(|field| FORMATTER_KEYS.contains(field)) {
            let line = text[..at].matches('\n').count() + 1;
            findings.push(format!("{}:{line}: {key}", source.path));
        }
    }
    findings
}

#[test]
fn no_log_field_repeats_a_key_of_the_formatter() {
    let findings = sources().iter().flat_map(repeated_keys).collect();
    none(findings, "a field of a log line needs another name than the formatter's keys");
}

#[test]
fn fields_are_told_from_targets_values_and_arguments() {
    let found = |text| repeated_keys(&Source::new("a.rs", text));
    assert_eq!(found("info!(\n a = f(1, 2),\n level = 1, \"m\")"), ["a.rs:1: level"]);
    assert_eq!(found("\nwarn!(%node, message)"), ["a.rs:2: node", "a.rs:2: message"]);
    assert!(found("info!(target: \"t\", to = level, \"at {}\", level)").is_empty());
}
