//! Pages of the manual that are rendered from the code. `make docs` writes them.

use crate::repository;

const FIRST_LINE: &str = "<!-- Generated from the source by `make docs`. Do not edit. -->";

/// Panics unless the file `page`, relative to the repository, holds `text` below a line that marks it as generated.
/// With `GENERATE=1` it writes the file instead.
#[track_caller]
pub fn assert_current(page: &str, text: &str) {
    assert_file_current(page, &format!("{FIRST_LINE}\n{}\n", text.trim_end()));
}

/// [`assert_current`] for a file that is not Markdown.
#[track_caller]
pub fn assert_file_current(page: &str, rendered: &str) {
    let path = repository().join(page);
    if std::env::var_os("GENERATE").is_some_and(|value| value == "1") {
        std::fs::write(path, rendered)
            .unwrap_or_else(|error| panic!("cannot write {page}: {error}"));
        return;
    }
    let stored = std::fs::read_to_string(path)
        .unwrap_or_else(|error| panic!("cannot read {page}: {error}; run make docs"));
    if let Some((line, stored, rendered)) = first_difference(&stored, rendered) {
        panic!(
            "{page}:{line} is stale; run make docs\n  the page: {stored:?}\n  the code: {rendered:?}"
        );
    }
}

/// The number of the first line that differs, and both versions of it. A text that has ended gives an empty one.
fn first_difference<'a>(left: &'a str, right: &'a str) -> Option<(usize, &'a str, &'a str)> {
    let lines = |text: &'a str| text.split_inclusive('\n').chain([""]);
    let (index, (left, right)) =
        lines(left).zip(lines(right)).enumerate().find(|(_, (left, right))| left != right)?;
    Some((index + 1, left, right))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_changed_missing_or_extra_line_is_found() {
        assert_eq!(first_difference("a\nb\n", "a\nb\n"), None);
        assert_eq!(first_difference("a\nb\nc\n", "a\nx\ny\n"), Some((2, "b\n", "x\n")));
        assert_eq!(first_difference("a\n", "a\nb\n"), Some((2, "", "b\n")));
        assert_eq!(first_difference("a\n\n", "a\n"), Some((2, "\n", "")));
        assert_eq!(first_difference("a", "a\n"), Some((1, "a", "a\n")));
    }
}
