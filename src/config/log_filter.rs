//! Normalizes `log.filter`. `EnvFilter` takes every word that is not one of its levels for a module name, so `warning`
//! or a typo would silently switch the log off.

use tracing::level_filters::LevelFilter;

use super::Log;

/// The crates of a node that log.
const CRATES: [&str; 14] = [
    "raftcache",
    "raftcache_client",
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
    /// Rewrites the filter as `EnvFilter` reads it, and gives a warning for each part without effect. If no part has one,
    /// the default filter is put in front.
    pub fn normalize(&mut self) -> Vec<String> {
        let directives = self.filter.split(',').map(str::trim).filter(|it| !it.is_empty());
        let mut directives: Vec<String> = directives.map(respelled).collect();
        if directives.is_empty() {
            self.filter.clear();
            return vec!["log.filter is empty, so the node logs errors only".to_owned()];
        }
        let is_malformed =
            |it: &String| it.parse::<tracing_subscriber::filter::Directive>().is_err();
        if directives.iter().any(is_malformed) {
            // Validation refuses the filter as it was written.
            return Vec::new();
        }
        let idle = directives.iter().filter(|directive| !has_effect(directive));
        let warnings: Vec<String> = idle
            .map(|directive| {
                format!(
                    "log.filter has {directive:?}, which names no level and no module, and has no \
                     effect; the levels are off, error, warn, info, debug and trace"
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
