//! Closes the connections whose credentials are no longer valid, so that pools reconnect with new ones.
//!
//! Rights do not depend on this: a connection checks its credentials itself before each command. But an idle one would
//! fail only when the application next needs it.
//!
//! A blocked command of such a connection pops nothing.

use std::collections::HashMap;
use std::sync::Arc;

use raftcache_base::auth::{Authenticator, Credentials, is_local};
use raftcache_core::types::error::RETRY_AFTER;
use raftcache_service::Execute;
use tokio_util::sync::CancellationToken;

use super::{Client, Clients};

impl Client {
    /// Closes the connection after the replies to its running commands, unless it has other credentials by now.
    pub(in crate::resp) fn revoke(&self, credentials: &Credentials) {
        let mut state = self.state.lock();
        if state.credentials.as_ref() == Some(credentials) {
            state.is_draining = true;
            self.closing.cancel();
        }
    }
}

impl Clients {
    /// Checks all connections after each change of the users, until `cancel`.
    pub(in crate::resp) async fn follow_users(
        self: Arc<Self>,
        service: Arc<dyn Execute>,
        cancel: CancellationToken,
    ) {
        let mut changes = service.auth().watch_version();
        let follow = async {
            loop {
                if !self.revoke_invalid(service.auth()).await {
                    tokio::time::sleep(RETRY_AFTER).await;
                } else if changes.changed().await.is_err() {
                    break;
                }
            }
        };
        cancel.run_until_cancelled(follow).await;
    }

    /// Returns false if some credentials could not be checked now.
    async fn revoke_invalid(&self, auth: &Authenticator) -> bool {
        // A check may take a hash, so a pool gets only one. Protected mode treats its addresses alike.
        let mut pools = HashMap::<(Credentials, bool), Vec<Arc<Client>>>::new();
        for client in self.matching(|_| true) {
            if let Some(credentials) = client.inspect(|state| state.credentials.clone()) {
                pools.entry((credentials, is_local(client.address()))).or_default().push(client);
            }
        }
        let mut is_complete = true;
        for ((credentials, _), clients) in pools {
            let from = clients.first().map(|client| client.address());
            match auth.verify(&credentials, from).await {
                Ok(_) => {}
                Err(error) if error.retryable() => is_complete = false,
                Err(_) => clients.iter().for_each(|client| client.revoke(&credentials)),
            }
        }
        is_complete
    }
}
