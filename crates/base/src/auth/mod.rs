//! L2: the users of the cluster as one node knows them, and the check of their passwords. Their rights are in
//! `raftcache_core::acl`. See docs/adr/0029-users.md.

mod auth_settings;
mod authenticator;
mod credentials;
mod failures;
mod known_users;
mod own_sources;
pub mod password;
mod sources;
#[cfg(any(test, feature = "testing"))]
mod testing;
mod user;

pub use auth_settings::AuthSettings;
pub use authenticator::{Authenticator, is_local};
pub use credentials::Credentials;
pub use known_users::{KnownUsers, SavedUsers};
pub use own_sources::OwnSources;
pub use sources::{SourceError, UserSource, read_password};
pub use user::{DEFAULT_USER, User, UserChange, UserError};
