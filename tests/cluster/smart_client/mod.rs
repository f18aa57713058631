//! The smart client against real processes that are killed.

mod commands;
mod counting;
mod leaders;
mod resp;
