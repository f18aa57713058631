//! Subcommands and their arguments, hidden ones and aliases included.

use std::any::TypeId;

use clap::{Arg, ArgAction, Command, CommandFactory as _};

use super::{Lines, lines, requires};

pub fn items() -> Lines {
    of(raftcache::Cli::command())
}

fn of(mut command: Command) -> Lines {
    command.build();
    let mut out = Lines::new();
    walk(&format!("cli {}", command.get_name()), &command, &mut out);
    out
}

/// An alias has the same lines as a name, so a name may become an alias.
fn walk(path: &str, command: &Command, out: &mut Lines) {
    let required = command.get_arguments().filter(|arg| arg.is_required_set());
    out.insert(requires(path, required.map(|arg| spellings(arg).swap_remove(0))));
    // clap adds `--help`, `--version` and `help` everywhere.
    let is_ours = |arg: &&Arg| !matches!(arg.get_action(), ArgAction::Help | ArgAction::Version);
    for arg in command.get_arguments().filter(is_ours) {
        for spelling in spellings(arg) {
            argument(&format!("{path} {spelling}"), arg, out);
        }
    }
    for sub in command.get_subcommands().filter(|sub| sub.get_name() != "help") {
        for name in sub.get_all_aliases().chain([sub.get_name()]) {
            walk(&format!("{path} {name}"), sub, out);
        }
    }
}

fn spellings(arg: &Arg) -> Vec<String> {
    let longs = arg.get_long().into_iter().chain(arg.get_all_aliases().unwrap_or_default());
    let shorts = arg.get_short().into_iter().chain(arg.get_all_short_aliases().unwrap_or_default());
    let position = arg.get_index().map(|index| format!("<{index}>"));
    let longs = longs.map(|long| format!("--{long}"));
    longs.chain(shorts.map(|short| format!("-{short}"))).chain(position).collect()
}

fn argument(item: &str, arg: &Arg, out: &mut Lines) {
    let takes_values = arg.get_action().takes_values();
    out.insert(format!("{item} = {}", if takes_values { value_type(arg) } else { "switch" }));
    if matches!(arg.get_action(), ArgAction::Append | ArgAction::Count) {
        out.insert(format!("{item} repeats"));
    }
    out.extend(arg.get_value_delimiter().map(|at| format!("{item} splits at '{at}'")));
    out.extend(arg.get_env().map(|name| format!("{item} variable {}", name.display())));
    for choice in arg.get_possible_values() {
        out.extend(choice.get_name_and_aliases().map(|name| format!("{item} choice {name}")));
    }
}

/// The type as a user sees it: the name of a Rust type may change.
fn value_type(arg: &Arg) -> &'static str {
    macro_rules! is {
        ($($type:ty),*) => { $(arg.get_value_parser().type_id() == TypeId::of::<$type>())||* };
    }
    if !arg.get_possible_values().is_empty() {
        "choice"
    } else if is!(u8, u16, u32, u64, usize) {
        "unsigned"
    } else if is!(i32, i64) {
        "integer"
    } else if is!(f32, f64) {
        "number"
    } else if is!(std::time::Duration) {
        "duration"
    } else {
        "text"
    }
}

#[test]
fn hidden_spellings_variables_and_choices_are_collected() {
    let mode = Arg::new("mode").long("mode").alias("old").hide(true).env("MODE");
    let key = Arg::new("key").required(true).value_parser(clap::value_parser!(u16));
    let sub = Command::new("get").alias("read").hide(true).args([mode.value_parser(["a"]), key]);
    let found = of(Command::new("x").subcommand(sub));
    let expected = lines(&[
        "cli x get --mode = choice",
        "cli x read --old choice a",
        "cli x get --old variable MODE",
        "cli x get <1> = unsigned",
        "cli x get requires = [<1>]",
    ]);
    assert!(found.is_superset(&expected), "{found:#?}");
}
