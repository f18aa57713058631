//! Exit codes, and what is said of an error: one line, without a back-trace.

use std::io::Write as _;
use std::process::ExitCode;

use raftcache_client as client;

use crate::config;

/// Shown by `--help`.
pub(super) const HELP: &str = "\
Exit codes:
  0  done; the key was found
  1  the key is absent, or the condition does not hold; an alarm is active; memory is damaged
  2  wrong arguments, or a configuration that is not valid
  3  no answer from the cluster, or it could not do it now
`status` and `health` know 0 and 1 only: 1 is also a node that does not answer.";

/// The key is absent, the condition does not hold; a node is not ready, an alarm is active.
pub const NO: u8 = 1;
/// Wrong arguments, as `clap` has it, or a configuration that is not valid.
pub const USAGE: u8 = 2;
/// No answer from the cluster, or it could not do it now.
pub const UNAVAILABLE: u8 = 3;

/// What the commands themselves fail with.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The arguments are at fault.
    #[error("{0}")]
    Usage(String),
    /// Nobody answers, or not now.
    #[error("{0}")]
    Unavailable(String),
}

/// Says what went wrong and gives the exit code; `yes_or_no`: of a command that knows 0 and 1 only.
pub(super) fn tell(error: &anyhow::Error, yes_or_no: bool) -> ExitCode {
    // Where standard error is closed, only the exit code can tell.
    _ = writeln!(std::io::stderr(), "error: {error:#}");
    ExitCode::from(if yes_or_no { NO } else { code(error) })
}

/// The exit code of a command that has written its result. A closed pipe must not turn a bad result into exit code 0.
pub(super) fn after_answer(
    written: anyhow::Result<()>,
    succeeded: bool,
) -> anyhow::Result<ExitCode> {
    match written {
        written if succeeded => written.map(|()| ExitCode::SUCCESS),
        Ok(()) => Ok(ExitCode::from(NO)),
        Err(error) => Err(anyhow::anyhow!("cannot write the answer: {error:#}")),
    }
}

fn find<E: std::error::Error + Send + Sync + 'static>(error: &anyhow::Error) -> Option<&E> {
    error.chain().find_map(|cause| cause.downcast_ref())
}

fn code(error: &anyhow::Error) -> u8 {
    if let Some(error) = find::<client::Error>(error) {
        return of_reason(&error.reason);
    }
    match find::<Error>(error) {
        Some(Error::Usage(_)) => USAGE,
        Some(Error::Unavailable(_)) => UNAVAILABLE,
        None if find::<config::Error>(error).is_some() => USAGE,
        None => NO,
    }
}

/// `reason`: one of docs/reference/errors.md, or of the client.
pub(super) fn of_reason(reason: &str) -> u8 {
    match reason {
        "invalid_argument" | "too_large" | "cross_shard" => USAGE,
        // What the value is does not allow it: as a condition that does not hold.
        "not_integer" | "overflow" | "wrong_kind" => NO,
        _ => UNAVAILABLE,
    }
}

#[cfg(test)]
mod tests {
    use anyhow::Context as _;

    use super::*;

    #[test]
    fn errors_have_the_code_of_what_is_at_fault() {
        let of = |error: anyhow::Error| code(&error.context("cannot do it"));
        assert_eq!(of(Error::Usage("no file".to_owned()).into()), USAGE);
        assert_eq!(of(Error::Unavailable("refused".to_owned()).into()), UNAVAILABLE);
        assert_eq!(of(config::Error(Vec::new()).into()), USAGE);
        let other: Result<(), _> = Err(std::io::Error::other("no disk")).context("cannot start");
        assert_eq!(of(other.unwrap_err()), NO);
        assert_eq!([of_reason("invalid_argument"), of_reason("no_leader")], [USAGE, UNAVAILABLE]);
    }

    #[test]
    fn a_closed_pipe_does_not_hide_a_bad_result() {
        assert_eq!(after_answer(Ok(()), true).unwrap(), ExitCode::SUCCESS);
        assert_eq!(after_answer(Ok(()), false).unwrap(), ExitCode::from(NO));
        let closed = std::io::Error::from(std::io::ErrorKind::BrokenPipe);
        let error = after_answer(Err(closed.into()), false).unwrap_err();
        assert!(!error.is::<std::io::Error>() && code(&error) == NO, "{error}");
    }
}
