//! The user of a Redis connection.

use std::sync::Arc;

use bytes::Bytes;
use raftcache_base::auth::{Authenticator, Credentials, User};
use raftcache_base::metrics::denials::Requester;
use raftcache_core::acl::Denial;
use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::redis::row::Row;
use raftcache_core::types::{Error, Reason, RespValue};
use raftcache_service::Execute;

use super::clients::Client;
use crate::socket::activity::Activity;

/// No version of the users: the next command checks the credentials again.
const STALE: u64 = u64::MAX;

pub(super) struct Login {
    client: Arc<Client>,
    /// The credentials of the last `AUTH` that succeeded. They are checked again whenever the users change.
    credentials: Option<Credentials>,
    users_version: u64,
    /// `None` if the cluster has no users.
    user: Result<Option<Arc<User>>, Error>,
    /// The connection has been a user, whether or not it still is.
    had_user: bool,
}

impl Login {
    pub(super) fn new(client: Arc<Client>) -> Self {
        client.update(|state| state.credentials = None);
        Login {
            client,
            credentials: None,
            users_version: STALE,
            had_user: false,
            user: Err(Reason::Unauthenticated.into()),
        }
    }

    #[inline]
    pub(super) fn user(&self) -> Option<&User> {
        self.user.as_ref().ok()?.as_deref()
    }

    /// The `Authenticator::version` that `user` belongs to.
    pub(super) fn users_version(&self) -> u64 {
        self.users_version
    }

    #[inline]
    pub(super) fn is_stranger(&self) -> bool {
        self.user.is_err()
    }

    /// Whether the credentials were valid and no longer are. A command then closes the connection.
    pub(super) fn is_revoked(&self) -> bool {
        self.had_user && self.user.as_ref().is_err_and(|error| !error.retryable())
    }

    /// Awaits a change of the users. If it revokes this connection, that stays open until its next command, which may be
    /// `AUTH` with the password that it has just set.
    pub(super) async fn spare_during<T>(
        &self,
        auth: &Authenticator,
        change: impl Future<Output = T>,
    ) -> T {
        let mut credentials = None;
        self.client.update(|state| credentials = state.credentials.take());
        let result = change.await;
        // Otherwise `renew` sets them again, if they are still valid.
        if self.is_current(auth) {
            self.client.update(|state| state.credentials = credentials);
        }
        result
    }

    /// Why the connection may run nothing but `AUTH` and its kin.
    pub(super) fn refusal(&self) -> Option<RespValue> {
        self.user.as_ref().err().map(error_reply)
    }

    pub(super) fn requester(&self, in_multi: bool) -> Requester {
        Requester {
            context: if in_multi { "multi" } else { "toplevel" },
            address: Some(self.client.address()),
        }
    }

    /// If not, `renew` must come before the next command.
    #[inline]
    pub(super) fn is_current(&self, auth: &Authenticator) -> bool {
        self.users_version == auth.version()
    }

    /// Refuses a command that has waited since its check, if a starting node has meanwhile received users that it missed.
    pub(super) fn check_not_outdated(&self, service: &dyn Execute) -> Result<(), Error> {
        service.check_users_version(self.users_version)
    }

    /// Checks the credentials again if the users have changed.
    pub(super) async fn renew(&mut self, auth: &Authenticator, activity: Option<&Activity>) {
        if !self.is_current(auth) {
            Box::pin(self.verify(auth, activity)).await;
        }
    }

    fn credentials(&self, activity: Option<&Activity>) -> Credentials {
        let of_connection = || activity.map(|activity| activity.client.credentials());
        self.credentials.clone().or_else(of_connection).unwrap_or_default()
    }

    /// Whether the commands that passed `check` would surely pass it under the current users.
    pub(super) async fn has_kept_rights(
        &self,
        auth: &Authenticator,
        activity: Option<&Activity>,
    ) -> bool {
        let from = Some(self.client.address());
        auth.verify(&self.credentials(activity), from).await.is_ok_and(|current| {
            current.rights().allows_everything()
                || self.user().is_some_and(|checked| checked.rights() == current.rights())
        })
    }

    async fn verify(&mut self, auth: &Authenticator, activity: Option<&Activity>) {
        let version = auth.version();
        let credentials = self.credentials(activity);
        match auth.verify(&credentials, Some(self.client.address())).await {
            Ok(user) => self.accept(version, user, credentials),
            Err(error) if error.retryable() => self.set(STALE, Err(error)),
            Err(error) => {
                self.client.revoke(&credentials);
                let is_protected = error.reason == Reason::ProtectedMode;
                self.set(
                    version,
                    Err(if is_protected { error } else { Reason::Unauthenticated.into() }),
                );
            }
        }
    }

    /// `AUTH`. After a failure the connection keeps its user.
    pub(super) async fn log_in(
        &mut self,
        auth: &Authenticator,
        credentials: Credentials,
    ) -> Result<(), Error> {
        let version = auth.version();
        let describe = || {
            let is_hello = self.client.inspect(|state| state.last_command == "hello");
            (if is_hello { "HELLO" } else { "AUTH" }, Some(self.client.line()))
        };
        let user = auth.log_in_client(&credentials, self.requester(false), describe).await?;
        self.credentials = Some(credentials.clone());
        self.accept(version, user, credentials);
        Ok(())
    }

    fn accept(&mut self, version: u64, user: Arc<User>, credentials: Credentials) {
        self.had_user = true;
        self.client.update(|state| state.credentials = Some(credentials));
        self.set(version, Ok(user));
    }

    /// For the session of a script, whose user has logged in at another connection. `None` has all rights.
    pub(super) fn act_as(&mut self, auth: &Authenticator, user: Option<User>) {
        self.users_version = auth.version();
        self.user = Ok(user.map(Arc::new));
    }

    fn set(&mut self, version: u64, user: Result<Arc<User>, Error>) {
        self.client.update(|state| state.user = user.as_ref().ok().cloned());
        (self.users_version, self.user) =
            (version, user.map(|user| (version != 0).then_some(user)));
    }

    /// Records a denial in `ACL LOG`, and returns the error reply.
    #[cold]
    fn deny(
        &self,
        auth: &Authenticator,
        user: &User,
        row: &'static Row,
        denial: &Denial,
        in_multi: bool,
    ) -> RespValue {
        self.client.update(|state| state.last_command = row.name);
        let (from, line) = (self.requester(in_multi), Some(self.client.line()));
        auth.denials().record_client(user.name(), denial.reason_and_object(), from, line);
        error_reply(&denial.error(user.name()))
    }

    /// The error reply if the connection may not run this command.
    #[inline]
    pub(super) fn check(
        &self,
        auth: &Authenticator,
        row: &'static Row,
        args: &[Bytes],
        in_multi: bool,
    ) -> Option<RespValue> {
        match &self.user {
            Ok(None) => None,
            Ok(Some(user)) => {
                let denial = user.rights().check(row, args).err()?;
                Some(self.deny(auth, user, row, &denial, in_multi))
            }
            Err(_) if row.has_flag("no_auth") => None,
            Err(error) => {
                auth.denials().count_stranger(&error.reason);
                Some(error_reply(error))
            }
        }
    }
}
