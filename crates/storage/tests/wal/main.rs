//! The write-ahead logs on a real disk: in a process that is killed, and under long use.
#![allow(clippy::unwrap_used, reason = "helpers of tests may panic as tests do")]

mod wal_disk;
mod wal_kill;
