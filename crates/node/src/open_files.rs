//! The limit of open files: every connection is one.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::config::Config;

/// Files a node opens beside connections: logs, snapshots, peers, its listening sockets.
const OWN_FILES: u64 = 512;
/// Connections that wait to be accepted; the system may allow fewer.
pub(crate) const BACKLOG: u32 = 1024;

/// Raises the process's limit of open files to the hard limit, and logs it.
pub fn raise() {
    let before = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: before.maximum, maximum: before.maximum };
    if before.current != before.maximum
        && let Err(error) = setrlimit(Resource::Nofile, raised)
    {
        tracing::warn!(%error, "the limit of open files could not be raised");
    }
    let now = getrlimit(Resource::Nofile).current;
    if now != before.current {
        tracing::info!(before = before.current, now, "limit of open files raised");
    }
}

/// Warns if the limit does not cover `clients.connections_max`: the node would run out of descriptors first, and new
/// clients would wait instead of being refused.
pub fn check(config: &Config) {
    let (now, wanted) = (getrlimit(Resource::Nofile).current, wanted(config));
    if now.is_some_and(|now| now < wanted) {
        tracing::warn!(
            now,
            wanted,
            "clients.connections_max is more than the limit of open files allows"
        );
    }
}

/// Enough for any one protocol, or the Sentinel port, at its limit. Their sum would exceed common limits that no client
/// reaches.
pub(crate) fn wanted(config: &Config) -> u64 {
    config.clients.connections_max as u64 + OWN_FILES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn afterwards_the_limit_is_the_highest_allowed() {
        raise();
        let now = getrlimit(Resource::Nofile);
        assert_eq!(now.current, now.maximum);
        assert_eq!(wanted(&Config::default()), 10_000 + OWN_FILES);
    }
}
