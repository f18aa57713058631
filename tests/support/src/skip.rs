//! Reports a test, or a part of one, that cannot run here. The test harness would count it as passed.

use std::fmt::Display;
use std::fs::OpenOptions;
use std::io::Write as _;

/// The test needs a program that is not installed. `.ci/run` installs all of them, so there this fails the run.
pub fn missing(program: impl Display) {
    record(&format!("missing {program}"));
}

/// The machine does not permit something, such as a mount or a container.
pub fn unsupported(reason: impl Display) {
    record(&format!("unsupported: {reason}"));
}

/// Appends a line to the file that `tests/run.sh` names in `TEST_SKIPS`.
fn record(reason: &str) {
    let test = std::env::var("NEXTEST_TEST_NAME")
        .unwrap_or_else(|_| std::thread::current().name().unwrap_or("unnamed").to_owned());
    let line = format!("SKIPPED {test} {}\n", reason.trim_end().replace('\n', " "));
    // Past the capture of the test's output.
    std::io::stderr().write_all(line.as_bytes()).unwrap();
    if let Some(path) = std::env::var_os("TEST_SKIPS") {
        let mut file = OpenOptions::new().create(true).append(true).open(path).unwrap();
        file.write_all(line.as_bytes()).unwrap();
    }
}
