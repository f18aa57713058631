//! Blocking commands, for all protocols (docs/adr/0029-blocking.md).
//!
//! A [`Waiter`] runs one command at the client's node. Once a second it checks its keys at their leaders, which keep it
//! in a `wait_list` and wake it when it has its turn. It then hands its caller an ordinary pop. So only the log decides
//! who gets an element, and a lost or wrong wake-up costs only time. [`Waiters`] holds a node's part of both sides.

mod wait_list;
mod waiter;
mod waiters;

#[cfg(any(test, feature = "testing"))]
pub use waiter::run_blocking;
pub use waiter::{WaitOptions, WaitStep, Waiter};
pub use waiters::Waiters;

#[cfg(test)]
mod tests;
