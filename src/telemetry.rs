//! L8: what the process says, on standard error.

use std::fmt;
use std::io::IsTerminal;

use tracing::{Dispatch, Event, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::ParseError;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, MakeWriter};
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::config::{Log, LogFormat};
use crate::runtime::task;
use crate::runtime::task::hook_panics;

/// What holds unless `log.filter` says otherwise. openraft calls it an error that a replica which was stopped answers no
/// more, or that its heartbeats find it gone; whoever asked it gets that as an answer. raft-engine warns of a "Corruption"
/// when it cuts off what a killed process left behind the last batch; `storage::raft_engine_wal` looks at that itself.
const FILTER: &str = "error,openraft::raft::raft_inner=off,\
    openraft::core::heartbeat::worker=off,raft_engine::file_pipe_log::pipe_builder=error";

/// Target of the warnings about settings.
const SETTINGS: &str = "crate::config";

/// Why nothing would be said.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Not a filter.
    #[error("log.filter: {0}")]
    Filter(#[from] ParseError),
    /// Something else has already set up logging in this process.
    #[error("logging is already set up: {0}")]
    AlreadySet(String),
}

/// True if lines are to be JSON.
fn json(format: LogFormat, on_terminal: bool) -> bool {
    match format {
        LogFormat::Auto => !on_terminal,
        LogFormat::Human => false,
        LogFormat::Json => true,
    }
}

/// Lines that begin with the node whose thread wrote them.
struct NamesNode<F> {
    line: F,
    json: bool,
}

impl<S, N, F> FormatEvent<S, N> for NamesNode<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let Some(node) = task::node() else {
            return self.line.format_event(context, writer, event);
        };
        if !self.json {
            write!(writer, "node {node}  ")?;
            return self.line.format_event(context, writer, event);
        }
        let mut line = String::new();
        self.line.format_event(context, Writer::new(&mut line), event)?;
        let rest = line.strip_prefix('{').ok_or(fmt::Error)?;
        write!(writer, "{{\"node\":{node},{rest}")
    }
}

/// What takes the lines and writes those that are wanted.
fn lines<W>(log: &Log, json: bool, ansi: bool, to: W) -> Result<Dispatch, ParseError>
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    // A filter must not hide the warning that it, or another setting, is not what was meant.
    let settings = if log.is_off() { "off" } else { "warn" };
    let filter = format!("{FILTER},{SETTINGS}={settings},{}", log.filter);
    let filter = EnvFilter::builder().parse(filter)?;
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(to).with_ansi(ansi);
    // It would tell that a line could not be written on standard error, which ends the process if that is what cannot be
    // written: on a full disk, for example.
    let builder = builder.log_internal_errors(false);
    Ok(if json {
        let builder = builder.json().flatten_event(true);
        Dispatch::new(builder.map_event_format(|line| NamesNode { line, json }).finish())
    } else {
        Dispatch::new(builder.map_event_format(|line| NamesNode { line, json }).finish())
    })
}

/// Sets up logging for the process, of panics as well. To be called once, by `main`.
pub fn init(log: &Log) -> Result<(), Error> {
    hook_panics();
    let on_terminal = std::io::stderr().is_terminal();
    let lines = lines(log, json(log.format, on_terminal), on_terminal, std::io::stderr)?;
    lines.try_init().map_err(|error| Error::AlreadySet(error.to_string()))
}

/// Logs what is allowed but probably not meant. Every filter but `off` lets these lines through.
pub fn warn_of_settings(warnings: &[String]) {
    for warning in warnings {
        tracing::warn!(target: SETTINGS, "{warning}");
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn auto_means_human_on_a_terminal_only() {
        assert!(!json(LogFormat::Auto, true));
        assert!(json(LogFormat::Auto, false));
        assert!(!json(LogFormat::Human, false));
        assert!(json(LogFormat::Json, true));
    }

    /// What is written for one event of a thread of node 7.
    fn written(json: bool) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        let to = Arc::new(file.reopen().unwrap());
        let lines = lines(&Log::default(), json, false, to).unwrap();
        let runtime = task::runtime(Some(7), 1).unwrap();
        let told = runtime.spawn_blocking(move || {
            tracing::dispatcher::with_default(&lines, || tracing::info!(shard = 3, "told"));
        });
        runtime.block_on(told).unwrap();
        std::fs::read_to_string(file.path()).unwrap()
    }

    /// After a `kill -9` every node would report one.
    #[test]
    fn a_torn_end_is_no_corruption() {
        const TARGET: &str = "raft_engine::file_pipe_log::pipe_builder";
        let file = tempfile::NamedTempFile::new().unwrap();
        let to = Arc::new(file.reopen().unwrap());
        let lines = lines(&Log { filter: "debug".to_owned(), ..Log::default() }, false, false, to);
        tracing::dispatcher::with_default(&lines.unwrap(), || {
            tracing::warn!(target: TARGET, "Truncating log file due to broken batch: Corruption");
            tracing::error!(target: TARGET, "Failed to open log file");
            tracing::warn!(target: "raft_engine::purge", "Unable to purge");
        });
        let told = std::fs::read_to_string(file.path()).unwrap();
        assert!(!told.contains("Corruption") && told.lines().count() == 2, "{told}");
    }

    #[test]
    fn only_off_hides_warnings_about_settings() {
        for (filter, shown) in [("error", true), ("", true), ("h2=debug", true), ("OFF", false)] {
            let file = tempfile::NamedTempFile::new().unwrap();
            let to = Arc::new(file.reopen().unwrap());
            let lines =
                lines(&Log { filter: filter.to_owned(), ..Log::default() }, false, false, to);
            tracing::dispatcher::with_default(&lines.unwrap(), || {
                warn_of_settings(&["X is ignored".to_owned()]);
                tracing::warn!("another warning");
            });
            let told = std::fs::read_to_string(file.path()).unwrap();
            assert_eq!(told.contains("X is ignored"), shown, "{filter:?}: {told}");
            assert!(!told.contains("another"), "{filter:?}: {told}");
        }
    }

    #[test]
    fn each_line_names_the_node_of_its_thread() {
        let line = written(false);
        assert!(line.starts_with("node 7  2") && line.ends_with(": told shard=3\n"), "{line}");
        let line: serde_json::Value = serde_json::from_str(&written(true)).unwrap();
        assert_eq!((&line["node"], &line["shard"]), (&7.into(), &3.into()), "{line}");
        assert_eq!((&line["message"], &line["level"]), (&"told".into(), &"INFO".into()), "{line}");
    }
}
