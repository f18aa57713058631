//! Exit codes, and the errors that select them.

use std::process::ExitCode;

use raftcache_client as client;

/// Shown by `--help`.
pub const HELP: &str = "\
Exit codes:
  0  success
  1  the key is absent, or the condition does not hold; an alarm is active; memory is damaged
  2  invalid arguments or configuration; a refused certificate or password; a missing right;
     the command would evict keys, and --allow-eviction is missing
  3  the cluster did not reply, or is temporarily unable to run the command;
     the message says whether a write may have been applied
`status` and `health` use only 0 and 1. They also exit with 1 if the node does not reply.";

/// A negative result: an absent key, a failed condition, a node that is not ready, or an active alarm.
pub const NO: u8 = 1;
/// Invalid arguments or configuration. `clap` uses the same code.
pub const USAGE: u8 = 2;
/// The cluster did not reply, or is temporarily unable to run the command.
pub const UNAVAILABLE: u8 = 3;

/// A failure of a command. `Usage` and `Unavailable` have the exit codes of those names.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    Usage(String),
    #[error("{0}")]
    Unavailable(String),
    /// A refused certificate or password, or a missing right. Its exit code is `USAGE`: a retry does not help.
    #[error("{0}")]
    Denied(String),
}

/// The exit code of a positive or a negative result.
pub(crate) fn of(succeeded: bool) -> ExitCode {
    if succeeded { ExitCode::SUCCESS } else { ExitCode::from(NO) }
}

/// The exit code of a command that has written its result. A closed pipe must not turn a bad result into exit code 0.
pub fn after_output(written: anyhow::Result<()>, succeeded: bool) -> anyhow::Result<ExitCode> {
    match written {
        written if succeeded => written.map(|()| ExitCode::SUCCESS),
        Ok(()) => Ok(ExitCode::from(NO)),
        Err(error) => Err(anyhow::anyhow!("cannot write the output: {error:#}")),
    }
}

fn find<E: std::error::Error + Send + Sync + 'static>(error: &anyhow::Error) -> Option<&E> {
    error.chain().find_map(|cause| cause.downcast_ref())
}

/// The exit code of a failed command.
pub fn code(error: &anyhow::Error) -> u8 {
    if let Some(error) = find::<client::Error>(error) {
        return of_reason(&error.reason);
    }
    match find::<Error>(error) {
        Some(Error::Usage(_) | Error::Denied(_)) => USAGE,
        Some(Error::Unavailable(_)) => UNAVAILABLE,
        None => NO,
    }
}

/// The exit code for a reason of docs/reference/errors.md or of the client.
pub(crate) fn of_reason(reason: &str) -> u8 {
    match reason {
        "invalid_argument" | "too_large" | "cross_shard" | "foreign_key" => USAGE,
        "tls" | "unauthenticated" | "wrong_password" | "permission_denied" | "protected_mode" => {
            USAGE
        }
        // The stored value does not allow the operation. This counts as a failed condition.
        "not_integer" | "overflow" | "wrong_kind" => NO,
        // As for an error that the script raises itself.
        "script_stopped" => NO,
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
        let other: Result<(), _> = Err(std::io::Error::other("no disk")).context("cannot start");
        assert_eq!(of(other.unwrap_err()), NO);
        assert_eq!([of_reason("invalid_argument"), of_reason("no_leader")], [USAGE, UNAVAILABLE]);
    }

    #[test]
    fn a_closed_pipe_does_not_hide_a_bad_result() {
        assert_eq!(after_output(Ok(()), true).unwrap(), ExitCode::SUCCESS);
        assert_eq!(after_output(Ok(()), false).unwrap(), ExitCode::from(NO));
        let closed = std::io::Error::from(std::io::ErrorKind::BrokenPipe);
        let error = after_output(Err(closed.into()), false).unwrap_err();
        assert!(!error.is::<std::io::Error>() && code(&error) == NO, "{error}");
    }
}
