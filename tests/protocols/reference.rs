//! Holds the reference pages to the server: every error, setting and metric is described as it is.

use std::collections::BTreeMap;
use std::time::Duration;

use raftcache_core::types::{Error, Outcome, Reason};
use raftcache_node::config::Config;
use raftcache_tidy::pages::{assert_no_private_words, read};

/// Cells of the table rows whose first cell is a code span: name to the other cells.
fn table(text: &str) -> BTreeMap<String, Vec<String>> {
    text.lines()
        .filter(|line| line.starts_with("| `"))
        .map(|line| {
            let mut cells = line.trim_matches('|').split(" | ").map(|c| c.trim().to_owned());
            let name = cells.next().expect("a row has a cell").trim_matches('`').to_owned();
            (name, cells.collect())
        })
        .collect()
}

#[test]
fn every_error_is_documented_as_it_is() {
    let rows = table(&read("docs/reference/errors.md"));
    let reasons = Reason::examples();
    let mut names: Vec<String> = reasons.iter().map(|r| r.name().to_owned()).collect();
    assert!(names.len() > 20, "only {names:?}");
    for reason in reasons {
        let row = rows.get(reason.name()).unwrap_or_else(|| panic!("{} is missing", reason.name()));
        let outcome = match reason.outcome() {
            Outcome::Rejected => "Rejected",
            Outcome::Unknown => "Unknown",
        };
        let retry = if reason.retryable() { "yes" } else { "no" };
        assert_eq!(row.len(), 5, "{}: cells", reason.name());
        assert_eq!((row[0].as_str(), row[1].as_str()), (outcome, retry), "{}", reason.name());
        let code =
            format!("{:?}", raftcache_front::grpc::error_status::code(&reason)).to_uppercase();
        assert_eq!(row[2].replace('_', ""), code, "gRPC code of {}", reason.name());
        let status = raftcache_front::http::problem::status_of(&reason).as_u16();
        assert_eq!(row[3], status.to_string(), "HTTP status of {}", reason.name());
        assert!(row[4].len() > 10, "{}: says what to do", reason.name());
        let hinted = Error::from(reason.clone()).retry_after(Duration::from_millis(1));
        assert_eq!(hinted.outcome(), reason.outcome(), "a hint changes no outcome");
    }
    names.sort();
    assert_eq!(rows.into_keys().collect::<Vec<_>>(), names, "no error that does not exist");
}

#[test]
fn every_configuration_key_is_documented_with_its_default_and_bounds() {
    let text = read("docs/reference/configuration.md");
    let rows = table(
        &text
            .split("\n## ")
            .filter(|section| !section.starts_with("Old names"))
            .collect::<String>(),
    );
    let (keys, ranges) = (Config::default().keys(), Config::ranges());
    for (key, default) in &keys {
        let row = rows.get(key).unwrap_or_else(|| panic!("{key} is missing"));
        assert_eq!(row[0], format!("`{default}`"), "default of {key}");
        assert!(
            !row[1].is_empty() && row[2].len() > 5,
            "{key}: says what is allowed and what it means"
        );
        if let Some(range) = ranges.get(key) {
            assert_eq!(row[1], *range, "what {key} may be");
        }
    }
    let documented: Vec<String> = rows.into_keys().collect();
    let known: Vec<String> = keys.into_iter().map(|(key, _)| key).collect();
    assert_eq!(documented, known, "no key that does not exist");
}

#[test]
fn help_metrics_and_settings_have_the_words_of_redis_and_etcd() {
    let mut texts = Vec::new();
    let manual = tempfile::tempdir().expect("a directory");
    let mut write = std::process::Command::new(raftcache_test_support::binary());
    assert!(write.arg("man").arg(manual.path()).status().expect("it starts").success());
    for entry in std::fs::read_dir(manual.path()).expect("manual pages") {
        let path = entry.expect("a page").path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        texts.push((name, std::fs::read_to_string(&path).expect("a page")));
    }
    for metric in raftcache_node::metrics::all().described() {
        let text = format!("{} {}", metric.name, metric.labels.join(" ")).replace('_', " ");
        texts.push((metric.name, text));
    }
    for (key, _) in Config::default().keys() {
        texts.push((key.clone(), key.replace(['_', '.'], " ")));
    }
    assert_no_private_words(&texts);
}
