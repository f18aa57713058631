//! Checks of the repository as text: the shape of the source, and the manual. The checks that need the server are in
//! `tests/protocols/`, and use the readers of this crate.

#[cfg(test)]
mod code;
pub mod comments;
#[cfg(test)]
mod docs;
#[cfg(test)]
mod folders;
pub mod generated;
#[cfg(test)]
mod grpc_reference;
#[cfg(test)]
mod log_fields;
#[cfg(test)]
mod manifests;
#[cfg(test)]
mod packages;
pub mod pages;
pub mod source;

use std::path::Path;

/// The root of the workspace.
pub fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("this crate is in tests/tidy")
}

/// Fails with every finding at once.
#[cfg(test)]
fn none(findings: Vec<String>, rule: &str) {
    assert!(findings.is_empty(), "{rule}:\n  {}", findings.join("\n  "));
}
