//! Section `auth`.

use std::path::PathBuf;

use raftcache_core::section;

use crate::runtime::secret::Secret;

section! {
    /// The first users of a cluster, and what a client may do without one.
    pub struct AuthSettings {
        /// Password of the user `default`, who has all rights. Like `requirepass` in Redis. Allowed: text.
        password: Secret = Secret::default();
        /// A file with `auth.password` on one line. Spaces around it are part of the password, and give a warning.
        password_file: PathBuf = PathBuf::new();
        /// Users, in the format of a Redis or Valkey ACL file.
        acl_file: PathBuf = PathBuf::new();
        /// Never serve a client that has not authenticated. The Sentinel port follows `sentinel.password` instead.
        required: bool = false;
        /// Serve only loopback and the Unix socket while the user `default` needs no password, and listen for peers
        /// beyond loopback only with `cluster.secret` or TLS. Turn it off only where the network keeps strangers out.
        protected_mode: bool = true;
        /// Serve `/metrics` without a user.
        open_metrics: bool = false;
    }
}
