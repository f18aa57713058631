//! TLS, users and rights.

mod console_routes;
mod copy_presets;
mod denied_twins;
mod lock_rights;
mod secure_clients;
mod strangers;
mod tls_peers;
mod tls_ports;
mod user_rights;
mod user_storage;
