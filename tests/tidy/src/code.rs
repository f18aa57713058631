//! The shape of the source: direction of imports, purity of the core crate, length of files and functions,
//! the place of unit tests, leftovers, the list of decisions. The rules are in CONTRIBUTING.md.

use crate::source::{Source, sources};
use crate::{none, repository};

/// The modules of a crate, from the bottom up. A module may use itself and lower layers. `*` stands for the crate's root
/// and the modules not named, which may use each other.
const LAYERS: [(&str, &[&[&str]]); 5] = [
    (
        "core",
        &[
            &["text"],
            &["types"],
            &["testing", "collection"],
            &["bloom"],
            &["rdb"],
            &["redis"],
            &["acl", "feed"],
            &["shard", "cluster", "time"],
            &["codec"],
        ],
    ),
    (
        "base",
        &[
            &["runtime"],
            &["byte_budget", "caller"],
            &["spare_memory", "script_memory", "script_calls", "log_backup"],
            &["metrics"],
            &["reply_budget", "tls", "auth", "diagnostics", "trace"],
            &["transport"],
            &["pubsub"],
        ],
    ),
    ("storage", &[&["*"], &["tier"]]),
    (
        "service",
        &[
            &["safeguards"],
            &["metrics", "retries", "routing"],
            &["admission", "control", "key_census", "request"],
            &["blocking", "cross_shard", "feed", "hot_keys", "replica_counts"],
            &["api", "service_options"],
            &["follow", "forward"],
            &["dispatch"],
            &["execute"],
            &["admin"],
            &["*"],
        ],
    ),
    ("node", &[&["config"], &["telemetry"], &["*"]]),
];

/// The packages that act as clients of a cluster.
const CLIENTS: [&str; 4] = ["cli", "jepsen-like", "loadgen", "raftcache"];

/// What nodes may use of the client's crate; the client itself is for the command line.
const SHARED_WITH_CLIENTS: [&str; 3] = ["Security", "pb", "shared"];

/// What the core crate must not know of. A `Duration` is only a number.
const BANNED_IN_CORE: [&str; 11] = [
    "tokio",
    "std::thread",
    "SystemTime",
    "Instant",
    "rand::",
    "std::fs",
    "std::net",
    "std::env",
    "println",
    "eprintln",
    "async",
];

/// Methods of floats whose last bits depend on the platform or the compiler. The core takes them from `libm`.
const INEXACT_FLOAT_METHODS: &str = "acos acosh asin asinh atan atan2 atanh cbrt cos cosh exp exp2 exp_m1 hypot ln ln_1p \
    log log10 log2 powf powi sin sin_cos sinh tan tanh to_degrees to_radians";

/// A concept is not cut in two to satisfy a length: two files that import each other are one file.
const FILE_LINES_MAX_WITHOUT_TESTS: usize = 600;
const FILE_LINES_MAX: usize = 900;
const FUNCTION_LINES_MAX: usize = 70;

/// Files that may be longer, and why.
const LONG_FILES: [(&str, &str); 0] = [];

/// Functions that may be longer, as file and name, and why.
const LONG_FUNCTIONS: [(&str, &str, &str); 0] = [];

#[test]
fn imports_point_down() {
    let mut findings = Vec::new();
    for source in sources() {
        for (line, _) in source.code_lines().filter(|(_, text)| text.contains("super::super::")) {
            findings
                .push(format!("{}:{line}: write crate:: instead of super::super::", source.path));
        }
        let layers = LAYERS.iter().find(|(package, _)| *package == source.package());
        let (Some((_, layers)), Some(module)) = (layers, source.module()) else { continue };
        let named = |module: &str| layers.iter().position(|layer| layer.contains(&module));
        let layer = |module: &str| named(module).or_else(|| named("*"));
        let Some(own) = layer(module) else {
            findings.push(format!("{}: module {module} has no layer", source.path));
            continue;
        };
        for (line, target) in source.crate_paths() {
            let is_own = target == module || (named(module), named(&target)) == (None, None);
            if !is_own && layer(&target).is_some_and(|layer| layer >= own) {
                findings.push(format!("{}:{line}: {module} must not use {target}", source.path));
            }
        }
    }
    none(findings, "imports point down the layers only");
}

#[test]
fn nodes_are_no_clients() {
    let mut findings = Vec::new();
    for source in sources() {
        if CLIENTS.contains(&source.package()) {
            continue;
        }
        for (line, target) in source.paths_of("raftcache_client") {
            if !SHARED_WITH_CLIENTS.contains(&target.as_str()) {
                findings.push(format!("{}:{line}: {target}", source.path));
            }
        }
        for (line, target) in source.paths_of("raftcache_loadgen") {
            findings.push(format!("{}:{line}: {target}", source.path));
        }
    }
    none(findings, "only the command line uses the client and the load generator");
}

#[test]
fn core_is_pure() {
    let methods = Vec::from_iter(INEXACT_FLOAT_METHODS.split(' '));
    let mut findings = Vec::new();
    let mut seen = 0;
    for source in sources() {
        // Test hooks wait at failpoints; no user's binary has that code.
        let is_core = source.path.starts_with("crates/core/src/")
            && !source.path.starts_with("crates/core/src/testing/");
        let below_core = ["crates/common/src/", "crates/json/src/"];
        if !is_core && !below_core.iter().any(|folder| source.path.starts_with(folder)) {
            continue;
        }
        seen += 1;
        for (line, text) in source.code_lines() {
            let banned = BANNED_IN_CORE.into_iter().filter(|word| has_word(text, word));
            let inexact = methods.iter().copied().filter(|name| has_float_method(text, name));
            for word in banned.chain(inexact) {
                findings.push(format!("{}:{line}: {word}", source.path));
            }
        }
    }
    assert!(seen > 50, "only {seen} files of the core found");
    none(findings, "core is synchronous and deterministic");
}

#[test]
fn unit_tests_are_the_child_module_tests() {
    let mut findings = Vec::new();
    for source in sources() {
        let lines: Vec<&str> = source.stripped.lines().map(str::trim).collect();
        for (i, pair) in lines.windows(2).enumerate() {
            let module = pair[1].split_once("mod ").map(|(_, name)| name);
            let misnamed = module.is_some_and(|name| name != "tests;" && name != "tests {");
            if pair[0].starts_with("#[path") || (pair[0] == "#[cfg(test)]" && misnamed) {
                findings.push(format!("{}:{}", source.path, i + 1));
            }
        }
    }
    none(findings, "unit tests and their helpers stand in `mod tests`, inline or in `tests.rs`");
}

/// Whether `text` calls the method `name`, or names it as a function of floats.
fn has_float_method(text: &str, name: &str) -> bool {
    text.contains(name)
        && (text.contains(&format!(".{name}("))
            || ["f32", "f64"].iter().any(|float| has_word(text, &format!("{float}::{name}"))))
}

/// True if `word` stands in `text`, not as a part of a longer name.
fn has_word(text: &str, word: &str) -> bool {
    let part = |c: char| c.is_alphanumeric() || c == '_';
    text.match_indices(word).any(|(at, _)| {
        let before = text[..at].chars().next_back().is_some_and(part);
        let after = text[at + word.len()..].chars().next().is_some_and(part);
        !before && (word.ends_with("::") || !after)
    })
}

#[test]
fn files_are_short() {
    let mut findings = Vec::new();
    let mut lengths = Vec::new();
    for source in sources() {
        let allowed = LONG_FILES.iter().any(|(path, _)| *path == source.path);
        let (all, code) = (source.lines(), source.code_lines().count());
        lengths.push(all);
        if !allowed && (all > FILE_LINES_MAX || code > FILE_LINES_MAX_WITHOUT_TESTS) {
            findings.push(format!("{}: {all} lines, {code} without tests", source.path));
        }
    }
    lengths.sort_unstable();
    println!("{} files, median {} lines", lengths.len(), lengths[lengths.len() / 2]);
    none(
        findings,
        &format!("at most {FILE_LINES_MAX} lines, {FILE_LINES_MAX_WITHOUT_TESTS} without tests"),
    );
}

#[test]
fn functions_fit_a_screen() {
    let mut findings = Vec::new();
    let mut used = Vec::new();
    for source in sources() {
        for function in source.functions() {
            if function.lines <= FUNCTION_LINES_MAX {
                continue;
            }
            let entry = LONG_FUNCTIONS
                .iter()
                .position(|(path, name, _)| *path == source.path && *name == function.name);
            match entry {
                Some(i) => used.push(i),
                None => findings.push(format!(
                    "{}:{}: fn {} has {} lines",
                    source.path, function.line, function.name, function.lines
                )),
            }
        }
    }
    for (i, (path, name, _)) in LONG_FUNCTIONS.iter().enumerate() {
        if !used.contains(&i) {
            findings.push(format!("{path}: fn {name} needs no exception any more"));
        }
    }
    none(findings, &format!("a function has at most {FUNCTION_LINES_MAX} lines"));
}

/// The crates that handle errors whose text a client or a script may have written.
const REQUEST_PATH: [&str; 6] = ["base", "controller", "core", "front", "raft", "service"];

/// Files that may search the text of an error, and why.
const ERROR_TEXT_READERS: [(&str, &str); 5] = [
    ("crates/core/src/redis/call/call_errors.rs", "a remembered reply is only text"),
    ("crates/core/src/cluster/machine/refusal.rs", "the controller's refusal is only text"),
    ("crates/controller/src/upgrade.rs", "an older peer refuses an unknown frame with a text"),
    (
        "crates/controller/src/users/exchange.rs",
        "an older peer refuses an unknown frame with a text",
    ),
    ("crates/service/src/follow/link_format.rs", "an older source refuses a request with a text"),
];

#[test]
fn nothing_is_decided_by_the_text_of_an_error() {
    let mut findings = Vec::new();
    for source in sources().iter().filter(|source| REQUEST_PATH.contains(&source.package())) {
        if ERROR_TEXT_READERS.iter().any(|(path, _)| *path == source.path) {
            continue;
        }
        for (line, _) in source.code_lines().filter(|(_, text)| searches_error_text(text)) {
            findings.push(format!("{}:{line}: use its Reason or ErrorKind", source.path));
        }
    }
    none(findings, "clients and scripts write error texts too");
}

fn searches_error_text(line: &str) -> bool {
    let methods =
        ["contains", "starts_with", "ends_with", "strip_prefix", "split_once", "rsplit_once"];
    let names = ["error", "problem", "detail", "message", "message()", "to_string()"];
    methods.iter().any(|method| {
        let call = format!(".{method}(");
        names.iter().any(|name| line.contains(&format!("{name}{call}")))
            || (line.contains("RespValue::Error(") && line.contains(&call))
    })
}

#[test]
fn the_reader_sees_a_search_in_an_error() {
    assert!(searches_error_text("Stopped { detail } if detail.contains(KILL)"));
    assert!(searches_error_text(
        "matches!(reply, RespValue::Error(text) if text.starts_with(OOM))"
    ));
    assert!(!searches_error_text("RespValue::Error(text) => text.kind()"));
}

#[test]
fn nothing_is_left_over() {
    let mut findings = Vec::new();
    for source in sources() {
        for (i, text) in source.stripped.lines().enumerate() {
            for word in ["todo!", "unimplemented!", "dbg!"] {
                if text.match_indices(word).any(|(at, _)| has_word(&text[at..], word)) {
                    findings.push(format!("{}:{}: {word}", source.path, i + 1));
                }
            }
        }
    }
    none(findings, "no unfinished code");
}

/// openraft's and tokio's watches lend their value under a lock that blocks the writer: a borrow
/// must end before the next await (clippy's `await_holding_lock` does not know these guards).
#[test]
fn no_borrow_of_a_watch_crosses_an_await() {
    let findings: Vec<String> = sources()
        .iter()
        .flat_map(|source| {
            let path = source.path.clone();
            borrows_across_await(&source.stripped)
                .into_iter()
                .map(move |line| format!("{path}:{line}"))
        })
        .collect();
    none(findings, "the borrow of a watch ends before the next await");
}

const BORROWS: [&str; 3] = [".borrow_watched()", ".borrow()", ".borrow_and_update()"];

/// Lines (from 1) of borrows that live at an await: in the same statement, or kept by a `let` of
/// the guard itself until an await in the same block or one within it.
fn borrows_across_await(text: &str) -> Vec<usize> {
    let mut found = Vec::new();
    for at in BORROWS.iter().flat_map(|word| text.match_indices(word).map(|(at, w)| at + w.len())) {
        let begin = text[..at].rfind([';', '{', '}']).map_or(0, |i| i + 1);
        let end = text[at..].find([';', '{', '}']).map_or(text.len(), |i| at + i);
        // `let x = watch.borrow();` keeps the guard; anything after the borrow lets it go.
        let kept = text[begin..at].trim_start().starts_with("let ")
            && !text[begin..at].contains("= *")
            && text[at..end].trim().is_empty();
        let until = if kept { end_of_block(text, at) } else { end };
        if text[begin..until].contains(".await") {
            found.push(text[..at].matches('\n').count() + 1);
        }
    }
    found.sort_unstable();
    found
}

/// Where the block around `at` closes.
fn end_of_block(text: &str, at: usize) -> usize {
    let mut depth = 0i32;
    for (i, c) in text[at..].char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth == 0 => return at + i,
            '}' => depth -= 1,
            _ => {}
        }
    }
    text.len()
}

#[test]
fn the_reader_sees_a_borrow_across_an_await() {
    let bad = [
        "{ send(watch.borrow().x).await; }",
        "{ let seen = raft.metrics().borrow_watched(); work().await; }",
        "{ let seen = watch.borrow_and_update(); if x { work().await; } }",
    ];
    let good = [
        "{ let seen = *watch.borrow(); work().await; }",
        "{ let seen = watch.borrow().clone(); work().await; }",
        "{ let x = { let seen = watch.borrow(); seen.x }; work().await; }",
        "{ let table = Arc::clone(&watch.borrow()); work().await; }",
    ];
    for text in bad {
        assert_eq!(borrows_across_await(text), [1], "{text}");
    }
    for text in good {
        assert!(borrows_across_await(text).is_empty(), "{text}");
    }
}

/// A blocking `add_learner` returns while the learner may still lag; whoever promotes looks at the
/// lag, so nothing here may wait for that call.
#[test]
fn add_learner_is_never_asked_to_block() {
    let mut findings = Vec::new();
    for source in sources() {
        for (at, _) in source.stripped.match_indices(".add_learner(") {
            let call = &source.stripped[at..];
            let end = call.find(';').unwrap_or(call.len());
            let arguments: String = call[..end].chars().filter(|c| !c.is_whitespace()).collect();
            if !arguments.contains(",false)") && !arguments.contains(",false,)") {
                let line = source.stripped[..at].matches('\n').count() + 1;
                findings.push(format!("{}:{line}", source.path));
            }
        }
    }
    none(findings, "add_learner does not block; the lag is looked at before promoting");
}

#[test]
fn every_decision_is_listed_once() {
    let dir = repository().join("docs/adr");
    let index = std::fs::read_to_string(dir.join("README.md")).expect("docs/adr/README.md");
    let mut names: Vec<String> = std::fs::read_dir(&dir)
        .expect("docs/adr")
        .map(|entry| entry.expect("entry").file_name().into_string().expect("name is UTF-8"))
        .filter(|name| name.starts_with(|c: char| c.is_ascii_digit()))
        .collect();
    names.sort();
    let mut findings = Vec::new();
    for (i, name) in names.iter().enumerate() {
        if !name.starts_with(&format!("{:04}-", i + 1)) || !name.ends_with(".md") {
            findings.push(format!("{name}: numbers start at 0001 and have no gap"));
        }
        if index.matches(&format!("]({name})")).count() != 1 {
            findings.push(format!("{name}: not listed exactly once in docs/adr/README.md"));
        }
        let text = std::fs::read_to_string(dir.join(name)).expect("decision");
        if !text.contains("\n- Status: ") {
            findings.push(format!("{name}: has no status"));
        }
    }
    assert!(!names.is_empty(), "no decisions found");
    none(findings, "decisions are listed");
}

/// The rules above are only as good as the reading of the source.
#[test]
fn the_reader_understands_the_source() {
    let text = r##"
use crate::{raft::state_machine, types::{Error, ids::NodeId}};
/* crate::front is a comment { */
fn short(a: [u8; 4]) -> &'static str { "crate::node { " }
trait T { fn declared(&self); }
fn raw() {
    let c = '{'; let s = r#"tokio "{" "#;
    crate::core::table();
}
#[cfg(test)]
mod tests {
    use crate::front;
    fn in_tests() {}
}
"##;
    let source = Source::new("src/x/y.rs", text);
    assert_eq!((source.package(), source.module()), ("raftcache", Some("x")));
    let root = Source::new("crates/raft/src/lib.rs", "");
    assert_eq!((root.package(), root.module()), ("raft", None));
    let paths: Vec<String> = source.crate_paths().into_iter().map(|(_, path)| path).collect();
    assert_eq!(paths, ["raft", "types", "core"]);
    let functions: Vec<(String, usize)> =
        source.functions().into_iter().map(|f| (f.name, f.lines)).collect();
    assert_eq!(
        functions,
        [("short".to_owned(), 1), ("raw".to_owned(), 4), ("in_tests".to_owned(), 1)]
    );
    assert!(!source.stripped.contains("tokio"));
    assert!(has_word("use tokio::x", "tokio") && !has_word("use tokio_util", "tokio"));
    assert!(has_word("rand::random()", "rand::") && !has_word("operand::x", "rand::"));
}
