//! What a user may do, in the rules of Redis's ACL (<https://redis.io/docs/latest/operate/oss_and_stack/management/security/acl/>).
//!
//! Rights are checked before a request is proposed, and at the leader while a script runs. They are no rule of apply.

mod command_names;
mod denial;
mod order_right;
mod rights;
mod selector;
mod typed_operations;

pub use command_names::level_of_rules;
pub use denial::{Access, CopyRight, Denial};
pub use order_right::OrderRight;
pub use rights::{Rights, join_selectors};
pub use selector::{CATEGORIES, RuleError, Selector, category};

#[cfg(test)]
mod tests;
