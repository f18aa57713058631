//! Which Redis commands must not be retried.

use bytes::Bytes;

/// Nodes ignore the request id of such a command, so a retry could undo another admin's change.
pub fn ignores_request_id(args: &[Bytes]) -> bool {
    let is = |at: usize, word: &str| {
        args.get(at).is_some_and(|arg| arg.eq_ignore_ascii_case(word.as_bytes()))
    };
    let changes_libraries = ["load", "delete", "flush", "restore"].iter().any(|word| is(1, word));
    (is(0, "acl") && (is(1, "setuser") || is(1, "deluser")))
        || (is(0, "function") && changes_libraries)
}
