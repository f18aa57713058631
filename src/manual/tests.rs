//! Generates `docs/reference/cli.md` from the definitions of the arguments.

use clap::builder::{PossibleValue, StyledStr};
use clap::{Arg, Args as _, Command, CommandFactory as _};
use raftcache_cli::connection::target::TargetArgs;
use raftcache_cli::exit;

use crate::Cli;
use crate::help::GROUPS;

const INTRODUCTION: &str = r#"# Command line

`raftcache --help` lists the commands, and `raftcache get --help` describes one. The [runbook](../operate/runbook.md) has the
procedures that use them. Standard output has only the result; messages go to standard error. `N` stands for a number:

```sh
raftcache set user:1 Ada --ttl 60s
# -> OK version N
raftcache get user:1
# -> Ada
raftcache incr page:views
# -> 1
raftcache incr page:views 10
# -> 11
raftcache scan --match 'page:*' --limit 100
# -> page:views
raftcache del user:1
# -> deleted version N
if value=$(raftcache get user:1); then echo "value: $value"; elif [ $? -eq 1 ]; then echo "absent"; fi
# -> absent
```

A flag wins over its variable. Flags take sizes and durations [as settings do](configuration.md); a plain number in a size
means bytes.
"#;

const CLUSTER: &str = "
## Choose the cluster

The default addresses are those of `raftcache dev`. On a host with an installed node, a command without an address
[asks that node](../operate/deploy.md#run-commands-on-a-host). For a Redis or HTTP port, the error names the right port.

`shard add`, `shard remove`, `shard split-hot`, `node drain`, `replicas set`, `rebalance` and `leader transfer` wait for completion. If their
node stops, they switch to another address. If no node replies within `--timeout-ms`, they exit with code 3. The cluster
still completes the change.
";

const SECURITY: &str = "
## Connect with TLS and a user

An address with `https://`, `grpcs://`, `rediss://` or `tls://` turns on TLS, and so does `RAFTCACHE_TLS=true`.
";

/// Flags that many commands take. The page lists them once.
struct SharedFlags {
    introduction: &'static str,
    link: &'static str,
    rows: Vec<String>,
}

fn shared_flags() -> [SharedFlags; 2] {
    let target = TargetArgs::augment_args(Command::new("target"));
    let rows = |has_heading: bool| {
        let flags = target.get_arguments();
        flags.filter(|flag| flag.get_help_heading().is_some() == has_heading).map(row).collect()
    };
    [
        SharedFlags {
            introduction: CLUSTER,
            link: "[cluster flags](#choose-the-cluster)",
            rows: rows(false),
        },
        SharedFlags {
            introduction: SECURITY,
            link: "[TLS and user flags](#connect-with-tls-and-a-user)",
            rows: rows(true),
        },
    ]
}

/// Escapes the markup characters of a help text, outside its code spans.
fn markdown(text: Option<&StyledStr>) -> String {
    let (mut escaped, mut is_code) = (String::new(), false);
    for character in text.map(ToString::to_string).unwrap_or_default().chars() {
        is_code ^= character == '`';
        if !is_code && "*<~".contains(character) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

fn code(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!("`{text}`") }
}

fn spelling(arg: &Arg) -> String {
    let mut words = Vec::from_iter(arg.get_short().map(|short| format!("-{short},")));
    words.extend(arg.get_long().map(|long| format!("--{long}")));
    words.extend(arg.is_last_set().then(|| "--".to_owned()));
    if arg.get_action().takes_values() {
        words.extend(arg.get_value_names().into_iter().flatten().map(ToString::to_string));
    }
    code(&words.join(" "))
}

fn choice(value: &PossibleValue) -> String {
    match value.get_help() {
        None => code(value.get_name()),
        help => format!("`{}` ({})", value.get_name(), markdown(help)),
    }
}

fn row(arg: &Arg) -> String {
    let help = markdown(arg.get_long_help().or(arg.get_help())).replace('\n', " ");
    // The help names a variable that the client reads instead of clap.
    let (help, variable) = help.split_once(" [env: ").unwrap_or((&help, ""));
    let variable =
        arg.get_env().map_or(variable.trim_end_matches(']'), |name| name.to_str().unwrap());
    let mut meaning = vec![help.trim_end_matches('.').to_owned()];
    let values = arg.get_possible_values();
    if arg.get_action().takes_values() && !values.is_empty() {
        let shown = values.iter().filter(|value| !value.is_hide_set());
        meaning.push(format!("One of {}", Vec::from_iter(shown.map(choice)).join(", ")));
    }
    meaning.retain(|sentence| !sentence.is_empty());
    let defaults =
        Vec::from_iter(arg.get_default_values().iter().map(|value| value.to_string_lossy()));
    let default =
        if arg.is_required_set() { "required".to_owned() } else { code(&defaults.join(",")) };
    let cells = [spelling(arg), code(variable), default, meaning.join(". ")];
    format!("| {} |\n", cells.map(|cell| cell.replace('|', "\\|")).join(" | "))
}

fn table(rows: &[String]) -> String {
    format!(
        "\n| argument | variable | default | meaning |\n| --- | --- | --- | --- |\n{}",
        rows.concat()
    )
}

/// The section of a command, and those of its subcommands.
fn section(parent: &str, command: &Command, shared: &[SharedFlags]) -> String {
    let path = format!("{parent} {}", command.get_name());
    let level = "#".repeat(path.split(' ').count() + 1);
    let about = markdown(command.get_long_about().or(command.get_about()));
    let mut text = format!("\n{level} {path}\n\n{}.\n", about.trim_end_matches('.'));
    let mut rows =
        Vec::from_iter(command.get_arguments().filter(|arg| !arg.is_hide_set()).map(row));
    let mut links = Vec::new();
    for flags in shared {
        if flags.rows.iter().all(|row| rows.contains(row)) {
            rows.retain(|row| !flags.rows.contains(row));
            links.push(flags.link);
        }
    }
    if !links.is_empty() {
        text += &format!("\nTakes the {}.\n", links.join(" and the "));
    }
    if !rows.is_empty() {
        text += &table(&rows);
    }
    text.extend(command.get_subcommands().map(|inner| section(&path, inner, shared)));
    text
}

fn page() -> String {
    let (program, shared) = (Cli::command(), shared_flags());
    let mut text = format!("{INTRODUCTION}\n| task | commands |\n| --- | --- |\n");
    let mut sections = String::new();
    for (heading, names) in GROUPS {
        sections += &format!("\n## {heading}\n");
        let mut links = Vec::new();
        for command in names.iter().filter_map(|name| program.find_subcommand(name)) {
            links.push(format!("[`{0}`](#raftcache-{0})", command.get_name()));
            sections += &section("raftcache", command, &shared);
        }
        text += &format!("| {heading} | {} |\n", links.join(", "));
    }
    for flags in &shared {
        text += flags.introduction;
        text += &table(&flags.rows);
    }
    format!("{text}\n## Use the exit code\n\n```text\n{}\n```\n{sections}", exit::HELP)
}

#[test]
fn the_command_line_reference_is_current() {
    raftcache_tidy::generated::assert_current("docs/reference/cli.md", &page());
}
