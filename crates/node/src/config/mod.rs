//! L8: the configuration. Defaults < TOML file < environment < flags.
//!
//! A section is the struct that a layer works with; `sections.rs` puts them together. Read `load.rs` for
//! where values come from, `spelling.rs` for how they may be written, `rules.rs` for what must hold between keys,
//! `variables.rs` for the environment, `names.rs` for misspelled names, `short.rs` for the names of other caches,
//! `keys.rs` and `print.rs` for `--print-config`, and `dev_cluster.rs` for the nodes of `raftcache dev`.
//! `make docs` writes `docs/reference/configuration.md` from the declarations of the keys.

mod addresses;
mod data_dir;
pub mod dev_cluster;
mod env_text;
mod keys;
mod load;
mod log_filter;
mod names;
mod otel;
mod print;
mod published;
mod redis_names;
mod rules;
mod sections;
mod security;
mod short;
mod socket_mode;
mod spelling;
#[cfg(test)]
mod tests;
mod toml_file;
mod variables;

pub use load::{Loaded, Override, Sources, load, load_for_process};
pub use raftcache_controller::shard_count;
pub use redis_names::setting_of_directive;
pub use rules::Problem;
pub use sections::{
    Addresses, Config, Durability, Listen, Log, LogFormat, Node, Runtime, Wal, WalEngine,
};
pub use socket_mode::SocketMode;
pub use toml_file::read_text;
pub use variables::ignored_by_dev;

/// All problems of an invalid configuration. Nothing has been started.
#[derive(Debug, thiserror::Error)]
#[error("the configuration is not valid:{}", lines(.0))]
pub struct Error(pub Vec<Problem>);

fn lines(problems: &[Problem]) -> String {
    problems.iter().map(|problem| format!("\n  - {problem}")).collect()
}
