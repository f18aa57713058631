//! The scripts that build the packages, and the versions that a release states.

use std::process::Command;

use crate::none;
use crate::pages::read;
use crate::source::packages;

/// The workspace's version. The binary reports it, and the packages take their names from the binary.
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Each file, with the text before and after the version.
const VERSIONED: &[(&str, &str, &str)] = &[
    ("CHANGELOG.md", ": version ", ""),
    ("deploy/helm/raftcache/Chart.yaml", "\nversion: ", "\n"),
    ("deploy/helm/raftcache/Chart.yaml", "\nappVersion: \"", "\""),
    ("deploy/kubernetes/raftcache.yaml", "image: \"raftcache:", "\""),
    ("docs/openapi.json", "\"version\": \"", "\""),
    ("docs/operate/kubernetes.md", "", ""),
    ("docs/operate/upgrade.md", "`raftcache ", " (level"),
];

#[test]
fn the_chart_the_image_and_the_manual_have_the_version_of_the_binary() {
    let mut findings = Vec::new();
    for (path, before, after) in VERSIONED {
        let wanted = format!("{before}{VERSION}{after}");
        if !read(path).contains(&wanted) {
            findings.push(format!("{path} lacks {wanted:?}"));
        }
    }
    none(findings, "a release has one version");
}

#[test]
fn every_crate_but_the_client_has_and_requires_the_version_of_the_workspace() {
    for package in packages() {
        let manifest = read(&package.join("Cargo.toml").to_string_lossy());
        let is_client = manifest.contains("\nname = \"raftcache-client\"\n");
        let inherits = manifest.contains("\nversion.workspace = true\n");
        assert_eq!(inherits, !is_client, "{}", package.display());
    }
    for line in read("Cargo.toml").lines().filter(|line| !line.starts_with("raftcache-client ")) {
        if line.starts_with("raftcache-") && line.contains("version = ") {
            assert!(line.contains(&format!("version = \"{VERSION}\"")), "Cargo.toml: {line}");
        }
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn licences_are_collected_and_a_crate_without_one_is_refused() {
    let script = crate::repository().join("tests/licences.sh");
    let output = Command::new(script).output().expect("bash runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
