//! `raftcache --help`: the commands, grouped by task. clap itself lists all subcommands under one heading.

use clap::Command;

/// The heading of each task, and its commands.
pub(crate) const GROUPS: [(&str, &[&str]); 8] = [
    ("Run nodes", &["init", "dev", "serve", "config", "kubernetes"]),
    ("Read and write keys", &["get", "set", "del", "incr", "scan", "watch", "call", "lock"]),
    (
        "Monitor a cluster",
        &["status", "health", "alarm", "top", "slowlog", "hot-keys", "circuit-breakers"],
    ),
    ("Diagnose and measure", &["doctor", "check", "log-level", "bench"]),
    (
        "Change a cluster",
        &["node", "shard", "replicas", "leader", "rebalance", "migrations", "eviction", "upgrade"],
    ),
    ("Copy and recover data", &["backup", "import", "export", "follow", "controller", "store"]),
    ("Control access", &["user", "cert"]),
    ("Get help", &["completions", "man", "help"]),
];

/// clap adds the command `help` only when it parses.
const ABOUT_HELP: &str = "Print this message, or the help of a command";

/// Changes only the text of the help. No command is hidden, so completions and manual pages have them all.
pub(crate) fn grouped(program: Command) -> Command {
    let (header, literal) = (program.get_styles().get_header(), program.get_styles().get_literal());
    let width =
        program.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for name in names {
            let about = program.find_subcommand(name).and_then(Command::get_about);
            let about = about.map_or_else(|| ABOUT_HELP.to_owned(), ToString::to_string);
            template += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
        }
    }
    template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    program.help_template(template)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::Cli;

    #[test]
    fn every_command_is_in_one_group() {
        let mut program = Cli::command();
        program.build();
        let mut commands = Vec::from_iter(program.get_subcommands().map(Command::get_name));
        let mut listed = GROUPS.map(|(_, names)| names).concat();
        commands.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, commands);
        assert!(!program.get_subcommands().any(Command::is_hide_set));
    }

    #[test]
    fn every_spelling_of_help_shows_the_groups() {
        for spelling in ["--help", "-h", "help"] {
            let parsed = grouped(Cli::command()).try_get_matches_from(["raftcache", spelling]);
            let text = parsed.unwrap_err().to_string();
            for (heading, names) in GROUPS {
                assert!(text.contains(&format!("\n{heading}:\n  {} ", names[0])), "{text}");
                for name in names {
                    assert_eq!(text.matches(&format!("\n  {name} ")).count(), 1, "{name}: {text}");
                }
            }
            assert!(text.contains("--version") && text.contains("Exit codes:"), "{text}");
        }
    }
}
