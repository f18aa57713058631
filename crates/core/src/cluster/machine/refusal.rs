//! Turns the problem of `ClusterReply::Invalid` into an error. On the wire it is one text: `field: problem`.

use crate::types::Error;
use crate::types::validate::invalid;

/// The fields that a problem can start with.
const FIELDS: [&str; 11] = [
    "from",
    "cluster",
    "credentials",
    "entries_max",
    "ids",
    "node",
    "replicas",
    "shard",
    "shard_memory",
    "shards",
    "size",
];

/// The `InvalidArgument` for a problem that the controller's machine has found. A problem that starts with no field is
/// one of `default_field`.
pub fn error_of(problem: &str, default_field: &'static str) -> Error {
    let rest_after = |field: &str| problem.strip_prefix(field)?.strip_prefix(": ");
    let named = FIELDS.into_iter().find_map(|field| Some((field, rest_after(field)?)));
    let (field, problem) = named.unwrap_or((default_field, problem));
    invalid(field, problem)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_field_at_the_start_counts() {
        assert_eq!(error_of("shards: is 0: no", "command"), invalid("shards", "is 0: no"));
        assert_eq!(error_of("shard: is 9", "command"), invalid("shard", "is 9"));
        assert_eq!(error_of("user 'node: x'", "command"), invalid("command", "user 'node: x'"));
    }
}
