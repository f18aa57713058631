//! Programs of others, in bounded time.

use std::io::Read as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail};
use raftcache_client::shared::clock::now;

/// Between two looks whether it has ended.
const LOOK: Duration = Duration::from_millis(10);

/// Standard output of a program that must succeed within `limit`. It must not say more than a pipe holds
/// (64 KiB).
pub fn output(program: &str, args: &[&str], limit: Duration) -> anyhow::Result<String> {
    run(Command::new(program).args(args), limit)
}

/// Runs `command` and returns its standard output, within the limits of [`output`]. Errors leave out the environment,
/// which may hold a password.
pub fn run(command: &mut Command, limit: Duration) -> anyhow::Result<String> {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let line = Vec::from_iter(words.map(|word| word.to_string_lossy())).join(" ");
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| line.clone())?;
    let ends = now() + limit;
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if now() >= ends {
            child.kill()?;
            child.wait()?;
            bail!("{line}: still running after {limit:?}");
        }
        std::thread::sleep(LOOK);
    };
    let (mut out, mut err) = (String::new(), String::new());
    child.stdout.take().map(|mut pipe| pipe.read_to_string(&mut out)).transpose()?;
    child.stderr.take().map(|mut pipe| pipe.read_to_string(&mut err)).transpose()?;
    if !status.success() {
        bail!("{line}: {status}: {}", err.trim());
    }
    Ok(out.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_fails_or_hangs_is_an_error() {
        assert_eq!(output("echo", &["a"], Duration::from_secs(60)).unwrap(), "a");
        let failed = output("sh", &["-c", "echo why >&2; exit 3"], Duration::from_secs(60));
        assert!(failed.unwrap_err().to_string().ends_with("exit status: 3: why"));
        let hung = output("sleep", &["1000"], Duration::from_millis(50)).unwrap_err();
        assert!(hung.to_string().contains("still running"), "{hung}");
    }
}
