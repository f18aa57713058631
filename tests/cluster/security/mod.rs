//! TLS, users and rights.

mod console_routes;
mod copy_presets;
mod secure_clients;
mod tls_peers;
mod tls_ports;
mod user_rights;
mod user_storage;
