//! Normalizes `log.filter`. `EnvFilter` takes every word that is not one of its levels for a module name, so `warning`
//! or a typo would silently switch the log off.

use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Directive;

use super::Log;

const LEVELS: &str = "the levels are off, error, warn, info, debug and trace";

/// The crates of a node that log.
const CRATES: [&str; 22] = [
    "raftcache",
    "raftcache_base",
    "raftcache_cli",
    "raftcache_client",
    "raftcache_controller",
    "raftcache_front",
    "raftcache_node",
    "raftcache_raft",
    "raftcache_service",
    "raftcache_storage",
    "openraft",
    "openraft_rt",
    "raft_engine",
    "sled",
    "fail",
    "axum",
    "h2",
    "hyper",
    "hyper_util",
    "tonic",
    "tower",
    "log",
];

/// Our name for a level of Redis, etcd, syslog or Python. Any other word is returned unchanged.
fn level(word: &str) -> &str {
    match word.to_ascii_lowercase().as_str() {
        "nothing" | "none" => "off",
        "err" | "fatal" | "crit" | "critical" | "panic" => "error",
        "warning" | "warnings" => "warn",
        "notice" | "information" => "info",
        "verbose" => "debug",
        _ => word,
    }
}

fn respelled(directive: &str) -> String {
    match directive.rsplit_once('=') {
        // That `=` is in a filter on a span's field.
        _ if directive.ends_with(']') => directive.to_owned(),
        Some((target, word)) => format!("{}={}", target.trim(), level(word.trim())),
        None => level(directive).to_owned(),
    }
}

/// Whether a directive can match a line. A target matches every module whose path starts with it.
fn has_effect(directive: &str) -> bool {
    let target = directive.split(['=', '[']).next().unwrap_or_default();
    let matches = |name: &&str| match target.split_once(':') {
        Some((first, _)) => first == *name,
        None => name.starts_with(target),
    };
    directive.parse::<LevelFilter>().is_ok() || CRATES.iter().any(matches)
}

impl Log {
    /// The filter for a level of `--log-level`. Libraries stay at `info` or less: they would drown the node's own lines.
    pub fn filter_of_level(word: &str) -> Result<String, String> {
        let level = level(word.trim()).to_ascii_lowercase();
        match level.as_str() {
            "off" | "error" => Ok(level),
            "warn" | "info" => Ok(format!("{level},openraft=error")),
            "debug" | "trace" => Ok(format!("info,openraft=error,raftcache={level}")),
            _ => Err(LEVELS.to_owned()),
        }
    }

    /// The filter for a level or for directives that a running node is given. A mistake is an error here.
    pub fn filter_at_run_time(text: &str) -> Result<String, String> {
        let checked = |written: &str| match respelled(written.trim()) {
            // With one, every log call takes a lock, and its regular expression has no bound.
            it if it.contains('[') => {
                Err("has a span filter, which only log.filter takes".to_owned())
            }
            it if !it.is_empty() && it.parse::<Directive>().is_ok() && has_effect(&it) => Ok(it),
            it => Err(format!("has {it:?}, which is neither a level nor MODULE=LEVEL; {LEVELS}")),
        };
        Log::filter_of_level(text).or_else(|_| {
            let directives = text.trim().trim_end_matches(',').split(',').map(checked);
            Ok(directives.collect::<Result<Vec<_>, String>>()?.join(","))
        })
    }

    /// Rewrites the filter as `EnvFilter` reads it, and gives a warning for each part without effect. If no part has one,
    /// the default filter is put in front.
    pub fn normalize(&mut self) -> Vec<String> {
        let directives = self.filter.split(',').map(str::trim).filter(|it| !it.is_empty());
        let mut directives: Vec<String> = directives.map(respelled).collect();
        if directives.is_empty() {
            self.filter.clear();
            return vec!["log.filter is empty, so the node logs errors only".to_owned()];
        }
        let is_malformed = |it: &String| it.parse::<Directive>().is_err();
        if directives.iter().any(is_malformed) {
            // Validation refuses the filter as it was written.
            return Vec::new();
        }
        let idle = directives.iter().filter(|directive| !has_effect(directive));
        let warnings: Vec<String> = idle
            .map(|directive| {
                format!(
                    "log.filter has {directive:?}, which names no level and no module, and has no \
                     effect; {LEVELS}"
                )
            })
            .collect();
        if warnings.len() == directives.len() {
            directives.insert(0, Log::default().filter);
        }
        self.filter = directives.join(",");
        warnings
    }

    /// Whether the level for all modules is `off`.
    pub fn is_off(&self) -> bool {
        let mut levels = self.filter.rsplit(',').filter(|directive| !directive.is_empty());
        levels.find_map(|it| it.parse::<LevelFilter>().ok()) == Some(LevelFilter::OFF)
    }
}
