//! The limit of open files: every connection is one.

use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::config::Config;

/// Files a node opens beside connections: logs, snapshots, peers, its listening sockets.
const OWN_FILES: u64 = 512;
/// Connections that wait to be accepted; the system may allow fewer.
pub(crate) const BACKLOG: u32 = 1024;

/// Raises the process's limit of open files to the hard limit, and logs it.
pub fn raise() {
    let before = getrlimit(Resource::Nofile);
    if before.current != before.maximum
        && let Err(error) = raise_with(before, |limit| setrlimit(Resource::Nofile, limit))
    {
        tracing::warn!(%error, "the limit of open files could not be raised");
    }
    let now = getrlimit(Resource::Nofile).current;
    if now != before.current {
        tracing::info!(before = before.current, now, "limit of open files raised");
    }
}

/// Tries the hard limit, then lower powers of two. macOS reports no hard limit, but may refuse more than
/// `kern.maxfilesperproc`.
fn raise_with(before: Rlimit, set: impl Fn(Rlimit) -> Result<(), Errno>) -> Result<(), Errno> {
    let set_soft = |current| set(Rlimit { current, maximum: before.maximum });
    let Err(error) = set_soft(before.maximum) else { return Ok(()) };
    let [soft, hard] = [before.current, before.maximum].map(|files| files.unwrap_or(u64::MAX));
    let powers = (0..=20_u32).rev().map(|bits| 1_u64 << bits);
    let mut between = powers.filter(|files| soft < *files && *files < hard);
    if between.any(|files| set_soft(Some(files)).is_ok()) { Ok(()) } else { Err(error) }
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
    use std::cell::Cell;

    use super::*;

    #[test]
    fn a_refused_hard_limit_gives_way_to_a_lower_one() {
        let raised_to = |accepted_max: u64| {
            let soft = Cell::new(256_u64);
            let result = raise_with(Rlimit { current: Some(256), maximum: None }, |limit| {
                assert_eq!(limit.maximum, None);
                soft.set(limit.current.filter(|files| *files <= accepted_max).ok_or(Errno::INVAL)?);
                Ok(())
            });
            (result, soft.get())
        };
        assert_eq!(raised_to(24_576), (Ok(()), 16_384));
        assert_eq!(raised_to(300), (Err(Errno::INVAL), 256));
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
    fn afterwards_the_limit_is_the_highest_allowed() {
        raise();
        let now = getrlimit(Resource::Nofile);
        assert_eq!(now.current, now.maximum);
        assert_eq!(wanted(&Config::default()), 10_000 + OWN_FILES);
    }
}
