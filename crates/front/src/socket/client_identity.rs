//! Who is at the other end of a connection.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use prometheus::IntGauge;
use raftcache_base::auth::{Credentials, User};
use subtle::ConstantTimeEq as _;

#[derive(Default)]
pub struct ClientIdentity {
    /// Set when the connection is accepted.
    pub address: OnceLock<SocketAddr>,
    /// The name in the client's verified certificate. Set before the first request is read.
    pub certificate_name: OnceLock<String>,
    /// parking_lot: never held across an await.
    last_login: Mutex<Option<HeaderLogin>>,
    /// The gauge that counts this connection, once its client has fetched the routing table.
    routing: OnceLock<IntGauge>,
}

/// The user that an `authorization` header proved under one version of the users.
struct HeaderLogin {
    header: Vec<u8>,
    users_version: u64,
    user: Arc<User>,
}

impl ClientIdentity {
    /// Adds 1 to `connections` until the connection closes.
    pub(crate) fn count_as_routing(&self, connections: &IntGauge) {
        if self.routing.set(connections.clone()).is_ok() {
            connections.inc();
        }
    }

    /// The credentials of a client that sends no password.
    pub fn credentials(&self) -> Credentials {
        self.certificate_name.get().cloned().map_or(Credentials::None, Credentials::Certificate)
    }

    pub fn remembered(&self, header: &[u8], users_version: u64) -> Option<Arc<User>> {
        let last = self.last_login.lock();
        // In constant time: a proxy sends the requests of many clients on one connection.
        let is_same = |last: &&HeaderLogin| {
            last.users_version == users_version && last.header.ct_eq(header).into()
        };
        last.as_ref().filter(is_same).map(|last| Arc::clone(&last.user))
    }

    pub fn remember(&self, header: &[u8], users_version: u64, user: Arc<User>) {
        *self.last_login.lock() =
            Some(HeaderLogin { header: header.to_vec(), users_version, user });
    }
}

impl Drop for ClientIdentity {
    fn drop(&mut self) {
        if let Some(connections) = self.routing.get() {
            connections.dec();
        }
    }
}

impl std::fmt::Debug for ClientIdentity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClientIdentity").field("address", &self.address).finish_non_exhaustive()
    }
}
