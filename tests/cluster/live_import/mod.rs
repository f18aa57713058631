//! `raftcache import --follow` and `--from-file`, with real servers.

mod append_only;
mod commands;
mod files;
mod module_server;
mod modules;
pub mod rig;
mod round_trip;
mod sentinels;
mod source_duties;
mod source_faults;
mod tls;
