//! The client of a Redis or Valkey, for `import` and `export`.

pub(crate) mod connection;
pub(crate) mod libraries;
pub(crate) mod masters;
mod tls;
pub(crate) mod url;
