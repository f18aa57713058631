//! The new password of `raftcache user add|passwd`: from a file, standard input or a prompt, or generated.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read, stdin};
use std::path::{Path, PathBuf};

use raftcache_base::auth::password::warning_of;
use raftcache_client::shared::password_file::password_of;
use raftcache_core::types::limits::PASSWORD_BYTES_MAX;
use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, tcgetattr, tcsetattr};

use crate::exit::Error;

/// A whole line of a terminal, and more than any password.
const INPUT_BYTES_MAX: usize = 4096;
const _: () = assert!(INPUT_BYTES_MAX >= 2 * PASSWORD_BYTES_MAX);

#[derive(Debug, clap::Args)]
#[group(multiple = false)]
pub struct NewPasswordArgs {
    /// Read the new password from this file. The default is -: standard input, or a prompt on a terminal
    #[arg(long, value_name = "FILE")]
    new_password_file: Option<PathBuf>,
    /// Generate the new password, 192 random bits in hex, and print it alone on standard output
    #[arg(long)]
    pub generate: bool,
    /// Accept no password: the user authenticates only with a client certificate
    #[arg(long)]
    cert_only: bool,
}

impl NewPasswordArgs {
    /// `None` with `--cert-only`.
    pub(crate) fn read(&self) -> Result<Option<String>, Error> {
        let input = match self.new_password_file.as_deref().filter(|path| *path != Path::new("-")) {
            _ if self.cert_only => return Ok(None),
            _ if self.generate => return Ok(Some(hex::encode(rand::random::<[u8; 24]>()))),
            Some(path) => File::open(path)
                .and_then(read_text)
                .map_err(|error| io::Error::other(format!("{}: {error}", path.display()))),
            None if stdin().is_terminal() => prompt_twice(),
            None => read_text(stdin()),
        };
        let input = input
            .map_err(|error| Error::Usage(format!("cannot read the new password: {error}")))?;
        let password = String::from_utf8_lossy(password_of(input.as_bytes())).into_owned();
        if !(1..=PASSWORD_BYTES_MAX).contains(&password.len()) || password.contains('\n') {
            return Err(Error::Usage(format!(
                "the new password must be one line of 1 to {PASSWORD_BYTES_MAX} bytes; \
                 give it on standard input or with --new-password-file, or use --generate"
            )));
        }
        if let Some(warning) = warning_of("the input", password.as_bytes()) {
            eprintln!("warning: {warning}");
        }
        Ok(Some(password))
    }
}

fn read_text(input: impl Read) -> io::Result<String> {
    io::read_to_string(input.take(INPUT_BYTES_MAX as u64))
}

fn prompt_twice() -> io::Result<String> {
    let saved = tcgetattr(stdin())?;
    let mut silent = saved.clone();
    // Ctrl-C ends the line and not the process, so that the terminal gets its echo back.
    silent.local_modes.remove(LocalModes::ECHO | LocalModes::ISIG);
    silent.special_codes[SpecialCodeIndex::VEOL] = saved.special_codes[SpecialCodeIndex::VINTR];
    tcsetattr(stdin(), OptionalActions::Flush, &silent)?;
    let typed = prompt("New password").and_then(|first| Ok((first, prompt("Repeat it")?)));
    tcsetattr(stdin(), OptionalActions::Now, &saved)?;
    match typed? {
        (first, second) if first == second => Ok(first),
        _ => Err(io::Error::other("the two passwords differ")),
    }
}

fn prompt(label: &str) -> io::Result<String> {
    eprint!("{label}: ");
    let mut line = [0; INPUT_BYTES_MAX];
    let length = stdin().read(&mut line)?;
    eprintln!();
    read_text(line[..length].strip_suffix(b"\n").ok_or_else(|| io::Error::other("cancelled"))?)
}
