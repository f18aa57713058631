//! L8: the log of the process, on standard error.

mod log_targets;

use std::fmt;
use std::io::IsTerminal;

use raftcache_base::diagnostics::live_filter::{self, FilterTarget};
use raftcache_base::runtime::task;
use raftcache_base::runtime::task::hook_panics;
use tracing::{Dispatch, Event, Level, Metadata, Subscriber};
use tracing_subscriber::filter::{ParseError, filter_fn};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, MakeWriter};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Registry, reload};

use crate::config::{Log, LogFormat};

/// Directives that apply unless `log.filter` overrides them. openraft logs an error when a call or a heartbeat reaches
/// a stopped replica, although the caller gets that error too. raft-engine warns of a "Corruption" when it truncates
/// the torn tail that a killed process left; `storage::engine::raft_engine_wal` checks the tail itself. h2 warns of
/// each answer to the pings of `front::socket::unread_pops`.
const BASE_FILTER: &str = "error,openraft::raft::raft_inner=off,\
    openraft::core::heartbeat::worker=off,raft_engine::file_pipe_log::pipe_builder=error,\
    h2::proto::ping_pong=error";

/// Target of the warnings about settings.
const SETTINGS_TARGET: &str = "raftcache::config";

/// Why logging cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("log.filter: {0}")]
    Filter(#[from] ParseError),
    #[error("logging is already set up: {0}")]
    AlreadySet(String),
}

fn is_json(format: LogFormat, on_terminal: bool) -> bool {
    match format {
        LogFormat::Auto => !on_terminal,
        LogFormat::Human => false,
        LogFormat::Json => true,
    }
}

/// Prefixes each line with the id of the node whose thread wrote it, and gives its module the public name.
struct LineFormat<F> {
    line: F,
    json: bool,
}

impl<S, N, F> FormatEvent<S, N> for LineFormat<F>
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
        let mut line = String::new();
        self.line.format_event(context, Writer::new(&mut line), event)?;
        let path = event.metadata().target();
        if let Some(public) = log_targets::public_name(path) {
            // The target precedes the message in a human line, and follows it in JSON.
            let key = if self.json { "\"target\":\"" } else { "" };
            line = line.replacen(&format!("{key}{path}"), &format!("{key}{public}"), 1);
        }
        match task::node() {
            None => writer.write_str(&line),
            Some(node) if self.json => {
                let rest = line.strip_prefix('{').ok_or(fmt::Error)?;
                write!(writer, "{{\"node\":{node},{rest}")
            }
            Some(node) => write!(writer, "node {node}  {line}"),
        }
    }
}

/// The HTTP libraries trace the headers of requests, passwords included. No filter enables these lines.
fn may_hold_headers(event: &Metadata<'_>) -> bool {
    *event.level() == Level::TRACE
        && matches!(event.target().split("::").next(), Some("h2" | "hyper" | "tonic" | "axum"))
}

fn env_filter(directives: &str) -> Result<EnvFilter, ParseError> {
    // A mistaken filter must not hide the warning about itself or about another setting.
    let is_off = Log { filter: directives.to_owned(), ..Log::default() }.is_off();
    let settings = if is_off { "off" } else { "warn" };
    let filter = format!("{BASE_FILTER},{SETTINGS_TARGET}={settings},{directives}");
    EnvFilter::builder().parse(log_targets::with_module_paths(&filter))
}

/// Replaces the filter of a subscriber. Each call site caches whether it is enabled, so a disabled line takes no lock.
struct FilterHandle {
    handle: reload::Handle<EnvFilter, Registry>,
    /// The configured filter shows the audit log. Then no user can switch it off.
    keeps_audit: bool,
}

impl FilterTarget for FilterHandle {
    fn parse(&self, text: &str) -> Result<String, String> {
        Log::filter_at_run_time(text)
    }

    fn apply(&self, directives: &str) -> Result<(), String> {
        let audit = if self.keeps_audit { ",raftcache::audit=info" } else { "" };
        let filter = env_filter(&format!("{directives}{audit}")).map_err(|it| it.to_string())?;
        self.handle.reload(filter).map_err(|error| error.to_string())
    }
}

/// Builds the subscriber that filters, formats and writes log lines.
fn subscriber<W>(
    log: &Log,
    json: bool,
    ansi: bool,
    to: W,
) -> Result<(Dispatch, reload::Handle<EnvFilter, Registry>), ParseError>
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    let (filter, handle) = reload::Layer::new(env_filter(&log.filter)?);
    let filtered = Registry::default().with(filter).with(filter_fn(|it| !may_hold_headers(it)));
    let lines = tracing_subscriber::fmt::layer().with_writer(to).with_ansi(ansi);
    // The subscriber would report a failed write on standard error. That ends the process if standard error is the
    // stream that fails, for example on a full disk.
    let lines = lines.log_internal_errors(false);
    let dispatch = if json {
        let lines = lines.json().flatten_event(true);
        Dispatch::new(filtered.with(lines.map_event_format(|line| LineFormat { line, json })))
    } else {
        let lines = lines.map_event_format(|line| line.with_ansi(ansi));
        Dispatch::new(filtered.with(lines.map_event_format(|line| LineFormat { line, json })))
    };
    Ok((dispatch, handle))
}

/// Sets up logging for the process, including panics. Call it once.
pub fn init(log: &Log) -> Result<(), Error> {
    hook_panics();
    let on_terminal = std::io::stderr().is_terminal();
    let (subscriber, handle) =
        subscriber(log, is_json(log.format, on_terminal), on_terminal, std::io::stderr)?;
    subscriber.try_init().map_err(|error| Error::AlreadySet(error.to_string()))?;
    let keeps_audit = tracing::enabled!(target: "raftcache::audit", Level::INFO);
    live_filter::install(log.filter.clone(), Box::new(FilterHandle { handle, keeps_audit }));
    Ok(())
}

/// Logs warnings about settings that are valid but probably unintended. Only the filter `off` hides them.
pub fn warn_of_settings(warnings: &[String]) {
    for warning in warnings {
        tracing::warn!(target: SETTINGS_TARGET, "{warning}");
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn auto_means_human_on_a_terminal_only() {
        assert!(!is_json(LogFormat::Auto, true));
        assert!(is_json(LogFormat::Auto, false));
        assert!(!is_json(LogFormat::Human, false));
        assert!(is_json(LogFormat::Json, true));
    }

    /// What is written for one event of a thread of node 7.
    fn written(json: bool) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        let to = Arc::new(file.reopen().unwrap());
        let lines = subscriber(&Log::default(), json, false, to).unwrap().0;
        let runtime = task::runtime(Some(7), 1).unwrap();
        let logged = runtime.spawn_blocking(move || {
            tracing::dispatcher::with_default(&lines, || tracing::info!(shard = 3, "told"));
        });
        runtime.block_on(logged).unwrap();
        std::fs::read_to_string(file.path()).unwrap()
    }

    /// After a `kill -9` every node would report one.
    #[test]
    fn a_torn_end_is_no_corruption() {
        const TARGET: &str = "raft_engine::file_pipe_log::pipe_builder";
        let file = tempfile::NamedTempFile::new().unwrap();
        let to = Arc::new(file.reopen().unwrap());
        let lines =
            subscriber(&Log { filter: "debug".to_owned(), ..Log::default() }, false, false, to);
        tracing::dispatcher::with_default(&lines.unwrap().0, || {
            tracing::warn!(target: TARGET, "Truncating log file due to broken batch: Corruption");
            tracing::error!(target: TARGET, "Failed to open log file");
            tracing::warn!(target: "raft_engine::purge", "Unable to purge");
        });
        let logged = std::fs::read_to_string(file.path()).unwrap();
        assert!(!logged.contains("Corruption") && logged.lines().count() == 2, "{logged}");
    }

    #[test]
    fn no_filter_shows_the_headers_of_requests() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let log = Log { filter: "trace,h2::hpack=trace".to_owned(), ..Log::default() };
        let lines = subscriber(&log, false, false, Arc::new(file.reopen().unwrap()));
        tracing::dispatcher::with_default(&lines.unwrap().0, || {
            tracing::trace!(target: "h2::hpack::decoder", "authorization");
            tracing::debug!(target: "h2::codec", "received");
        });
        let logged = std::fs::read_to_string(file.path()).unwrap();
        assert!(logged.contains("received") && !logged.contains("authorization"), "{logged}");
    }

    #[test]
    fn a_changed_filter_keeps_the_audit_log_and_hides_headers() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let to = Arc::new(file.reopen().unwrap());
        let (lines, handle) = subscriber(&Log::default(), false, false, to).unwrap();
        let target = FilterHandle { handle, keeps_audit: true };
        tracing::dispatcher::with_default(&lines, || {
            for text in ["VERBOSE", "trace, h2::hpack=trace", "off,raftcache::audit=off"] {
                target.apply(&target.parse(text).unwrap()).unwrap();
                tracing::trace!(target: "h2::hpack::decoder", "authorization");
                tracing::debug!("own");
                tracing::debug!(target: "h2", "library");
                tracing::info!(target: "raftcache::audit", "order");
            }
        });
        let logged = std::fs::read_to_string(file.path()).unwrap();
        let words = Vec::from_iter(logged.lines().filter_map(|line| line.rsplit(' ').next()));
        assert_eq!(words, ["own", "order", "own", "library", "order", "order"]);
        for bad in ["", "degub", "raftcache=loud", "info,nobody=debug", "[request]=debug"] {
            assert!(target.parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn only_off_hides_warnings_about_settings() {
        for (filter, shown) in [("error", true), ("", true), ("h2=debug", true), ("OFF", false)] {
            let file = tempfile::NamedTempFile::new().unwrap();
            let to = Arc::new(file.reopen().unwrap());
            let lines =
                subscriber(&Log { filter: filter.to_owned(), ..Log::default() }, false, false, to);
            tracing::dispatcher::with_default(&lines.unwrap().0, || {
                warn_of_settings(&["X is ignored".to_owned()]);
                tracing::warn!("another warning");
            });
            let logged = std::fs::read_to_string(file.path()).unwrap();
            assert_eq!(logged.contains("X is ignored"), shown, "{filter:?}: {logged}");
            assert!(!logged.contains("another"), "{filter:?}: {logged}");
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
