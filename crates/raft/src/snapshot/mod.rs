//! A replica's snapshots: built, sent, received and installed.

pub(crate) mod build;
pub(crate) mod data;
pub(crate) mod install;
pub(crate) mod kept;
pub(crate) mod meta;
pub(crate) mod pace;
pub(crate) mod receive;
pub(crate) mod replace;
pub(crate) mod send;
pub(crate) mod trigger;
