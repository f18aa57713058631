//! The front ends over a scripted service: a real server, driven by real clients.

mod client;
mod errors;
mod fake;
mod http_pages;
mod old_names;
mod pipeline;
mod quiet;
mod reflection;
mod routing;
mod stop;
mod timeouts;
mod validation;
