//! Reads the pages of the manual, and finds words that users should not meet.

use crate::repository;

/// The manual and the pages beside it, as paths from the root.
pub fn documents() -> Vec<String> {
    let beside =
        ["README.md", "client/README.md", "CONTRIBUTING.md", "CHANGELOG.md", "docs/README.md"];
    let mut documents = Vec::from(beside.map(str::to_owned));
    documents.push("docs/guarantees.md".to_owned());
    for dir in ["guide", "reference", "operate", "internals", "adr"] {
        for entry in std::fs::read_dir(repository().join("docs").join(dir)).expect(dir) {
            let name = entry.expect("a page").file_name();
            documents.push(format!("docs/{dir}/{}", name.to_string_lossy()));
        }
    }
    documents.sort();
    documents
}

pub fn read(path: &str) -> String {
    let full = repository().join(path);
    std::fs::read_to_string(&full).unwrap_or_else(|error| panic!("{}: {error}", full.display()))
}

/// Words for things that users of Redis and etcd know by other names.
const PRIVATE_WORDS: [&str; 15] = [
    "door",
    "doors",
    "floor",
    "floors",
    "way of a",
    "sign of life",
    "countermeasure",
    "countermeasures",
    "clients of redis",
    "client of redis",
    "value ends",
    "soft end",
    "soft ends",
    "steps back",
    "getorlease",
];

/// The private words in a text, code spans and blocks aside, each with its line.
pub fn private_words(text: &str) -> Vec<(usize, &'static str)> {
    let mut found = Vec::new();
    let mut fenced = false;
    for (at, line) in text.lines().enumerate() {
        fenced ^= line.trim_start().starts_with("```");
        let prose: String = line.split('`').step_by(2).collect::<Vec<_>>().join(" ");
        let prose = prose.to_lowercase();
        let words: Vec<&str> = prose.split(|c: char| !c.is_alphanumeric()).collect();
        let prose = format!(" {} ", words.join(" "));
        let is_there = |word: &&&str| !fenced && prose.contains(&format!(" {word} "));
        found.extend(PRIVATE_WORDS.iter().filter(is_there).map(|word| (at + 1, *word)));
    }
    found
}

/// Each text comes after its name.
pub fn assert_no_private_words(texts: &[(String, String)]) {
    let findings: Vec<String> = texts
        .iter()
        .flat_map(|(name, text)| {
            private_words(text)
                .into_iter()
                .map(move |(line, word)| format!("{name}:{line}: {word}"))
        })
        .collect();
    assert!(findings.is_empty(), "{}", findings.join("\n"));
}
