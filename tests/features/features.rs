//! Checks that the manifest beside this file asks for every feature that the workspace uses.

use std::collections::BTreeSet;
use std::process::Command;

/// The packages that the selected ones need, each with its features.
fn features(selection: &str) -> BTreeSet<String> {
    let tree = Command::new(env!("CARGO"))
        .args(["tree", "--frozen", "--prefix=none", "--format={p} {f}", selection])
        .output()
        .expect("cargo runs");
    assert!(tree.status.success(), "{}", String::from_utf8_lossy(&tree.stderr));
    let text = String::from_utf8_lossy(&tree.stdout);
    text.lines().map(|line| line.trim_end_matches(" (*)").trim().to_owned()).collect()
}

#[test]
fn this_package_selects_the_features_of_the_workspace() {
    let own = features("--package=raftcache-features");
    let mut missing = &features("--workspace") - &own;
    // Nothing can depend on a package without a library.
    missing.retain(|line| !line.is_empty() && !line.starts_with("raftcache-simulation "));
    assert!(missing.is_empty(), "add their users to tests/features/Cargo.toml: {missing:#?}");
}
