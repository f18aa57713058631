//! Locks and fills with real processes: a holder that stands still for longer than its lock, a thousand
//! callers that miss one key, a leader that dies while callers wait.

mod commands;
mod expiry;
mod fences;
mod fills;
mod operators;
mod run_command;
mod store;
