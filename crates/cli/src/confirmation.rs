//! Asks before a command that cannot be undone.

use std::io::{IsTerminal as _, Write as _, stderr, stdin};

use crate::exit::Error;

/// Prints the warning. Without `yes`, it needs the answer of a user at a terminal.
pub(crate) fn confirm(yes: bool, warning: &str, question: &str) -> anyhow::Result<()> {
    if !yes && !stdin().is_terminal() {
        return Err(Error::Usage(format!("{warning}; confirm with --yes")).into());
    }
    writeln!(stderr(), "warning: {warning}")?;
    if yes {
        return Ok(());
    }
    write!(stderr(), "{question} [y/N] ")?;
    let mut answer = String::new();
    stdin().read_line(&mut answer)?;
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Error::Usage("not confirmed; nothing was changed".to_owned()).into()),
    }
}
