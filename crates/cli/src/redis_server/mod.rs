//! The client of a Redis or Valkey, for `import` and `export`.

pub(crate) mod connection;
pub(crate) mod libraries;
pub(crate) mod masters;
pub(crate) mod sentinels;
mod tls;
pub(crate) mod url;
mod x509_v1;

/// Deadlines are copied as they are, so this bounds the error of a TTL.
pub(crate) const CLOCK_DIFFERENCE_MS_MAX: u64 = 5_000;

pub(crate) fn address_of(host: &str, port: &str) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}
