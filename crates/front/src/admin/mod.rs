//! The admin commands and pages that the protocols share.
//!
//! A front end parses an admin command, and `orders.rs` performs it. `order_event.rs` adds the command and its outcome
//! to the cluster's events, in a sentence from `order_wording.rs`.
//!
//! `follow_page.rs`, `hot_keys_page.rs` and `upgrade_page.rs` each have one page and the commands that change its
//! subject. `diagnosis.rs` serves `raftcache doctor`, `check` and `log-level`. `locks.rs` lists and breaks locks.

pub mod diagnosis;
pub mod follow_page;
pub mod hot_keys_page;
pub(crate) mod locks;
pub mod order_event;
pub mod order_wording;
pub mod orders;
pub mod upgrade_page;
