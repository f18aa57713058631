//! The names of modules in log lines and filters, such as `raftcache::raft::snapshot::send`.
//!
//! These public names begin with `raftcache::` in every crate. A filter may also name a module by its path, such as
//! `raftcache_raft::snapshot::send`.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use tracing::level_filters::LevelFilter;

const PROGRAM: &str = "raftcache";

/// A prefix of module paths, and the prefix of their public names. The longest match applies.
const NAMES: &[(&str, &str)] = &[
    ("raftcache::dev", "raftcache::cli::dev"),
    ("raftcache::doctor", "raftcache::cli::doctor"),
    ("raftcache::serve", "raftcache::cli::serve"),
    ("raftcache::signals", "raftcache::cli::signals"),
    ("raftcache::store", "raftcache::cli::store"),
    ("raftcache_base", "raftcache"),
    // Without the colons, it would match `raftcache_client`.
    ("raftcache_cli::", "raftcache::cli::"),
    ("raftcache_controller", "raftcache::controller"),
    ("raftcache_front", "raftcache::front"),
    ("raftcache_node", "raftcache::node"),
    ("raftcache_node::config", "raftcache::config"),
    ("raftcache_node::telemetry", "raftcache::telemetry"),
    ("raftcache_raft", "raftcache::raft"),
    ("raftcache_service", "raftcache::service"),
    ("raftcache_storage", "raftcache::storage"),
    ("raftcache_storage::tier", "raftcache::tier"),
];

/// `None` for a target that is its own public name.
pub(super) fn public_name(path: &str) -> Option<String> {
    let rows = NAMES.iter().filter_map(|(from, to)| Some((to, path.strip_prefix(from)?)));
    rows.min_by_key(|(_, rest)| rest.len()).map(|(to, rest)| format!("{to}{rest}"))
}

struct Directive<'a> {
    /// Empty for all modules.
    target: &'a str,
    /// Whether the target is a module path, and not a public name.
    is_path: bool,
    /// `[span{field}]=level`, where each part is optional.
    rest: String,
}

impl<'a> Directive<'a> {
    fn new(text: &'a str) -> Self {
        if text.parse::<LevelFilter>().is_ok() {
            return Directive { target: "", is_path: false, rest: format!("={text}") };
        }
        let (target, rest) = text.split_at(text.find(['[', '=']).unwrap_or(text.len()));
        Directive { target, is_path: public_name(target).is_some(), rest: rest.to_owned() }
    }

    /// How closely the target names a module, if it matches. The greatest rank decides the module's level.
    fn rank(&self, path: &str, public: &str) -> Option<(bool, Reverse<usize>, bool)> {
        let name = if self.is_path { path } else { public };
        let distance = name.strip_prefix(self.target)?.len();
        Some((self.target.len() > PROGRAM.len(), Reverse(distance), self.is_path))
    }
}

/// Appends a directive for each module path at which the level can change, because `EnvFilter` sees only paths.
/// `filter` must have a level for all modules: the tier falls back to it, and not to the level of its crate.
pub(super) fn with_module_paths(filter: &str) -> String {
    let texts = filter.split(',').map(str::trim).filter(|text| !text.is_empty());
    let directives = Vec::from_iter(texts.map(Directive::new));
    let mut paths = BTreeSet::from_iter(directives.iter().map(|it| it.target.to_owned()));
    for (prefix, public) in NAMES {
        let below = directives.iter().filter_map(|it| it.target.strip_prefix(public));
        paths.extend(below.chain([""]).map(|rest| format!("{prefix}{rest}")));
    }
    let mut extended = filter.to_owned();
    for path in &paths {
        let Some(public) = public_name(path) else { continue };
        let ranked =
            directives.iter().filter_map(|it| Some((it.rank(path, &public)?, it.rest.as_str())));
        let mut ranked = Vec::from_iter(ranked);
        // Of two directives with equal targets, `EnvFilter` keeps the later.
        ranked.sort_by_key(|(rank, _)| *rank);
        let closest =
            ranked.iter().rfind(|(_, rest)| !rest.starts_with('[')).map(|(rank, _)| *rank);
        for (rank, rest) in ranked {
            // A directive for spans adds lines, whatever the module's level is.
            let selects_spans = rest
                .rsplit_once(']')
                .is_some_and(|(selector, _)| !selector.starts_with("[{") || selector.contains('='));
            if selects_spans || Some(rank) >= closest {
                extended.extend([",", path.as_str(), rest]);
            }
        }
    }
    extended
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raftcache_base::diagnostics::live_filter::FilterTarget as _;
    use tracing::Dispatch;
    use tracing::dispatcher::with_default;

    use crate::config::Log;
    use crate::telemetry::{FilterHandle, subscriber};

    macro_rules! modules {
        ($($path:literal => $public:literal,)*) => {
            const PUBLIC_NAMES: &[&str] = &[$($public),*];

            fn log_by_path() {
                $(tracing::debug!(target: $path, shard = 1, "line");)*
                tracing::debug_span!(target: "raftcache_front::front_end", "request")
                    .in_scope(|| tracing::trace!(target: "h3", "line"));
            }

            fn log_by_public_name() {
                $(tracing::debug!(target: $public, shard = 1, "line");)*
                tracing::debug_span!(target: "raftcache::front::front_end", "request")
                    .in_scope(|| tracing::trace!(target: "h3", "line"));
            }
        };
    }

    modules! {
        "raftcache::audit" => "raftcache::audit",
        "raftcache::signals" => "raftcache::cli::signals",
        "raftcache_base::transport::dial" => "raftcache::transport::dial",
        "raftcache_client::pool" => "raftcache_client::pool",
        "raftcache_controller::table_sync" => "raftcache::controller::table_sync",
        "raftcache_node::config::rules" => "raftcache::config::rules",
        "raftcache_node::host" => "raftcache::node::host",
        "raftcache_raft::log::spill" => "raftcache::raft::log::spill",
        "raftcache_raft::log_clock" => "raftcache::raft::log_clock",
        "raftcache_raft::snapshot::send" => "raftcache::raft::snapshot::send",
        "raftcache_raft::tier::residency" => "raftcache::raft::tier::residency",
        "raftcache_service::hot_keys" => "raftcache::service::hot_keys",
        "raftcache_service::hot_keys::mitigator" => "raftcache::service::hot_keys::mitigator",
        "raftcache_storage::health" => "raftcache::storage::health",
        "raftcache_storage::tier::segment" => "raftcache::tier::segment",
    }

    /// The targets of the JSON lines that `log` writes.
    fn targets(log: fn(), dispatch: impl FnOnce(Arc<std::fs::File>) -> Dispatch) -> Vec<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        with_default(&dispatch(Arc::new(file.reopen().unwrap())), log);
        let text = std::fs::read_to_string(file.path()).unwrap();
        let lines =
            text.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
        lines.map(|line| line["target"].as_str().unwrap().to_owned()).collect()
    }

    #[test]
    fn a_filter_selects_lines_as_if_their_targets_were_the_public_names() {
        let prefixes =
            PUBLIC_NAMES.iter().flat_map(|name| (1..=name.len()).map(move |end| &name[..end]));
        let filters = super::BTreeSet::from_iter(prefixes).into_iter().flat_map(|prefix| {
            [format!("{prefix}=debug"), format!("{prefix}=off,debug,raftcache::raft=debug")]
        });
        let others = [
            "raftcache::tier",
            "raftcache::storage::tier::segment=debug",
            "raftcache::front[request]=trace",
            "[{shard}]=debug,raftcache::storage=off",
        ];
        for filter in filters.chain(others.map(str::to_owned)) {
            let plain = tracing_subscriber::fmt()
                .json()
                .with_env_filter(format!("error,raftcache::config=warn,{filter}"));
            let expected = targets(log_by_public_name, |to| plain.with_writer(to).finish().into());
            let log = Log { filter, ..Log::default() };
            let selected = targets(log_by_path, |to| subscriber(&log, true, false, to).unwrap().0);
            assert_eq!(selected, expected, "{}", log.filter);
        }
    }

    #[test]
    fn a_running_node_takes_both_kinds_of_name_and_shows_them_as_written() {
        for (filter, expected) in [
            ("raftcache::storage=debug", "raftcache::storage::health"),
            ("raftcache_raft::snapshot=debug", "raftcache::raft::snapshot::send"),
            ("raftcache_base=debug,raftcache=info", "raftcache::transport::dial"),
            ("raftcache::tier=off,raftcache_storage=debug", "raftcache::storage::health"),
        ] {
            let selected = targets(log_by_path, |to| {
                let (lines, handle) = subscriber(&Log::default(), true, false, to).unwrap();
                let live = FilterHandle { handle, keeps_audit: true };
                assert_eq!(live.parse(filter).unwrap(), filter);
                with_default(&lines, || live.apply(filter).unwrap());
                lines
            });
            assert_eq!(selected, [expected], "{filter}");
        }
    }

    #[test]
    fn a_human_line_has_the_public_name_and_keeps_its_colours() {
        for ansi in [false, true] {
            let file = tempfile::NamedTempFile::new().unwrap();
            let lines = subscriber(&Log::default(), false, ansi, Arc::new(file.reopen().unwrap()));
            with_default(
                &lines.unwrap().0,
                || tracing::info!(target: "raftcache_raft", "in raftcache_raft"),
            );
            let line = std::fs::read_to_string(file.path()).unwrap();
            assert!(
                line.contains("raftcache::raft") && line.contains("in raftcache_raft"),
                "{line}"
            );
            assert_eq!(line.contains('\x1b'), ansi, "{line}");
        }
    }
}
