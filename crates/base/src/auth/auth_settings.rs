//! Section `auth`.

use std::path::PathBuf;

use raftcache_core::section;

use crate::runtime::secret::Secret;

section! {
    /// The first users of a cluster, and what a client may do without one.
    pub struct AuthSettings {
        /// The password of the user `default`, who has all rights.
        password: Secret = Secret::default();
        /// A file that holds this password.
        password_file: PathBuf = PathBuf::new();
        /// Users in the format of Redis's `aclfile`.
        acl_file: PathBuf = PathBuf::new();
        /// Never serve a client that has not authenticated.
        required: bool = false;
        /// Serve `/metrics` without a user.
        open_metrics: bool = false;
    }
}
