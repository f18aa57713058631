//! The scripts that build the packages.

use std::process::Command;

#[test]
fn licences_are_collected_and_a_crate_without_one_is_refused() {
    let script = crate::repository().join("tests/licences.sh");
    let output = Command::new(script).output().expect("bash runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
