//! TLS, users and rights.

mod console_routes;
mod secure_clients;
mod tls_peers;
mod tls_ports;
mod user_rights;
mod user_storage;
