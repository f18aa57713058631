//! The front ends over a scripted service: a real server, driven by real clients.

mod error_reference;
mod errors;
mod http_errors;
mod http_limits;
mod http_pages;
mod overload_waits;
mod pipeline;
mod quiet;
mod reflection;
mod routing;
mod scripted;
mod stop;
mod timeouts;
mod validation;
